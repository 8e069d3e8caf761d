"""Restores the committed run in golden/directory-checkpoint-v2.

Two pods with one rank each wrote it, in the layout of the Hugging Face Trainer with ZeRO-3 and to pod-local
directories. Attempt 2 resumed from step 10 and saved step 20, which keeps step 10 as the best checkpoint.
"""

import shutil
import sys
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.agent_config import StoreConfig
from tests.component.agent.conftest import NewAgent
from tests.support.checkpoint_files import read_tree
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import JOB_UID, attempt_link, quiesce_directive, start_directive
from tests.support.stored_files import read_stored_files

GOLDEN = Path(__file__).parents[2] / "golden" / "directory-checkpoint-v2"
SCRIPT = "import os, time; print(f\"training from {os.environ['CIUIC_RESUME_FROM']};\"); time.sleep(600)"


async def resume_in_new_job(
    server: FakeAgentServer, new_agent: NewAgent, base: Path, run: str, expected: CheckpointId, entry: str
) -> dict[str, bytes]:
    """Take over a run in a new job with one pod, and return the files that the script finds when it starts."""
    shutil.copytree(GOLDEN / run, base / "store" / run)
    agent = new_agent(
        job_uid="another-job",
        nodes=1,
        command=(sys.executable, "-c", SCRIPT),
        store=StoreConfig(bucket="shared", prefix=run, directory=str(base / "store")),
        checkpoint_directory=str(base / "output"),
    )
    await server.send_directive(0, quiesce_directive(3, take_over=JOB_UID))
    report = await server.wait_for_report(0, "the scan", lambda r: bool(r.preflight and r.run and r.run.manifests))
    assert report.run is not None and report.run.manifests[0] == expected and not report.run.refused
    lineage = (*report.run.attempts, attempt_link(3, expected.attempt, expected))
    await server.send_directive(0, start_directive(3, report.rendezvous, restore=expected, lineage=lineage))
    await agent.wait_for_log(f"training from {base / 'output' / entry};")
    return read_tree(base / "output")


async def test_trainer_checkpoint_restores_with_the_best_one(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    found = await resume_in_new_job(agent_server, new_agent, tmp_path, "trainer", CheckpointId(20, 2), "checkpoint-20")
    saved = read_stored_files(GOLDEN / "trainer", "20.a2")
    assert "checkpoint-10/rank_0.bin" in saved
    assert found == saved
