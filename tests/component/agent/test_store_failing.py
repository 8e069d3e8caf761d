"""An S3 that answers 503, or not at all, while ranks train: they go on, and what they made meanwhile comes there later."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciuic_operator.planner.checkpoints.selection import Verdict
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_checkpoints import Job
from tests.support.fakes.hub import Hub
from tests.support.fakes.overloaded_s3 import overloaded
from tests.support.processes.s3_server import Gateway
from tests.support.waiting import eventually


@contextmanager
def silent(port: int) -> Iterator[None]:
    """Takes connections and says nothing."""
    with socket.create_server(("127.0.0.1", port)):
        yield


@pytest.mark.parametrize(
    ("trouble", "said"),
    [(overloaded, "503 SlowDown"), pytest.param(silent, "is unreachable", marks=pytest.mark.soak)],
)
async def test_training_goes_on_without_a_store(
    hub: Hub, new_agent: NewAgent, s3: Gateway, tmp_path: Path, trouble: object, said: str
) -> None:
    job = Job(hub, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2, "memory_every_steps": 1})
    job.pods()
    assert (await job.quiet(1)).verdict == Verdict.START
    await job.go(1, None)
    job.until(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())
    s3.stop()
    with trouble(s3.port):  # type: ignore[operator]
        for step in (5, 8, 11):
            await job.steps(step, step)
        seen = await job.told(0, f"that the store {said}", lambda r: said in r.upload.message)
        assert seen.upload.failing_seconds > 0 and seen.upload.waiting_seconds > 0
        await job.steps(14, 14)
    s3.start()
    await eventually(
        "a checkpoint made meanwhile is committed",
        lambda: any(f"manifests/{step}.a1.json" in s3.objects() for step in range(4, 15)),
    )
    await job.told(0, "that it works again", lambda r: r.upload.failing_seconds == 0)
