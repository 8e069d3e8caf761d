"""Elastic training with a real API server, operator, agents, S3 server and trainer."""

import asyncio
import json
import pydoc_data.topics
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.component.operator.checkpoint_steps import get_committed_step
from tests.component.operator.job_bodies import applied
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

NODES = 3
STEPS = 100_000
RUN_SECONDS = 900.0

Record = dict[str, Any]


@pytest.mark.parametrize(
    ("training", "fields", "message"),
    [
        (None, {"command": ["true"]}, "elastic requires the built-in trainer"),
        ({}, {"nodes": 2}, "elastic.minNodes must be less than nodes"),
        ({"rankWeights": {"mode": "Auto"}}, {}, "elastic cannot be combined with training.rankWeights"),
        ({"expertParallel": 4}, {}, "training.expertParallel must divide elastic.minNodes x ranksPerNode"),
    ],
)
def test_unsupported_combination_is_rejected(
    api: ApiServer, training: Record | None, fields: Record, message: str
) -> None:
    assert message in applied(api, training, **{"nodes": 4, "elastic": {"minNodes": 2}, **fields}).error


def read_records(directory: Path, kind: str) -> list[Record]:
    lines = (line for path in directory.glob("*.jsonl") for line in path.read_text().splitlines(keepends=True))
    return [record for line in lines if line.endswith("\n") and (record := json.loads(line))["kind"] == kind]


def list_final_steps(directory: Path) -> dict[int, list[Record]]:
    """Return the records of all ranks for each step, from the last attempt that ran it."""
    steps: defaultdict[int, list[Record]] = defaultdict(list)
    for record in sorted(read_records(directory, "step"), key=lambda record: -record["attempt"]):
        if not steps[record["step"]] or steps[record["step"]][0]["attempt"] == record["attempt"]:
            steps[record["step"]].append(record)
    return dict(sorted(steps.items()))


async def train_for(job: LiveJob, logs: Path, steps: int, ready: int) -> None:
    """Wait until the job has completed this many steps with the given pods."""
    attempt = (await job.wait_for_status(f"{ready} pods train", RUN_SECONDS, state="Running", readyPods=ready))[
        "attempt"
    ]

    def count_steps() -> int:
        return len({record["step"] for record in read_records(logs, "step") if record["attempt"] == attempt})

    await eventually(f"{steps} steps", lambda: count_steps() >= steps, RUN_SECONDS, pause=0.5)


async def report_unschedulable(job: LiveJob, pods: Pods) -> None:
    while True:
        for name, pod in job.pods().items():
            if not pods.has_capacity and "nodeName" not in pod["spec"] and not pod["status"].get("conditions"):
                job.mark_unschedulable(name)
        await asyncio.sleep(0.5)


@pytest.mark.suite("components")
@pytest.mark.timeout(3600)
async def test_job_shrinks_and_grows_and_consumes_each_sample_once(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    """Slot 0 is lost, so that a peer commits its replica and a pod changes its slot. 3 samples do not divide by 2
    ranks."""
    (tmp_path / "manual.txt").write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([tmp_path / "manual.txt"], tmp_path / "tokens", Options(held_out_every=10))
    logs = tmp_path / "logs"
    s3 = S3Server(tmp_path / "s3")
    logs.mkdir()
    s3.start()
    pods = Pods(job, tmp_path, s3.environment() | {"OMP_NUM_THREADS": "1", "CIUIC_JSON_LOG_DIR": str(logs)}, None)
    tasks = [asyncio.create_task(pods.run()), asyncio.create_task(report_unschedulable(job, pods))]
    try:
        await operator.start()
        tasks.append(asyncio.create_task(operator.supervise()))
        job.apply(
            nodes=NODES,
            elastic={"minNodes": 2, "shrinkAfterSeconds": 2, "growAfterSeconds": 1},
            training={
                "steps": STEPS,
                "data": {"path": str(tmp_path / "tokens")},
                "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
                "sequenceLength": 32,
                "microBatchSize": 1,
                "eval": {"everySteps": 5, "batches": 1},
                "checkpointEverySteps": STEPS,
                "snapshots": {"everySteps": 8, "peers": 1},
            },
            checkpoint={
                "path": f"s3://{s3.bucket}/run",
                "s3": {"endpoint": s3.endpoint, "region": "us-east-1"},
            },
        )
        await train_for(job, logs, 20, 3)
        replicas = MemoryTier(pods.agents["tiny-1-1"].memory / "replicas" / "rank-00000", 0, NODES)
        await eventually("slot 0 is replicated", replicas.list_snapshots, RUN_SECONDS)
        pods.has_capacity = False
        pods.lose("tiny-0-0")
        await eventually("the loss is noticed", lambda: job.status()["attempt"] > 1, pause=0.5)
        await train_for(job, logs, 5, 2)
        shrunk = job.status()
        assert shrunk["checkpoints"]["restored"]["step"] >= 8, "the store had no checkpoint before the failure"
        pods.has_capacity = True
        await train_for(job, logs, 10, 3)
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
        status = await job.wait_for_status("the job stops", RUN_SECONDS, state="Suspended")
    finally:
        for task in tasks:
            task.cancel()
        print(pods.log(), *job.events(), sep="\n")
        pods.stop()
        s3.stop()

    steps = list_final_steps(logs)
    sizes = {record["attempt"]: record["world_size"] for record in read_records(logs, "start")}
    print(f"world size by attempt: {sizes}; steps: {len(steps)}; lost steps: {status['progress']['lostSteps']}")
    assert [size for _, size in sorted(sizes.items())] == [3, 2, 3]
    assert list(steps) == list(range(1, get_committed_step(job) + 1))
    for step, records in steps.items():
        positions = sorted(n for record in records for part in record["positions"] for n in part)
        assert positions == list(range((step - 1) * NODES, step * NODES))
    assert status["progress"]["lostSteps"] == shrunk["progress"]["lostSteps"], "growing must lose no steps"
    assert status["restarts"]["total"] == 1
