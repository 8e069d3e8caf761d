"""Tests that custom training scripts, including the ZeRO-3 examples, resume correctly from checkpoints."""

import json
import os
import re
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml

from ciuic.snapshots.shard_format import parse_shard
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, AgentState, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import quiesce
from tests.support import ROOT, WORKLOADS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import AgentProcess, attempt_link, start_directive
from tests.support.processes.s3_server import S3Server
from tests.support.waiting import eventually

EXAMPLES = ROOT / "deploy/examples"
WITH_PACKAGES = WORKLOADS / "with_packages.py"
PLAIN = """
import os, time
import torch
import torch.distributed as dist
from ciuic import checkpoint, progress

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
step = checkpoint.load(model, optimizer)
while True:
    model(torch.rand(8, 4)).square().mean().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    print(f"rank {dist.get_rank()} step {step} norm {sum(p.norm() for p in model.parameters()).item()!r}", flush=True)
    progress.step(step)
    checkpoint.save(step, model, optimizer)
    time.sleep(0.01)
"""


@pytest.fixture
def prefork() -> bool:
    return True


def start_pod(
    new_agent: NewAgent, s3: S3Server, command: Sequence[str], every_steps: int, ranks: int = 2
) -> AgentProcess:
    return new_agent(
        incarnation=ranks,
        command=tuple(command),
        ranks_per_node=ranks,
        store=s3.config(),
        environment={**s3.environment(), "OMP_NUM_THREADS": "1"},
        checkpoint_every_steps=every_steps,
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


def read_training_state(agent: AgentProcess, checkpoint: CheckpointId) -> list[bytes]:
    """Return the parameters and optimizer moments in each rank's snapshot."""
    parts = []
    for rank in (0, 1):
        pinned, payload = agent.tier(rank).open_verified(checkpoint)
        with pinned:
            shard = parse_shard(payload)
            parts += [bytes(shard.data(f"{kind}.0")) for kind in ("parameters", "exp_avg", "exp_avg_sq")]
    return parts


@pytest.mark.suite("components")
async def test_resumed_example_matches_an_uninterrupted_run(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(next(yaml.safe_load_all((EXAMPLES / "accelerate.yaml").read_text()))["data"]["train.py"])
    agent = start_pod(new_agent, s3, (sys.executable, str(WITH_PACKAGES), str(script), "6"), every_steps=3)
    await start(agent_server, agent, 1)
    report = await wait_for_exit(agent_server, agent, 1)
    assert get_exit_codes(report) == [0, 0] and [rank.step for rank in report.ranks] == [6, 6], agent.log
    assert report.metrics is not None and report.metrics.loss is not None and float(report.metrics.loss) < 5.5
    await agent.wait_for_log("ZeRO stage 3: this rank holds")
    assert "started by exec" not in agent.log
    local_count, total_count = map(
        int, re.findall(r"ZeRO stage 3: this rank holds (\d+) of (\d+) parameters", agent.log)[0]
    )
    assert local_count == total_count // 2
    assert {"manifests/3.a1.json", "manifests/6.a1.json"} <= {*s3.objects()}

    undisturbed = read_training_state(agent, CheckpointId(6, 1))
    await start(agent_server, agent, 2, restore=CheckpointId(3, 1))
    assert get_exit_codes(await wait_for_exit(agent_server, agent, 2)) == [0, 0], agent.log
    assert read_training_state(agent, CheckpointId(6, 2)) == undisturbed


@pytest.mark.suite("components")
async def test_trainer_example_resumes_from_its_output_dir(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    script, output = tmp_path / "train.py", tmp_path / "output"
    script.write_text(next(yaml.safe_load_all((EXAMPLES / "hf-trainer.yaml").read_text()))["data"]["train.py"])
    agent = new_agent(
        command=(sys.executable, str(WITH_PACKAGES), str(script), "6", "3", str(output)),
        ranks_per_node=2,
        store=s3.config(),
        environment={**s3.environment(), "OMP_NUM_THREADS": "1"},
        checkpoint_directory="",
    )
    results = []
    for attempt, restore in ((1, None), (2, CheckpointId(3, 1))):
        await start(agent_server, agent, attempt, restore)
        assert get_exit_codes(await wait_for_exit(agent_server, agent, attempt)) == [0, 0], agent.log
        assert f"manifests/6.a{attempt}.json" in s3.objects()
        history = json.loads((output / "checkpoint-6/trainer_state.json").read_text())["log_history"]
        results.append([entry["loss"] for entry in history])
    assert f"resuming Hugging Face Trainer from {output}/checkpoint-3" in agent.log
    assert results[0] == results[1] and len(results[0]) == 6


async def test_plain_pytorch_script_stops_on_sigterm_and_resumes_at_another_world_size(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(PLAIN)
    agent = start_pod(new_agent, s3, (sys.executable, str(script)), every_steps=1000)
    await start(agent_server, agent, 1)
    await eventually("some steps", lambda: "rank 1 step 5 " in agent.log)
    os.kill(agent.ranks()[0], signal.SIGTERM)
    report = await wait_for_exit(agent_server, agent, 1)
    assert get_exit_codes(report) == [STOPPED_EXIT_CODE, STOPPED_EXIT_CODE], agent.log
    (last,) = {rank.step for rank in report.ranks}
    assert f"manifests/{last}.a1.json" in s3.objects()

    single_rank = start_pod(new_agent, s3, (sys.executable, str(script)), every_steps=1000, ranks=1)
    await start(agent_server, single_rank, 2, restore=CheckpointId(last, 1))
    await eventually("training resumes", lambda: f"rank 0 step {last + 2} " in single_rank.log)
    assert f"rank 0 step {last} " not in single_rank.log
