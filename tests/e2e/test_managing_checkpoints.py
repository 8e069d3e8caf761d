"""Test the `kubectl deepseek checkpoints` subcommands with their temporary pods."""

import json
from pathlib import Path

import pytest

from tests.e2e.conftest import Apply
from tests.e2e.test_volume_checkpoints import volume as volume
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import S3_BUCKET, STEPS, Reference, counting

pytestmark = pytest.mark.suite("pods")


def test_job_continues_from_a_fork_on_a_volume(apply: Apply, deepseek: Command, namespace: str, volume: Path) -> None:
    volume.chmod(0o777)
    checkpoint = {"path": "pvc://shared/runs", "secretName": None, "s3": None}
    apply(counting("first", "first", steps=20, checkpoint=checkpoint)).wait_state("Complete")
    listing = json.loads(deepseek("checkpoints", "list", "first", "-o", "json", "-n", namespace).stdout)
    step = listing["checkpoints"][-1]["step"]
    deepseek("checkpoints", "fork", "first", "second", f"--step={step}", "-n", namespace)
    status = apply(counting("second", "second", steps=30, checkpoint=checkpoint)).wait_state("Complete")
    assert status["checkpoints"]["restored"] == {"step": step, "attempt": 1}


def test_model_in_s3_is_verified_and_exported(uninterrupted: Reference, deepseek: Command, s3: S3) -> None:
    job, model = ("tiny", "-n", uninterrupted.run_name.removeprefix("run-")), f"{uninterrupted.run_name}-model"
    assert deepseek("checkpoints", "verify", *job).stdout.startswith(f"{STEPS}.a1: OK")
    deepseek("checkpoints", "export", *job, f"s3://{S3_BUCKET}/e2e/{model}")
    names = {key.rpartition("/")[2] for key in s3.keys(model)}
    assert {"config.json", "tokenizer.json"} <= names and any(name.endswith(".safetensors") for name in names)
