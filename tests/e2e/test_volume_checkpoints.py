"""Test checkpoints and diagnostics on a PersistentVolumeClaim."""

from pathlib import Path

import pytest

from tests.e2e.conftest import Apply
from tests.e2e.volumes import volume as volume
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command

pytestmark = pytest.mark.suite("pods")

SCRIPT = """
import os, pathlib, sys, time
saved, rank = pathlib.Path("/tmp/output/step-5"), os.environ["RANK"]
if saved.exists():
    sys.exit((saved / rank).read_text() != "weights")
saved.mkdir(parents=True)
(saved / rank).write_text("weights")
(saved / ".complete").touch()
while not os.path.exists("/ciuic/checkpoints/crash"):
    time.sleep(0.2)
raise RuntimeError("requested crash")
"""


def test_new_job_resumes_from_a_volume(apply: Apply, deepseek: Command, namespace: str, volume: Path) -> None:
    checkpoint = {"path": "pvc://shared/ckpts", "directory": "/tmp/output"}
    body = jobs.script("volume", SCRIPT, checkpoint=checkpoint)
    job = apply(body)
    assert "Volume shared denies user 65532" in job.wait_reason("StoreRefused")["message"]
    volume.chmod(0o777)
    job.wait_committed(1)  # One name does not show that its number is a step.

    (volume / "crash").touch()
    job.wait_state("Complete")
    output = deepseek("diagnostics", "volume", "-n", namespace).stdout
    assert "requested crash" in output and "pvc://shared/ckpts" in output

    job.delete()
    body["spec"]["checkpoint"]["run"] = f"{namespace}/volume"  # The default name would start a new run.
    assert apply(body).wait_state("Complete")["restarts"] == jobs.restarts()
