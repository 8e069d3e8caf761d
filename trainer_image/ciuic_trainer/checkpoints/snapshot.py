"""Converts a rank's mutable training state to and from the tensors and JSON of a checkpoint shard.

This module defines the content of a shard. A test compares a restored rank with an uninterrupted one, attribute by
attribute, to catch any state that is missing here.

The tensors are `parameters.<i>`, `exp_avg.<i>` and `exp_avg_sq.<i>` (this rank's flat fp32 partition of sub-group
i), `buffer.<name>` and `rng.<generator>`. The `layout` section lists the parameters of each sub-group. The grouping may
differ on restore, because it depends on the engine and on the learning rate schedule.
"""

from __future__ import annotations

import math
import random
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np
import torch

from ciuic.tensor_digest import Segment, compute_digest
from ciuic_store.snapshots.resharding import PARTITIONED, Layout, plan_copies
from ciuic_store.snapshots.shard_format import ShardCursor, ShardHeader, TensorSpec
from ciuic_trainer.engine.base import Engine, Scalars
from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.digest import reduce_digests
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import DamagedError, IncompatibleCheckpointError, PeerDamagedError

MOMENTS = ("exp_avg", "exp_avg_sq")
DTYPES = {
    torch.float64: "F64", torch.float32: "F32", torch.bfloat16: "BF16", torch.float16: "F16", torch.int64: "I64",
    torch.int32: "I32", torch.uint8: "U8", torch.bool: "BOOL",
}  # fmt: skip
_USE_SAME_MODEL = "use the model, the image and the accelerator that wrote it, or start a run with another name"


@dataclass(frozen=True)
class Snapshot:
    tensors: dict[str, torch.Tensor]
    """These are the live tensors, not copies, so they are valid only until the next optimizer step."""
    state: dict[str, Any]

    def specs(self) -> list[TensorSpec]:
        return [TensorSpec(name, DTYPES[t.dtype], tuple(t.shape)) for name, t in self.tensors.items()]

    def raw(self, spec: TensorSpec) -> torch.Tensor:
        """Return a tensor's bytes as a flat uint8 tensor on the same device."""
        return self.tensors[spec.name].detach().contiguous().reshape(-1).view(torch.uint8)


def capture_engine(engine: Engine, device: Device, *, run: dict[str, Any], train: dict[str, Any]) -> Snapshot:
    """Collect this rank's state for a checkpoint. `run` and `train` are stored as given."""
    rng_tensors, rng_state = capture_rng_state(device)
    scalars = engine.get_scalars()
    state = {
        "run": run,
        "train": train,
        "engine": scalars.counters,
        "optimizer_step": _optimizer_step(engine),
        "loss_scale": scalars.loss_scale,
        "layout": _layout(engine),
        "rng": rng_state,
        "digests": compute_state_digests(engine),
    }
    return Snapshot({**_partitioned_tensors(engine), **get_persistent_buffers(engine), **rng_tensors}, state)


def restore_engine(shard: ShardCursor, engine: Engine, device: Device) -> None:
    """Load a checkpoint shard into the engine. Raises IncompatibleCheckpointError, or RestoreError if damaged."""
    state = shard.header.state
    model_buffers = get_persistent_buffers(engine)
    generators = capture_rng_state(device)[0] if state["rng"] else {}  # Resharding drops the RNG state.
    expected = {*_partitioned_names(len(state["layout"])), *model_buffers, *generators}
    if missing := sorted(expected ^ shard.header.specs.keys()):
        raise IncompatibleCheckpointError(
            f"the checkpoint has missing or unexpected tensors: {', '.join(missing[:5])}; {_USE_SAME_MODEL}"
        )
    others = {}
    with engine.overwrite_master_weights():
        targets = _plan_partitions(shard.header, engine)
        for name, spec in shard.header.specs.items():
            if name in targets:
                for target in targets[name]:
                    _read_into(shard, target)
            else:
                others[name] = b"".join(shard.read(spec.size_bytes))
    for name, buffer in model_buffers.items():
        buffer.data.copy_(_from_bytes(others[name], buffer.dtype).reshape(buffer.shape))
    for group in engine.sub_groups():
        group.adam_state["step"].fill_(state["optimizer_step"])
    engine.load_scalars(Scalars(state["engine"], state["loss_scale"]))
    if generators:
        restore_rng_state(state["rng"], others, device)
    restored = compute_state_digests(engine)
    saved = state["digests"]
    if reduce_digests(restored, device.torch) != reduce_digests(saved, device.torch):
        if restored == saved:  # Only ranks with a damaged shard report it, so that no healthy node is blamed.
            raise PeerDamagedError("the checkpoint shard of another rank differs from what was saved")
        raise DamagedError(
            "the restored parameters or optimizer state differ from what was saved, although the shard's checksum is"
            " valid"
        )


def is_state_finite(engine: Engine) -> bool:
    """Return whether this rank's parameters and Adam moments are all finite.

    Testing their sums avoids allocating masks.
    """
    return all(math.isfinite(float(tensor.detach().sum())) for tensor in _partitioned_tensors(engine).values())


