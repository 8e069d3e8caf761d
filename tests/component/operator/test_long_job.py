"""A healthy job with long pauses must not be restarted. The test uses real ranks, agents, operator and S3 server.

The suite `components` runs two minutes of it in scaled time. The suite `soak` runs the real trainer for two hours.
"""

import asyncio
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support import WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@pytest.mark.parametrize(
    ("script", "minutes", "pause_seconds", "step_seconds", "stall_seconds"),
    [
        # The shortest phase timeout is 30 s.
        pytest.param(
            "paused_rank.py", 2.2, 33, 0.2, 40, marks=[pytest.mark.suite("components"), pytest.mark.time_scale(3)]
        ),
        pytest.param("uneven_rank.py", 120, 60, 2.0, 180, marks=[pytest.mark.suite("soak"), pytest.mark.timeout(9000)]),
    ],
)
async def test_long_phases_are_not_detected_as_hangs(
    operator: OperatorProcess,
    job: LiveJob,
    tmp_path: Path,
    time_scale: int,
    script: str,
    minutes: float,
    pause_seconds: float,
    step_seconds: float,
    stall_seconds: float,
) -> None:
    text = tmp_path / "text"
    text.write_text("In the beginning was the step, and the step was with the rank.\n" * 4000)
    tokenize([text], tmp_path / "tokens", Options(held_out_every=10, document_lines=20))
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pauses = {"PAUSE_SECONDS": str(pause_seconds), "STEP_SECONDS": str(step_seconds), "OMP_NUM_THREADS": "1"}
    pods = Pods(job, tmp_path, s3.environment() | pauses, WORKLOADS / script)

    def read_status() -> dict[str, Any]:
        assert not operator.has_ended(), operator.log[-3000:]
        return job.status()

    def is_healthy() -> bool:
        status = read_status()
        return "lastCommitted" in status.get("checkpoints", {}) and (status["state"], status["readyPods"]) == (
            "Running",
            2,
        )

    try:
        await operator.start()
        every = 80 if minutes > 3 else 40
        training = {
            "steps": 1_000_000,
            "data": {"path": str(tmp_path / "tokens")},
            "eval": {"everySteps": every, "batches": 1},
            "checkpointEverySteps": every // 2,
            "snapshots": {"everySteps": 10},
        }
        store = {"endpoint": s3.endpoint, "region": "us-east-1", "pathStyle": True}
        checkpoint = {"path": f"s3://{s3.bucket}/soak", "secretName": "s3", "s3": store}
        job.apply(training=training, checkpoint=checkpoint)
        await job.wait_for_pods("tiny-0-0", "tiny-1-1")
        pods.start()
        # The step timeout is at least ten minutes until the step duration has been learned.
        while "step" not in {
            duration["phase"] for duration in read_status().get("internal", {}).get("phaseDurations", ())
        }:
            pods.refresh_tokens()
            await asyncio.sleep(1.0)
        began = time.monotonic() * time_scale
        end = began + 60 * minutes
        stall = began + 20 * minutes
        stalled = False
        while (now := time.monotonic() * time_scale) < end:
            pods.refresh_tokens()
            if stalled is not (stall <= now < stall + stall_seconds):
                stalled = not stalled
                s3.signal(signal.SIGSTOP if stalled else signal.SIGCONT)
            status = read_status()
            assert status["attempt"] <= 1 and status["restarts"]["total"] == 0, str(status)
            await asyncio.sleep(1.0)
        await eventually("a checkpoint is in S3 and both agents are connected", is_healthy, 600.0)
        status = read_status()
        assert status["attempt"] == 1 and status["restarts"]["total"] == 0
        stall_events = [message for reason, message in job.events() if reason == "NoProgress"]
        print(f"{minutes} minutes, {status['progress']['step']} steps, {len(stall_events)} times stalled, no restart")
        assert not stall_events
    finally:
        pods.stop()
        s3.stop()
        print(pods.log())
