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

from ciuic_trainer.checkpointing.layout import Layout, places
from ciuic_trainer.checkpointing.resharding import BUFFER, PARTITIONED

from .errors import ExportError


class DeepSpeedCheckpoint:
    """Reads a DeepSpeed ZeRO checkpoint. Raises ExportError if files are missing, damaged or lack weights or Adam moments."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._load = cache(self._load_one)
        self._model = self._load("zero_pp_rank_0_mp_rank_00_model_states.pt", "mp_rank_00_model_states.pt")
        if not self._model["param_shapes"]:
            raise ExportError(f"{folder} was saved without ZeRO; only stages 1, 2 and 3 can be imported")
        self.world_size = int(self._model["dp_world_size"])
        self.steps = int(self._model["global_steps"])
        self.skipped_steps = int(self._model["skipped_steps"])
        self.samples = int(self._model["global_samples"])
        self.layout: Layout = [
            [[name, list(shape)] for name, shape in group.items()] for group in self._model["param_shapes"]
        ]

    def tensors(self, rank: int) -> dict[str, torch.Tensor]:
        """Return a rank's tensors under their names in a shard. All are fp32, except for integer buffers."""
        found = {}
        for number, group in enumerate(self.layout):
            size = sum(place.size for place in places([group], self.world_size))
            for kind in PARTITIONED:
                part = self._saved(rank, kind, number) if self._is_stage_3 else self._cut(rank, kind, number)
                if len(part) != size:
                    raise ExportError(
                        f"{self._folder} has {len(part)} of rank {rank}'s {size} {kind} elements in group {number};"
                        " state that was offloaded to NVMe cannot be imported"
                    )
                found[f"{kind}.{number}"] = part.detach().float()
        for name in self._model["buffer_names"]:
            buffer = self._model["module"][name]
            found[f"{BUFFER}{name}"] = buffer.float() if buffer.is_floating_point() else buffer
        return found

    def optimizer_step(self) -> float:
        return float(self._moments(0, 0).get("step", self.steps - self.skipped_steps))

    def loss_scaler(self) -> Any:
        """Return the saved loss scaler, or None if the checkpoint comes from DeepSpeed's bf16 optimizer."""
        return self._optimizer(0).get("loss_scaler")

    @property
    def _is_stage_3(self) -> bool:
        return "fp32_flat_groups" in self._optimizer(0)

    def _saved(self, rank: int, kind: str, number: int) -> torch.Tensor:
        """Return the flat tensor that a rank's file stores for one parameter group."""
        if kind == "parameters":
            groups = "fp32_flat_groups" if self._is_stage_3 else "single_partition_of_fp32_groups"
            found: torch.Tensor = self._optimizer(rank)[groups][number]
        else:
            found = self._moments(rank, number)[kind]
        return found

    def _cut(self, rank: int, kind: str, number: int) -> torch.Tensor:
        """Build a rank's ZeRO-3 partitions from the stage 1 or 2 slices of all ranks. Only the last slices may be shorter."""
        group = self.layout[number]
        stretches = [self._saved(other, kind, number) for other in range(self.world_size)]
        length = len(stretches[0])
        gaps = self._optimizer(0).get("param_alignment_paddings")
        found, begin = [], 0
        for place, gap in zip(
            places([group], self.world_size), gaps[number] if gaps else [0] * len(group), strict=True
        ):
            held = place.real(rank)
            start, stop = begin + held.start, begin + held.stop
            of = range(start // length, -(-stop // length))
            found += [stretches[other][max(0, start - other * length) : stop - other * length] for other in of]
            found.append(stretches[0].new_zeros(place.size - len(held)))
            begin += math.prod(place.shape) + gap
        return torch.cat(found)

    def _moments(self, rank: int, number: int) -> dict[str, Any]:
        """Return a rank's Adam state for one parameter group. Raises ExportError if the moments are missing."""
        saved = self._optimizer(rank)
        states = saved.get("optimizer_state_dict") or saved["base_optimizer_state"]
        try:  # `elastic_checkpoint` makes it a list
            found: dict[str, Any] = (states["state"] if isinstance(states, dict) else states)[number]
        except LookupError:
            found = {}
        if not found.keys() >= {*PARTITIONED[1:]}:
            raise ExportError(
                f"the optimizer state in {self._folder} has {', '.join(found) or 'no entries'}; only an Adam optimizer"
                " that has taken a step can be imported"
            )
        return found

    def _optimizer(self, rank: int) -> dict[str, Any]:
        name = f"zero_pp_rank_{rank}_mp_rank_00_optim_states.pt"
        found: dict[str, Any] = self._load(name, f"bf16_{name}")["optimizer_state_dict"]
        return found

    def _load_one(self, *names: str) -> dict[str, Any]:
        """Load a file that has one of several possible names. Raises ExportError unless exactly one of them exists."""
        there = [self._folder / name for name in names if (self._folder / name).exists()]
        if not there:
            raise ExportError(
                f"{self._folder} has no {' or '.join(names)}; it is not a complete DeepSpeed ZeRO checkpoint"
            )
        if len(there) > 1:
            raise ExportError(
                f"{there[0]} and {there[1].name} come from different runs; remove the files of the run you do not want"
            )
        try:
            loaded: dict[str, Any] = torch.load(there[0], map_location="cpu", weights_only=False, mmap=True)
        except (OSError, RuntimeError, EOFError, ImportError, AttributeError, pickle.UnpicklingError) as error:
            raise ExportError(f"{there[0]} cannot be read: {error}") from error
        return loaded
