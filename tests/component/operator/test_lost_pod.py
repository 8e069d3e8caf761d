"""A job that loses a pod resumes from a peer's replica. The test uses real ranks, agents, operator and S3 server."""

import asyncio
import json
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.metrics.log import JSON_LOG_DIR
from tests.component.operator.checkpoint_steps import RANK, newest
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@pytest.mark.suite("components")
async def test_peer_replica_is_restored_if_it_is_newer_than_s3(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    text = tmp_path / "text"
    text.write_text("In the beginning was the step, and the step was with the rank.\n" * 4000)
    tokenize([text], tmp_path / "tokens", Options(held_out_every=10, document_lines=20))
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    own = {
        "OMP_NUM_THREADS": "1",
        JSON_LOG_DIR: str(tmp_path / "logs"),
    }
    pods = Pods(job, tmp_path, s3.environment() | own, RANK)

    def records(kind: str, **fields: int) -> list[dict[str, Any]]:
        """Return the matching log records of both ranks, ignoring incomplete last lines."""
        texts = [file.read_text().rpartition("\n")[0] for file in (tmp_path / "logs").iterdir()]
        lines = [line for text in texts for line in text.splitlines()]
        return [
            record for record in map(json.loads, lines) if record["kind"] == kind and fields.items() <= record.items()
        ]

    def send(number: int) -> None:
        for pid in lost.ranks():
            os.kill(pid, number)

    supervisor = asyncio.create_task(operator.supervise())
    try:
        await operator.start()
        training = {"steps": 1_000_000, "data": {"path": str(tmp_path / "tokens")}, "eval": {"everySteps": 0}}
        store = {"endpoint": s3.endpoint, "region": "us-east-1", "pathStyle": True}
        training |= {"checkpointEverySteps": 4, "snapshots": {"everySteps": 1, "peers": 1}}
        job.apply(training=training, checkpoint={"path": f"s3://{s3.bucket}/run", "secretName": "s3", "s3": store})
        await job.wait_for_pods("tiny-0-0", "tiny-1-1")
        pods.start()
        survivor = pods.agents["tiny-0-0"]
        lost = pods.agents["tiny-1-1"]
        await eventually("a checkpoint is in S3", lambda: s3.find_files("manifests/*.json"))
        s3.stop()
        in_s3, _ = newest(s3)
        await eventually("a newer snapshot exists", lambda: lost.in_memory(1)[0].step > in_s3)
        while True:
            send(signal.SIGSTOP)
            saved = lost.in_memory(1)[0]
            if records("checkpoint", rank=1, step=saved.step):
                break
            send(signal.SIGCONT)  # A snapshot can exist just before the rank logs it.
            await eventually("rank 1 logs the snapshot", partial(records, "checkpoint", rank=1, step=saved.step))
        copy = MemoryTier(survivor.memory / "replicas" / "rank-00001", 1, 2)
        await eventually(
            "the peer has a replica", lambda: saved in {snapshot.checkpoint for snapshot in copy.list_snapshots()}
        )
        await eventually("rank 0 has the snapshot", lambda: saved in survivor.in_memory(0))
        await eventually("rank 0 logs the snapshot", partial(records, "checkpoint", rank=0, step=saved.step))

        pods.lose("tiny-1-1")
        s3.start()
        await job.wait_for_pods("tiny-0-0", "tiny-1-2")
        pods.start()
        status = await job.wait_for_status("training resumes", state="Running", attempt=2)
        assert status["checkpoints"]["restored"] == {"step": saved.step, "attempt": saved.attempt}
        assert status["failureHistory"][-1]["tier"] == "Peer"
        (start,) = await eventually("the ranks have restored", lambda: records("start", attempt=2, rank=0))
        written = [int(record["parameters_digest"], 16) for record in records("checkpoint", attempt=1, step=saved.step)]
        assert len(written) == 2 and start["parameters_digest"] == f"{sum(written) % 2**64:016x}"
    finally:
        supervisor.cancel()
        pods.stop()
        s3.stop()
        print(pods.log())
