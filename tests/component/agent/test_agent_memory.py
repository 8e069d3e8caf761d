"""Tests that the agent returns the memory of its transfers, which the script needs."""

import re
import shutil
import sys
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import attempt_link, start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

KEPT_MIB = 25
"""The agent loads some modules and opens connections for its first transfer."""
SCRIPT = """
import os, pathlib, time
from ciuic import progress
save = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"], "step-1")
if save.exists():
    print("the save is back", flush=True)
else:
    progress.step(1)
    save.mkdir(parents=True)
    for name in "ab":
        (save / name).open("wb").truncate(100 * 2**20)
    (save / ".complete").touch()
progress.step(2)
time.sleep(600)
"""


def read_anonymous_mib(agent: AgentProcess) -> int:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{agent.process.pid}/status").read_text())[0]) // 1024


async def test_agent_is_small_again_after_an_upload_and_after_a_download(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    async def transfer(attempt: int, restore: CheckpointId | None, message: str) -> None:
        agent = new_agent(
            attempt - 1,
            s3.environment(),
            command=(sys.executable, "-c", SCRIPT),
            store=s3.config(),
            checkpoint_directory=str(tmp_path / "out"),
        )
        ready = await quiesce(agent_server, agent, attempt)
        limit_mib = read_anonymous_mib(agent) + KEPT_MIB
        lineage = (attempt_link(1), attempt_link(2, 1, restore))[:attempt]
        directive = start_directive(attempt, ready.rendezvous, restore=restore, tier="Store", lineage=lineage)
        await agent_server.send_directive(agent.incarnation, directive)
        await eventually("the end of the transfer", lambda: message in agent.log)
        await eventually("the return of its memory", lambda: read_anonymous_mib(agent) <= limit_mib)
        agent.kill()

    await transfer(1, None, "committed")
    shutil.rmtree(tmp_path / "out")
    await transfer(2, CheckpointId(1, 1), "the save is back")
