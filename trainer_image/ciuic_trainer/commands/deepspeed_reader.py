"""Converts the files from DeepSpeed's `engine.save_checkpoint` to this trainer's shard layout.

At ZeRO stage 3, a rank's file holds a partition of each parameter, as our shards do. At stages 1 and 2, it holds one contiguous
slice of all concatenated parameters, which can start or end inside a parameter. The files are memory-mapped, so only one
rank's data is in memory at a time.
"""

import math
import pickle
from functools import cache
from pathlib import Path
from typing import Any

import torch

from ciuic.snapshots.resharding import BUFFER_PREFIX, PARTITIONED, Layout, iter_partitions
from ciuic_store.errors import ExportError


class DeepSpeedCheckpoint:
    """Reads a DeepSpeed ZeRO checkpoint. Raises ExportError if files are missing, damaged or lack weights or Adam moments."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._load = cache(self._load_one)
        self._model = self._load("zero_pp_rank_0_mp_rank_00_model_states.pt", "mp_rank_00_model_states.pt")
        if not self._model["param_shapes"]:
            raise ExportError(f"{directory} was saved without ZeRO; only stages 1, 2 and 3 can be imported")
        self.world_size = int(self._model["dp_world_size"])
        self.steps = int(self._model["global_steps"])
        self.skipped_steps = int(self._model["skipped_steps"])
        self.samples = int(self._model["global_samples"])
        self.layout: Layout = [
            [[name, list(shape)] for name, shape in group.items()] for group in self._model["param_shapes"]
        ]

    def read_tensors(self, rank: int) -> dict[str, torch.Tensor]:
        """Return a rank's tensors under their names in a shard. All are fp32, except for integer buffers."""
        result = {}
        for group_index, group in enumerate(self.layout):
            size = sum(partition.size for partition in iter_partitions([group], self.world_size))
            for kind in PARTITIONED:
                part = (
                    self._read_group(rank, kind, group_index)
                    if self._is_stage_3
                    else self._repartition(rank, kind, group_index)
                )
                if len(part) != size:
                    raise ExportError(
                        f"{self._directory} has {len(part)} of rank {rank}'s {size} {kind} elements in group {group_index};"
                        " state that was offloaded to NVMe cannot be imported"
                    )
                result[f"{kind}.{group_index}"] = part.detach().float()
        for name in self._model["buffer_names"]:
            buffer = self._model["module"][name]
            result[f"{BUFFER_PREFIX}{name}"] = buffer.float() if buffer.is_floating_point() else buffer
        return result

    def optimizer_step(self) -> float:
        return float(self._read_moments(0, 0).get("step", self.steps - self.skipped_steps))

    def loss_scaler(self) -> Any:
        """Return the saved loss scaler, or None if the checkpoint comes from DeepSpeed's bf16 optimizer."""
        return self._read_optimizer(0).get("loss_scaler")

    @property
    def _is_stage_3(self) -> bool:
        return "fp32_flat_groups" in self._read_optimizer(0)

    def _read_group(self, rank: int, kind: str, group_index: int) -> torch.Tensor:
        """Return the flat tensor that a rank's file stores for one parameter group."""
        if kind == "parameters":
            groups = "fp32_flat_groups" if self._is_stage_3 else "single_partition_of_fp32_groups"
            result: torch.Tensor = self._read_optimizer(rank)[groups][group_index]
        else:
            result = self._read_moments(rank, group_index)[kind]
        return result

    def _repartition(self, rank: int, kind: str, group_index: int) -> torch.Tensor:
        """Build a rank's ZeRO-3 partitions from the stage 1 or 2 slices of all ranks. Only the last slices may be shorter."""
        group = self.layout[group_index]
        slices = [self._read_group(other, kind, group_index) for other in range(self.world_size)]
        length = len(slices[0])
        gaps = self._read_optimizer(0).get("param_alignment_paddings")
        result, begin = [], 0
        for partition, gap in zip(
            iter_partitions([group], self.world_size), gaps[group_index] if gaps else [0] * len(group), strict=True
        ):
            elements = partition.element_range(rank)
            start, stop = begin + elements.start, begin + elements.stop
            source_ranks = range(start // length, -(-stop // length))
            result += [slices[other][max(0, start - other * length) : stop - other * length] for other in source_ranks]
            result.append(slices[0].new_zeros(partition.size - len(elements)))
            begin += math.prod(partition.shape) + gap
        return torch.cat(result)

    def _read_moments(self, rank: int, group_index: int) -> dict[str, Any]:
        """Return a rank's Adam state for one parameter group. Raises ExportError if the moments are missing."""
        saved = self._read_optimizer(rank)
        states = saved.get("optimizer_state_dict") or saved["base_optimizer_state"]
        try:  # `elastic_checkpoint` makes it a list
            result: dict[str, Any] = (states["state"] if isinstance(states, dict) else states)[group_index]
        except LookupError:
            result = {}
        if not result.keys() >= {*PARTITIONED[1:]}:
            raise ExportError(
                f"the optimizer state in {self._directory} has {', '.join(result) or 'no entries'}; only an Adam optimizer"
                " that has taken a step can be imported"
            )
        return result

    def _read_optimizer(self, rank: int) -> dict[str, Any]:
        name = f"zero_pp_rank_{rank}_mp_rank_00_optim_states.pt"
        result: dict[str, Any] = self._load(name, f"bf16_{name}")["optimizer_state_dict"]
        return result

    def _load_one(self, *names: str) -> dict[str, Any]:
        """Load a file that has one of several possible names. Raises ExportError unless exactly one of them exists."""
        existing = [self._directory / name for name in names if (self._directory / name).exists()]
        if not existing:
            raise ExportError(
                f"{self._directory} has no {' or '.join(names)}; it is not a complete DeepSpeed ZeRO checkpoint"
            )
        if len(existing) > 1:
            raise ExportError(
                f"{existing[0]} and {existing[1].name} come from different runs; remove the files of the run you do not want"
            )
        try:
            loaded: dict[str, Any] = torch.load(existing[0], map_location="cpu", weights_only=False, mmap=True)
        except (OSError, RuntimeError, EOFError, ImportError, AttributeError, pickle.UnpicklingError) as error:
            raise ExportError(f"{existing[0]} cannot be read: {error}") from error
        return loaded
