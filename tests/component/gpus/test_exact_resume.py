"""Kills a deterministic job on a GPU, and compares its export with that of an undisturbed job."""

import os
import signal

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.gpus.fine_tunes import CASES, STEPS, describe_fine_tune, finish, gpu_job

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


@pytest.mark.parametrize(("variant", "engine"), CASES)
def test_killed_run_ends_with_the_same_bytes(gpu_context, tmp_path, variant, engine):
    fields = describe_fine_tune(gpu_context, tmp_path, variant, engine, deterministic=True)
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


def forget_the_passes():
    """Write the checkpoints of a release that did not store them."""
    from ciuic_api.training.passes import Passes

    Passes.to_defaults = lambda _: {}


def count_rows(attempt):
    """Return the most rows in a pass. A record fills a row, because none are packed."""
    return max(len(positions) for step in attempt.records("step") for positions in step["positions"])


def test_passes_shrink_after_an_out_of_memory_error_and_never_grow(gpu_context, tmp_path):
    changes = {"documentMasking": False, "export": {"format": "Disabled"}}
    fields = describe_fine_tune(gpu_context, tmp_path, "lora", "resident", **changes)
    with gpu_job(gpu_context, tmp_path, fields, memory_every=2) as running:
        first = finish(running.start(1))
        shrunk = finish(running.start(2, CheckpointId(2, 1), has_lacked_memory=True))
        later = finish(running.start(3, CheckpointId(4, 2)))
    with gpu_job(gpu_context, tmp_path / "stored", fields, memory_every=2) as running:
        finish(running.start(1, patch=forget_the_passes))
        stored = finish(running.start(2, CheckpointId(4, 1)))
    assert [count_rows(attempt) for attempt in (first, shrunk, later, stored)] == [8, 1, 1, 1]
    notes = ["the rounding and the dropout change" in attempt.output(0) for attempt in (first, shrunk, later, stored)]
    assert notes == [False, True, False, False]
    assert shrunk.losses() == pytest.approx({step: first.losses()[step] for step in shrunk.losses()}, rel=2**-7)
