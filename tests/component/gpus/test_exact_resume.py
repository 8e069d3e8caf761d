"""Kills a deterministic job on a GPU, and compares its export with that of an undisturbed job."""

import os
import signal

import pytest

from tests.component.gpus.fine_tunes import STEPS, VARIANTS, describe_fine_tune, finish, gpu_job

pytestmark = pytest.mark.suite("gpu", "frameworks")

SNAPSHOT_STEP = 4


def kill_after_the_snapshot():
    """A signal from the test could come too late, because a step takes milliseconds."""
    from ciuic_trainer.trainer import Trainer

    train_step = Trainer.train_step

    def train_or_die(trainer):
        result = train_step(trainer)
        if trainer.state.step > SNAPSHOT_STEP:
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    Trainer.train_step = train_or_die


def read_weights(export):
    return {path.name: path.read_bytes() for path in export.glob("*.safetensors")}


@pytest.mark.parametrize("variant", VARIANTS)
def test_killed_run_ends_with_the_same_bytes(gpu_context, tmp_path, variant):
    fields = describe_fine_tune(gpu_context, tmp_path, variant, deterministic=True)
    if "lora" in fields:
        fields["lora"] = fields["lora"] | {"dropout": 0.1}  # The GPU's random state must come back too.
    with gpu_job(gpu_context, tmp_path / "undisturbed", fields) as running:
        expected = finish(running.start(1)).losses()

    fields["export"] = {"path": str(tmp_path / "second")}
    with gpu_job(gpu_context, tmp_path / "killed", fields, memory_every=SNAPSHOT_STEP) as running:
        killed = running.start(1, patch=kill_after_the_snapshot)
        assert killed.wait() == (-signal.SIGKILL,), killed.outputs()
        resumed = finish(running.start(2, running.newest()))
    assert resumed.losses() == {step: expected[step] for step in range(SNAPSHOT_STEP + 1, STEPS + 1)}
    assert read_weights(tmp_path / "second") == read_weights(tmp_path / "export") != {}
