"""Tests that `sequenceLength: Auto` fits the rank with the least memory and stays fixed after a restart."""

import os
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.memory_estimate import USABLE_CPU_FRACTION, estimate_memory
from ciuic_api.training.spec import MIN_AUTO_SEQUENCE_LENGTH
from tests.support.processes.ranks import job

RANKS = 2


def limit_memory_of_rank_1(limit_bytes: int) -> None:
    from ciuic.system import cgroup_memory

    def read_fake_stats() -> cgroup_memory.MemoryStats:
        return cgroup_memory.MemoryStats(limit_bytes=limit_bytes)

    if os.environ["RANK"] == "1":
        cgroup_memory.read_memory_stats = read_fake_stats  # type: ignore[assignment]


@pytest.mark.suite("components")
def test_auto_sequence_length_is_kept_after_a_restart(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    training = {
        "steps": 4,
        "data": {"path": str(data)},
        "sequenceLength": "Auto",
        "microBatchSize": 1,
        "eval": {"everySteps": 0},
    }
    with job(context, tmp_path, training, memory_every=2) as running:
        shortest = estimate_memory(running.training, RANKS, cpu=True)
        rank_bytes = int(1.01 * shortest.device / USABLE_CPU_FRACTION) + 3 * shortest.shard
        first = running.start(1, patch=partial(limit_memory_of_rank_1, RANKS * rank_bytes))
        assert first.wait() == (0, 0), first.outputs()
        assert f"micro-batch size 1, sequence length {MIN_AUTO_SEQUENCE_LENGTH} and" in first.output(0)
        later = running.start(2, restore=CheckpointId(2, 1))
        assert later.wait() == (0, 0), later.outputs()
        losses = first.losses()
        assert later.losses() == {step: losses[step] for step in (3, 4)}, "more memory must not change the length"
