"""Tests resharding a checkpoint to a different world size."""

import itertools

import numpy as np
import pytest

from ciuic_api.wire.lineage import CheckpointId
from ciuic_trainer.checkpointing.resharding import PARTITIONED, build_header, plan_reshard
from ciuic_trainer.checkpointing.shard_format import Shard, ShardHeader, ShardIdentity, parse_header, parse_shard
from tests.support.shards import BIAS, PADDING, shard

CHECKPOINT = CheckpointId(60, 1)
SIZES = (1, 2, 3, 4, 7)


def resharded(saved: list[bytes], rank: int, world_size: int) -> Shard:
    heads: list[ShardHeader] = [found for data in saved if (found := parse_header(memoryview(data))) is not None]
    made = plan_reshard(heads[-1], rank, world_size)
    parts = [build_header(made, rank, world_size, {source: heads[source] for source in made.sources}).header]
    for source, start, size_bytes in made.pieces:
        begin = heads[source].size_bytes + start if source is not None else 0
        parts.append(saved[source][begin : begin + size_bytes] if source is not None else bytes(size_bytes))
    return parse_shard(memoryview(b"".join(parts)))


@pytest.mark.parametrize(("before", "after"), [*itertools.product(SIZES, SIZES)])
def test_resharded_shard_equals_a_natively_written_one(before: int, after: int) -> None:
    saved = [shard(CHECKPOINT, rank, before) for rank in range(before)]
    totals = dict.fromkeys(PARTITIONED, 0)
    for rank in range(after):
        ours = resharded(saved, rank, after)
        wanted = parse_shard(memoryview(shard(CHECKPOINT, rank, after)))
        assert ours.identity == ShardIdentity(checkpoint=CHECKPOINT, rank=rank, world_size=after)
        assert ours.state["train"] == wanted.state["train"] and ours.state["layout"] == wanted.state["layout"]
        assert ours.specs.keys() == wanted.specs.keys() - {"rng.python"} and ours.state["rng"] is None
        assert ours.data(f"buffer.{BIAS}") == wanted.data(f"buffer.{BIAS}")
        for name in ours.specs:
            values = np.frombuffer(wanted.data(name), np.float32)
            assert np.array_equal(np.frombuffer(ours.data(name), np.float32), np.where(values == PADDING, 0, values))
        for kind in PARTITIONED:
            totals[kind] += ours.state["digests"][kind]
    assert totals == {kind: sum(10 ** (r + 3) + n for r in range(before)) for n, kind in enumerate(PARTITIONED)}


def test_only_required_ranges_are_read() -> None:
    saved = [shard(CHECKPOINT, rank, 4) for rank in range(4)]
    found = parse_header(memoryview(saved[0]))
    assert found is not None
    assert plan_reshard(found, 1, 2).sources == [1, 2, 3]
    assert plan_reshard(found, 1, 4).sources == [1]
    wanted = plan_reshard(found, 0, 1, ["parameters"]).pieces
    assert sum(piece.size_bytes for piece in wanted) == 4 * (3 + 30 + 60 + 2)
