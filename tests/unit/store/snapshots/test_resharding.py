"""Tests resharding a checkpoint to a different world size."""

import itertools

import numpy as np
import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.snapshots.resharding import PARTITIONED, build_header, plan_reshard
from ciuic_store.snapshots.shard_format import ParsedShard, ShardHeader, ShardIdentity, parse_header, parse_shard
from tests.support.shards import BIAS, PADDING, shard

CHECKPOINT = CheckpointId(60, 1)
SIZES = (1, 2, 3, 4, 7)


def resharded(saved: list[bytes], rank: int, world_size: int) -> ParsedShard:
    headers: list[ShardHeader] = [header for data in saved if (header := parse_header(memoryview(data))) is not None]
    plan = plan_reshard(headers[-1], rank, world_size)
    parts = [build_header(plan, rank, world_size, {source: headers[source] for source in plan.sources}).header]
    for source, start, size_bytes in plan.pieces:
        begin = headers[source].size_bytes + start if source is not None else 0
        parts.append(saved[source][begin : begin + size_bytes] if source is not None else bytes(size_bytes))
    return parse_shard(memoryview(b"".join(parts)))


@pytest.mark.parametrize(("before", "after"), [*itertools.product(SIZES, SIZES)])
def test_resharded_shard_equals_a_natively_written_one(before: int, after: int) -> None:
    saved = [shard(CHECKPOINT, rank, before) for rank in range(before)]
    totals = dict.fromkeys(PARTITIONED, 0)
    for rank in range(after):
        actual = resharded(saved, rank, after)
        expected = parse_shard(memoryview(shard(CHECKPOINT, rank, after)))
        assert actual.identity == ShardIdentity(checkpoint=CHECKPOINT, rank=rank, world_size=after)
        assert actual.state["train"] == expected.state["train"] and actual.state["layout"] == expected.state["layout"]
        assert actual.specs.keys() == expected.specs.keys() - {"rng.python"} and actual.state["rng"] is None
        assert actual.data(f"buffer.{BIAS}") == expected.data(f"buffer.{BIAS}")
        for name in actual.specs:
            values = np.frombuffer(expected.data(name), np.float32)
            assert np.array_equal(np.frombuffer(actual.data(name), np.float32), np.where(values == PADDING, 0, values))
        for kind in PARTITIONED:
            totals[kind] += actual.state["digests"][kind]
    assert totals == {kind: sum(10 ** (r + 3) + n for r in range(before)) for n, kind in enumerate(PARTITIONED)}


def test_only_required_ranges_are_read() -> None:
    saved = [shard(CHECKPOINT, rank, 4) for rank in range(4)]
    header = parse_header(memoryview(saved[0]))
    assert header is not None
    assert plan_reshard(header, 1, 2).sources == [1, 2, 3]
    assert plan_reshard(header, 1, 4).sources == [1]
    ranges = plan_reshard(header, 0, 1, ["parameters"]).pieces
    assert sum(piece.size_bytes for piece in ranges) == 4 * (3 + 30 + 60 + 2)
