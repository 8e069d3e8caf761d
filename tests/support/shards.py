"""Checkpoint shards of a small synthetic model for any world size, built without PyTorch."""

import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from ciuic.protocol.records import CheckpointId
from ciuic_store.snapshots.memory_tier import MemoryTier, PinnedBuffer, ShardCorrupt
from ciuic_store.snapshots.resharding import PARTITIONED
from ciuic_store.snapshots.shard_format import ShardIdentity, TensorSpec, build_layout

Array = npt.NDArray[np.float32]

NORM = "model.norm.weight"
GATE_UP = "model.layers.1.mlp.experts.gate_up_proj"
DOWN = "model.layers.1.mlp.experts.down_proj"
EXPERTS = 2
WIDTH = 3
INNER = 5
SHAPES = {NORM: (3,), GATE_UP: (EXPERTS, 2 * INNER, WIDTH), DOWN: (EXPERTS, WIDTH, INNER)}
GROUPS = [[NORM, DOWN], [GATE_UP]]
BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"
PADDING = 777.0


def full_tensor(kind: str, name: str, shape: tuple[int, ...]) -> Array:
    """Return an unpartitioned parameter or optimizer moment whose values are all distinct."""
    begin = 1000 * PARTITIONED.index(kind) + 100 * list(SHAPES).index(name)
    return (np.arange(np.prod(shape), dtype=np.float32) + begin).reshape(shape)


def shard(
    checkpoint: CheckpointId, rank: int, world_size: int, shapes: Mapping[str, tuple[int, ...]] = SHAPES
) -> bytes:
    tensors: dict[str, npt.NDArray[Any]] = {
        f"buffer.{BIAS}": np.array([0.5, -0.5], np.float32),
        "rng.python": np.arange(7) + rank,
    }
    for kind in PARTITIONED:
        for number, group in enumerate(GROUPS):
            tensors[f"{kind}.{number}"] = np.concatenate(
                [_part(full_tensor(kind, name, shapes[name]), rank, world_size) for name in group]
            )
    types = {"float32": "F32", "int64": "I64"}
    specs = [TensorSpec(name, types[tensor.dtype.name], tensor.shape) for name, tensor in tensors.items()]
    state = {
        "layout": [[[name, list(shapes[name])] for name in group] for group in GROUPS],
        "digests": {kind: 10 ** (rank + 3) + number for number, kind in enumerate(PARTITIONED)},
        "rng": {"of rank": rank},
        "train": {"step": checkpoint.step},
    }
    layout = build_layout(ShardIdentity(checkpoint=checkpoint, rank=rank, world_size=world_size), specs, state)
    return layout.header + b"".join(tensors[spec.name].tobytes() for spec in layout.specs)


def _part(parameter: Array, rank: int, world_size: int) -> Array:
    size = -(-parameter.size // world_size)
    part = parameter.reshape(-1)[rank * size : (rank + 1) * size]
    return np.concatenate([part, np.full(size - part.size, PADDING, np.float32)])


def open_verified(tier: MemoryTier, checkpoint: CheckpointId) -> tuple[PinnedBuffer, memoryview]:
    """Return the pinned buffer of a snapshot, which the caller must close, and its payload. Raises ShardCorrupt."""
    pinned, header = tier.pin(checkpoint)
    payload = pinned.payload()
    if zlib.crc32(payload) != header.crc32:
        pinned.close()
        raise ShardCorrupt(f"the in-memory snapshot {checkpoint} of rank {header.rank} fails its checksum")
    return pinned, payload
