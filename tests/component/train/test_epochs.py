"""Tests that random number generators are reseeded from seed, epoch and rank at each epoch."""

import pydoc_data.topics
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.data.dataset import Split
from tests.component.train.jobs import SHORT_RUN, shard_bytes, training
from tests.component.train.resized_run import Run
from tests.support.processes.ranks import call, job
from tools.processes.s3_server import S3Server

SEED = 7
LENGTH = 64
SAMPLES_PER_STEP = 8


def get_epoch_rng_state(epoch: int, rank: int) -> bytes:
    """Return PyTorch's RNG state at the start of an epoch."""
    import torch

    from ciuic_trainer.engine.device import Device
    from ciuic_trainer.rank_setup import seed_everything

    seed_everything(Device(torch.device("cpu"), torch.cpu, "gloo"), SEED, epoch, rank)
    return bytes(torch.get_rng_state().numpy())


@pytest.mark.suite("components")
def test_generators_are_reseeded_at_each_epoch(context: ForkServerContext, tmp_path: Path, s3: S3Server) -> None:
    text = tmp_path / "short.txt"
    text.write_text("\n".join(pydoc_data.topics.topics.values())[:20_000])
    manifest = tokenize([text], tmp_path / "tokens", Options(document_lines=8, held_out_every=2))
    samples = (manifest.tokens(Split.TRAIN) - 1) // LENGTH
    steps = samples // SAMPLES_PER_STEP + 1  # The last step enters the second epoch.
    assert 1 < steps < 10
    fields = training(tmp_path / "tokens", seed=SEED, sequenceLength=LENGTH, **SHORT_RUN | {"steps": steps})
    run = Run(s3, context, tmp_path / "tokens", tmp_path)
    with job(context, tmp_path / "two", fields, memory_every=steps) as running:
        attempt = run.start(running)
        assert attempt.wait() == (0, 0), attempt.outputs()
        rng_states = [shard_bytes(running, rank, "rng.torch") for rank in (0, 1)]
        saved = run.upload(running, running.newest())
    assert rng_states == [call(context, get_epoch_rng_state, 1, rank) for rank in (0, 1)]
    assert len({*rng_states, call(context, get_epoch_rng_state, 0, 0), call(context, get_epoch_rng_state, 0, 1)}) == 4
    with job(
        context, tmp_path / "one", fields | {"steps": steps + 1}, world_size=1, memory_every=steps + 1
    ) as single_rank:
        resumed = run.start(single_rank, saved)
        assert resumed.wait() == (0,), resumed.outputs()
        assert shard_bytes(single_rank, 0, "rng.torch") == rng_states[0], (
            "after resharding, the RNG is seeded for the current epoch"
        )
