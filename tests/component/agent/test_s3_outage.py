"""Tests that training continues during an S3 outage and that its checkpoints are uploaded afterwards."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciuic_operator.planner.checkpoints.selection import StartDecision
from tests.component.agent.conftest import NewAgent
from tests.component.agent.snapshot_job import Job
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.fakes.overloaded_s3 import overloaded
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@contextmanager
def unresponsive(port: int) -> Iterator[None]:
    """Accept connections on the port without ever responding."""
    with socket.create_server(("127.0.0.1", port)):
        yield


@pytest.mark.parametrize(
    ("outage", "expected"),
    [(overloaded, "503 SlowDown"), pytest.param(unresponsive, "is unreachable", marks=pytest.mark.suite("soak"))],
)
async def test_training_continues_during_an_s3_outage(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path, outage: object, expected: str
) -> None:
    job = Job(agent_server, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2, "memory_every_steps": 1})
    job.start_pods()
    assert (await job.quiesce(1)).verdict == StartDecision.START
    await job.start_attempt(1, None)
    job.set_target_steps(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())
    s3.stop()
    with outage(s3.port):  # type: ignore[operator]
        for step in (5, 8, 11):
            await job.train_to(step, step)
        report = await job.wait_for_report(0, f"the upload error: {expected}", lambda r: expected in r.upload.message)
        assert report.upload.failing_seconds > 0 and report.upload.waiting_seconds > 0
        await job.train_to(14, 14)
    s3.start()
    await eventually(
        "a checkpoint made meanwhile is committed",
        lambda: any(f"manifests/{step}.a1.json" in s3.objects() for step in range(4, 15)),
    )
    await job.wait_for_report(0, "uploads recover", lambda r: r.upload.failing_seconds == 0)
