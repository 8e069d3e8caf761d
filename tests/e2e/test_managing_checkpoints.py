"""Test the `kubectl deepseek checkpoints` subcommands with their temporary pods."""

import json
import os
from pathlib import Path

import pytest

from deepseekjob.cluster.store_pod import LABEL_STORE_POD
from tests.e2e.conftest import Apply
from tests.e2e.volumes import volume as volume
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import S3_BUCKET, S3_ENDPOINT, SECRET, STEPS, Reference, script, wait_until

pytestmark = pytest.mark.suite("pods")

USER = 1234
SCRIPT = """
import os, pathlib, time
if not (resumed := os.environ.get("CIUIC_RESUME_FROM")):
    for step in (1, 2, 3):
        saved = pathlib.Path(f"/tmp/output/step-{step}")
        saved.mkdir(parents=True)
        (saved / "weights").write_text(str(step))
        (saved / ".complete").touch()
        while not list(pathlib.Path("/ciuic/checkpoints/runs").glob(f"*/*/manifests/{step}.*")):
            time.sleep(0.1)
"""


def test_run_of_a_deleted_job_is_managed_on_a_volume(
    apply: Apply, deepseek: Command, kubectl: Command, namespace: str, volume: Path
) -> None:
    """Only the job's user can write to the volume, and the plugin cannot learn that user from the deleted job."""
    os.chown(volume, USER, USER)
    volume.chmod(0o755)
    checkpoint = {"path": "pvc://shared/runs", "directory": "/tmp/output"}
    template = {"spec": {"securityContext": {"runAsUser": USER}}}
    job = apply(script("first", SCRIPT, nodes=1, checkpoint=checkpoint, podTemplate=template))
    job.wait_state("Complete")
    job.delete()

    def manage(command: str, *arguments: str) -> str:
        return deepseek(
            "checkpoints", command, "first", *arguments, "--store=pvc://shared/runs", "-n", namespace
        ).stdout

    manage("pin", "--step=1", "--reason=baseline")
    listing = json.loads(manage("list", "-o", "json"))
    assert [(entry["step"], "pins" in entry) for entry in listing["checkpoints"]] == [(3, False), (2, False), (1, True)]
    manage("export", "pvc://shared/exported", "--step=1")
    assert (volume / "exported/weights").read_text() == "1"
    manage("fork", "second", "--step=1")
    manage("unpin", "--step=1")
    assert manage("prune", "--keep-last=2", "--keep-every-steps=0", "--delete").startswith("Deleted 1.a1 ")
    wait_until(
        "no temporary pod is left",
        lambda: not kubectl("get", "pods", "-n", namespace, "-l", LABEL_STORE_POD, "-o", "name").stdout,
        lambda: kubectl("get", "pods", "-n", namespace).stdout,
    )
    body = script("second", SCRIPT, nodes=1, checkpoint=checkpoint | {"run": "second"}, podTemplate=template)
    assert apply(body).wait_state("Complete")["checkpoints"]["restored"] == {"step": 1, "attempt": 1}
    deepseek("delete", "first", "--purge", "--yes", "--store=pvc://shared/runs", "-n", namespace)
    assert not list((volume / "runs" / namespace / "first").iterdir()) and list((volume / "runs/second").iterdir())


def test_model_in_s3_is_verified_and_exported_without_its_job(
    uninterrupted: Reference, deepseek: Command, kubectl: Command, namespace: str, s3: S3
) -> None:
    kubectl("apply", "-n", namespace, "-f", "-", stdin=SECRET)
    store = (f"--store=s3://{S3_BUCKET}/e2e", "--store-secret=s3", f"--store-endpoint={S3_ENDPOINT}")
    job = ("tiny", *store, f"--run={uninterrupted.run_name}", "-n", namespace)
    model = f"{uninterrupted.run_name}-model"
    assert f"{STEPS}.a1 " in deepseek("checkpoints", "list", *job).stdout
    assert deepseek("checkpoints", "verify", *job).stdout.startswith(f"{STEPS}.a1: OK")
    deepseek("checkpoints", "export", *job, f"s3://{S3_BUCKET}/e2e/{model}")
    names = {key.rpartition("/")[2] for key in s3.keys(model)}
    assert {"config.json", "tokenizer.json"} <= names and any(name.endswith(".safetensors") for name in names)
