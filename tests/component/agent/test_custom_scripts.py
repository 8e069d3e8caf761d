"""Tests that the ZeRO-3 examples resume correctly from checkpoints."""

import json
import re
import sys
from pathlib import Path

import pytest
import yaml

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import AgentState, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support import ROOT, WORKLOADS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import attempt_link, start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

EXAMPLES = ROOT / "deploy/examples"
WITH_PACKAGES = WORKLOADS / "with_packages.py"


@pytest.fixture
def prefork() -> bool:
    return True


def start_example(new_agent: NewAgent, s3: S3Server, script: Path, output: Path) -> AgentProcess:
    """Start a pod whose two ranks train for 6 steps and save every 3."""
    return new_agent(
        command=(sys.executable, str(WITH_PACKAGES), str(script), "6", "3", str(output)),
        ranks_per_node=2,
        store=s3.config(),
        environment={**s3.environment(), "OMP_NUM_THREADS": "1"},
        checkpoint_directory="",
    )


async def start(
    agent_server: FakeAgentServer, agent: AgentProcess, attempt: int, restore: CheckpointId | None = None
) -> None:
    parent = restore.attempt if restore is not None else None
    lineage = (attempt_link(1),) if parent else ()
    ready = await quiesce(agent_server, agent, attempt, parent=parent, lineage=lineage)
    lineage = (*lineage, attempt_link(attempt, parent, restore))
    await agent_server.send_directive(
        agent.incarnation, start_directive(attempt, ready.rendezvous, restore=restore, lineage=lineage, parent=parent)
    )


async def wait_for_exit(agent_server: FakeAgentServer, agent: AgentProcess, attempt: int) -> Report:
    def is_finished(report: Report) -> bool:
        return (report.attempt, report.state) == (attempt, AgentState.EXITED) and report.uploads_done

    return await agent_server.wait_for_report(agent.incarnation, f"the end of attempt {attempt}", is_finished)


def get_exit_codes(report: Report) -> list[int | None]:
    return [rank.exit_code for rank in report.ranks]


@pytest.mark.suite("components")
async def test_resumed_example_matches_an_uninterrupted_run(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    output = tmp_path / "output"
    script.write_text(next(yaml.safe_load_all((EXAMPLES / "accelerate.yaml").read_text()))["data"]["train.py"])
    agent = start_example(new_agent, s3, script, output)
    for attempt, restore in ((1, None), (2, CheckpointId(3, 1))):
        await start(agent_server, agent, attempt, restore)
        assert get_exit_codes(await wait_for_exit(agent_server, agent, attempt)) == [0, 0], agent.log
        assert f"manifests/6.a{attempt}.json" in s3.objects()
    await eventually("the last line", lambda: agent.log.count("step 6 loss") == 2)
    local_count, total_count = map(int, re.findall(r"ZeRO stage 3: this rank holds (\d+) of (\d+)", agent.log)[0])
    assert local_count == total_count // 2
    losses = re.findall(r"step \d loss \S+", agent.log)
    assert losses[6:] == losses[3:6]


@pytest.mark.suite("components")
async def test_trainer_example_resumes_from_its_output_dir(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    output = tmp_path / "output"
    script.write_text(next(yaml.safe_load_all((EXAMPLES / "hf-trainer.yaml").read_text()))["data"]["train.py"])
    agent = start_example(new_agent, s3, script, output)
    results = []
    for attempt, restore in ((1, None), (2, CheckpointId(3, 1))):
        await start(agent_server, agent, attempt, restore)
        assert get_exit_codes(await wait_for_exit(agent_server, agent, attempt)) == [0, 0], agent.log
        assert f"manifests/6.a{attempt}.json" in s3.objects()
        history = json.loads((output / "checkpoint-6/trainer_state.json").read_text())["log_history"]
        results.append([entry["loss"] for entry in history])
    assert f"resuming Hugging Face Trainer from {output}/checkpoint-3" in agent.log
    assert results[0] == results[1] and len(results[0]) == 6