def _plan_partitions(shard: ShardHeader, engine: Engine) -> dict[str, list[torch.Tensor]]:
    """Return the slices of the engine that each saved flat tensor fills, in order.

    There are several if the sub-groups differ.
    """
    current = _layout(engine)
    saved = shard.state["layout"]
    shapes = dict(chain(*current))
    saved_shapes = dict(chain(*saved))
    if differing := sorted(name for name in {*shapes, *saved_shapes} if shapes.get(name) != saved_shapes.get(name)):
        raise IncompatibleCheckpointError(
            f"the checkpoint belongs to a different model: {differing[0]} has shape {saved_shapes.get(differing[0])} in"
            f" the checkpoint and {shapes.get(differing[0])} in this job, and {len(differing) - 1} more parameters"
            f" differ; {_USE_SAME_MODEL}"
        )
    tensors = _partitioned_tensors(engine)
    targets: dict[str, list[torch.Tensor]] = {name: [] for name in _partitioned_names(len(saved))}
    for copy in plan_copies(saved, current, shard.identity.world_size):
        for kind in PARTITIONED:
            target = tensors[f"{kind}.{copy.target_group}"].data
            targets[f"{kind}.{copy.source_group}"].append(target.narrow(0, copy.target_offset, copy.size))
    return targets


def _partitioned_tensors(engine: Engine) -> dict[str, torch.Tensor]:
    tensors = {}
    for index, group in enumerate(engine.sub_groups()):
        tensors[f"parameters.{index}"] = group.master_weights
        for moment in MOMENTS:
            tensors[f"{moment}.{index}"] = group.adam_state[moment]
    return tensors


def _partitioned_names(groups: int) -> list[str]:
    return [f"{kind}.{index}" for kind in PARTITIONED for index in range(groups)]


def get_persistent_buffers(engine: Engine) -> dict[str, torch.Tensor]:
    persistent = engine.module.state_dict(keep_vars=True).keys()
    return {f"buffer.{name}": buffer for name, buffer in engine.module.named_buffers() if name in persistent}


def _optimizer_step(engine: Engine) -> float:
    """Return Adam's step count, which is the same in all sub-groups."""
    (step,) = {float(group.adam_state["step"]) for group in engine.sub_groups()}
    return step


def _layout(engine: Engine) -> Layout:
    """List the names and shapes of each sub-group's parameters, which locates any element in any shard."""
    return [
        [[name, list(get_partition(parameter).full_shape)] for name, parameter in group.parameters.items()]
        for group in engine.sub_groups()
    ]


def compute_state_digests(engine: Engine, kinds: Sequence[str] = PARTITIONED) -> dict[str, int]:
    """Return the digests of this rank's partitions of the given kinds: the parameters and both Adam moments."""
    tensors = _partitioned_tensors(engine)
    totals = dict.fromkeys(kinds, 0)
    for index, group in enumerate(engine.sub_groups()):
        segments = []
        offset = 0
        for name, parameter in group.parameters.items():
            _, start, length, values = get_partition(parameter)
            segments.append(Segment(name, offset, start, length))
            offset += len(values)
        for kind in totals:
            totals[kind] = (totals[kind] + compute_digest(tensors[f"{kind}.{index}"], segments)) % 2**64
    return totals


def capture_rng_state(device: Device) -> tuple[dict[str, torch.Tensor], dict[str, Any]]:
    version, python_state, gauss = random.getstate()
    _, keys, *numpy_state = np.random.get_state()
    tensors = {
        "rng.torch": torch.get_rng_state(),
        "rng.python": torch.tensor(python_state, dtype=torch.int64),
        "rng.numpy": torch.from_numpy(np.array(keys, dtype=np.int64)),
    }
    state = {"python": [version, gauss], "numpy": numpy_state}
    if not device.is_cpu:
        tensors["rng.device"] = device.module.get_rng_state()
    return tensors, state


def restore_rng_state(state: dict[str, Any], tensors: dict[str, bytes], device: Device) -> None:
    version, gauss = state["python"]
    random.setstate((version, tuple(_from_bytes(tensors["rng.python"], torch.int64).tolist()), gauss))
    keys = _from_bytes(tensors["rng.numpy"], torch.int64).tolist()
    np.random.set_state(("MT19937", keys, *state["numpy"]))
    torch.set_rng_state(_from_bytes(tensors["rng.torch"], torch.uint8))
    if not device.is_cpu:
        device.module.set_rng_state(_from_bytes(tensors["rng.device"], torch.uint8))


def _read_into(shard: ShardCursor, target: torch.Tensor) -> None:
    """Fill a flat tensor with the next bytes of a shard."""
    raw = target.view(torch.uint8)
    offset = 0
    for piece in shard.read(len(raw)):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The given buffer is not writable")
            raw[offset : offset + len(piece)].copy_(torch.frombuffer(piece, dtype=torch.uint8))
        offset += len(piece)


def _from_bytes(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=dtype)
