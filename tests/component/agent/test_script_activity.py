"""Tests what a real agent observes in a script that reports nothing."""

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from ciuic_api.wire.messages import RankState
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive

SCRIPT = """
import os, subprocess, sys, threading, time
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
subprocess.run(["sh", "-c", 'while [ -e "$0" ]; do head -c 2000000 /dev/zero > saved; sleep 0.2; done', sys.argv[1]])
threading.Thread(target=threading.Event().wait).start()
"""


async def test_agent_sees_file_io_an_ended_main_thread_and_a_stopped_process(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    saving = tmp_path / "saving"
    script.write_text(SCRIPT)
    agent = new_agent(command=(sys.executable, str(script), str(saving)))
    report = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, report.rendezvous))

    async def wait_for(description: str, condition: Callable[[RankState], bool]) -> RankState:
        nonlocal report
        after = report.sequence
        report = await agent_server.wait_for_report(
            0, description, lambda r: r.sequence > after and any(map(condition, r.ranks))
        )
        return report.ranks[0]

    idle = await wait_for("silence", lambda rank: rank.no_output_seconds > 2)
    assert not (idle.instrumented or idle.stopped or idle.main_thread_ended)
    saving.touch()
    await wait_for("a child's writes count as activity", lambda rank: rank.no_output_seconds < 2)
    saving.unlink()
    await wait_for("the main thread ends", lambda rank: rank.main_thread_ended)
    os.kill(agent.ranks()[0], signal.SIGSTOP)
    await wait_for("the process is stopped", lambda rank: rank.stopped)
