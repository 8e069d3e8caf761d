"""Tests what a real agent reports about a save that is under way, or that nothing protects."""

import sys
from pathlib import Path

import pytest

from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive

SAVES_ON_SIGTERM = """
import os, signal, time

def save(*_):
    with open(os.devnull, "wb") as file:
        while file.write(bytes(10**6)):
            time.sleep(0.01)

signal.signal(signal.SIGTERM, save)
print("the script is ready", flush=True)
time.sleep(600)
"""
SAVES_ELSEWHERE = """
import pathlib, sys
from ciuic.hook.checkpoints import checkpoints
from ciuic.ipc.checkpoint_directory import Scope

for name in ("moved.pt", "left.pt"):
    with checkpoints.saving(pathlib.Path(sys.argv[1], name), Scope.FILES):
        pathlib.Path(sys.argv[1], name).write_text("weights")
"""


@pytest.mark.time_scale(5)
async def test_ranks_that_write_outlast_the_grace_period_until_the_deadline_of_the_stop(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=(sys.executable, "-c", SAVES_ON_SIGTERM))
    running = await start_ranks(agent_server, agent)
    await agent.wait_for_log("the script is ready")
    extended = start_directive(1, running.rendezvous, stop=True, grace_seconds=1, stop_seconds=3600)
    await agent_server.send_directive(0, extended)
    await agent_server.wait_for_report(0, "the rank writes", lambda report: report.are_ranks_writing)
    await agent_server.send_directive(0, start_directive(1, running.rendezvous, stop=True, stop_seconds=1))
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.ranks[0].exit_code == -9


async def test_only_the_save_that_is_left_behind_without_a_store_is_named(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    output = tmp_path / "output"
    shell = f'"$0" -c "$1" {home} && mkdir -p {output} && mv {home}/moved.pt {output}'
    agent = new_agent(command=("sh", "-c", shell, sys.executable, SAVES_ELSEWHERE), checkpoint_directory=str(output))
    await start_ranks(agent_server, agent)
    report = await agent_server.wait_for_report(
        0, "the uploads end", lambda report: has_exited(report) and report.uploads_done
    )
    assert report.checkpoint_use is not None and report.checkpoint_use.unprotected_save == str(home / "left.pt")
