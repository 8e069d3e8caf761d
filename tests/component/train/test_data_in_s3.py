"""Tests training on data from S3, through a cache that is smaller than the dataset."""

import shutil
from multiprocessing.context import ForkServerContext
from pathlib import Path

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.component.train.jobs import SHORT_RUN, STEPS, training
from tests.support.processes.ranks import job
from tools.processes.s3_server import S3Server

CACHE_BYTES = 300_000
"""This holds about half of the shards."""


def test_s3_and_local_data_give_the_same_losses(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server
) -> None:
    tokens = tmp_path / "tokens"
    tokenize([data.parent / "manual.txt"], tokens, Options(held_out_every=10, shard_tokens=500))
    shutil.copytree(tokens, s3.bucket_path / "tokens")
    losses: list[dict[int, float]] = []
    for path in (str(tokens), "s3://checkpoints/tokens"):
        directory = tmp_path / str(len(losses))
        fields = training(data, **SHORT_RUN | {"eval": {"everySteps": STEPS, "batches": 1}}) | {"data": {"path": path}}
        with job(context, directory, fields) as running:
            attempt = running.start(1, store=s3.rank_store(), cache_bytes=CACHE_BYTES)
            assert attempt.wait() == (0, 0), attempt.outputs()
            losses.append(attempt.losses() | attempt.evaluations())
    assert losses[0] == losses[1]
