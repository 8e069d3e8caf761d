"""Tests for the task supervision, logging and event loop guard that the operator and the agent share."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable

import pytest

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.loop_guard import LoopGuard
from ciuic_api.aio.tasks import describe_failure, race, spawn, wait_for_failure
from ciuic_api.backoff import backoff_seconds


def test_backoff_doubles_up_to_its_limit() -> None:
    assert [backoff_seconds(failures, 0.5, 3.0) for failures in (0, 1, 2, 3, 4, 10**6)] == [0.5, 0.5, 1, 2, 3, 3]


async def crash() -> None:
    raise ValueError("a bug")


@pytest.mark.parametrize("critical", [True, False])
async def test_failed_task_is_logged_and_breaks_the_process(critical: bool, caplog: pytest.LogCaptureFixture) -> None:
    await asyncio.wait([spawn(crash(), name="scan", critical=critical)])
    assert "task scan stopped unexpectedly: ValueError: a bug" in caplog.text and "in crash" in caplog.text
    assert (describe_failure() is not None) == critical
    if critical:
        await wait_for_failure()


async def test_finished_and_canceled_tasks_are_not_failures() -> None:
    tasks = [spawn(asyncio.sleep(0), name="short"), spawn(asyncio.sleep(1000), name="long")]
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert describe_failure() is None


async def test_race_raises_the_first_error_and_leaves_no_task() -> None:
    before = asyncio.all_tasks()
    with pytest.raises(ValueError, match="a bug"):
        await race(asyncio.sleep(1000), crash())
    assert asyncio.all_tasks() == before


def test_messages_are_logged_once_until_they_are_reset_or_displaced(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    once = OnceLogger(logging.getLogger("test"), capacity=2)
    once.reset("recovered")
    for message in "ababca":
        once.log(message)
    once.reset("recovered")
    once.log("a", bug=ValueError("a bug"))
    assert caplog.messages == [*"abca", "recovered", "a"] and "ValueError: a bug" in caplog.text


def compute(reported: threading.Event) -> None:
    while not reported.is_set():
        pass


def wait(reported: threading.Event) -> None:
    reported.wait()


@pytest.mark.parametrize("block", [compute, wait])
async def test_guard_reports_blocking_code_but_not_a_thread(block: Callable[[threading.Event], None]) -> None:
    reports: list[str] = []
    reported = threading.Event()

    def record(report: str) -> None:
        reports.append(report)
        reported.set()

    guard = LoopGuard(record, limit_seconds=0.2)
    try:
        await asyncio.to_thread(time.sleep, 0.5)
        assert reports == []
        block(reported)
    finally:
        guard.stop()
    assert len(reports) == 1 and f"in {block.__name__}" in reports[0]
