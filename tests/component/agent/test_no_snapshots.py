"""Tests a real agent and the built-in trainer in a pod that has no room for a snapshot."""

import re
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.memory_estimate import estimate_memory
from ciuic_api.training.spec import Training
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.conftest import NewAgent
from tests.component.agent.snapshot_job import Job
from tests.component.agent.trainer_runs import prefork as prefork
from tests.component.agent.trainer_runs import train_to_the_end
from tests.support import corpus
from tests.support.fakes.agent_server import FakeAgentServer
from tools.processes.s3_server import S3Server

pytestmark = pytest.mark.suite("components")


async def test_job_checkpoints_to_the_store_and_resumes_exactly(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, run: CheckpointRepository, tmp_path: Path
) -> None:
    fields = {"steps": 4, "data": {"path": str(corpus.tokens(tmp_path, 257))}, "eval": {"everySteps": 0}}
    training = Training.model_validate(
        fields | {"model": {"preset": "Tiny", "config": {"vocab_size": 16384}}}
    )  # A shard has two blocks.
    needed = estimate_memory(training, 2, cpu=True)
    settings: dict[str, Any] = {"command": (), "training": training.to_json(), "ranks_per_node": 2}
    settings |= {"store": s3.config(), "environment": s3.environment(), "checkpoint_every_steps": 2}
    settings |= {"memory_every_steps": 1, "memory_limit_bytes": 2 * (needed.device + needed.shard // 2)}
    job = Job(agent_server, new_agent, tmp_path, s3, slots=(0,), agents=(new_agent(0, **settings),))

    expected = await train_to_the_end(job, run, CheckpointId(4, 1), None)
    assert sorted(run.catalog.list_checkpoints()) == [CheckpointId(2, 1), CheckpointId(4, 1)]
    assert "The job takes no snapshots" in job.agents[0].log

    # A new pod has room for the download until training starts. After a restart, its agent no longer tries.
    job.agents[0].kill()
    job.agents = (new_agent(1, **settings),)
    for attempt in (2, 3):
        assert await train_to_the_end(job, run, CheckpointId(4, attempt), CheckpointId(2, 1)) == expected
        assert not list(job.agents[0].memory.rglob("buffer-*"))
    log = job.agents[0].log
    assert re.findall(r"rank 0: (fetched|reads) checkpoint", log) == ["fetched", "reads"]
    assert log.count("continues after step 2") == 2


async def test_request_stores_one_checkpoint(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, run: CheckpointRepository, tmp_path: Path
) -> None:
    training = {"steps": 3, "data": {"path": str(corpus.tokens(tmp_path, 257))}, "eval": {"everySteps": 0}}
    settings: dict[str, Any] = {"command": (), "training": training, "ranks_per_node": 2, "memory_tier_bytes": 1}
    settings |= {"store": s3.config(), "environment": s3.environment(), "checkpoint_every_steps": 100}
    job = Job(agent_server, new_agent, tmp_path, s3, slots=(0,), agents=(new_agent(0, **settings),))
    await train_to_the_end(job, run, CheckpointId(3, 1), None, save_request="now")
    assert sorted(run.catalog.list_checkpoints()) == [CheckpointId(1, 1), CheckpointId(3, 1)]
