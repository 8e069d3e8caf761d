"""Tests that a bug does not silently end a background loop of the agent."""

import asyncio
import os

import pytest

from ciuic_agent.ranks.processes import RankProcess, start_forwarding
from ciuic_agent.threads import Worker, keep_running
from ciuic_api.aio.tasks import describe_failure
from tools.processes.waiting import eventually


@pytest.mark.parametrize("kind", ["thread", "task"])
async def test_failed_loop_is_restarted_and_logged_once(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    runs: list[int] = []

    def loop() -> None:
        runs.append(len(runs))
        if len(runs) < 3:
            raise KeyError("a bug")

    if kind == "thread":
        Worker("loop", loop).start()
    else:
        keep_running("loop", lambda: asyncio.to_thread(loop))
    await eventually("the third run", lambda: len(runs) == 3)
    assert [record.exc_info is not None for record in caplog.records] == [True] and describe_failure() is None


async def test_error_while_forwarding_output_keeps_the_pipe_open() -> None:
    """Otherwise the rank would die of SIGPIPE."""
    seen: list[str] = []

    def on_line(rank: int, line: str, is_complete: bool) -> None:
        seen.append(line)
        if line == "first":
            raise KeyError("a bug")

    reader, writer = os.pipe()
    start_forwarding(RankProcess(rank=0, pid=None), reader, on_line, lambda: None)
    os.write(writer, b"first\n")
    await eventually("the error", lambda: seen)
    os.write(writer, b"second\n")
    os.close(writer)
    await eventually("the next line", lambda: seen == ["first", "second"])
