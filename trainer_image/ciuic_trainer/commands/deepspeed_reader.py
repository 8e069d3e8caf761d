"""What DeepSpeed's engine.save_checkpoint wrote, as each of this trainer's ranks would hold it. Used by `importing`.

At stage 3 a rank's file has its part of each parameter, which is how this trainer's shards are laid out too. At stages 1 and 2
it has a stretch of all parameters joined one behind the other, which may begin and end amid any of them. The files are mapped,
not read: what is in memory at a time is one rank's part.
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
    """Raises ExportError where files are missing or damaged, or have no weights and moments that could be taken over."""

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
        """Named as in a shard. All are in fp32, except buffers of whole numbers."""
        found = {}
        for number, group in enumerate(self.layout):
            size = sum(place.size for place in places([group], self.world_size))
            for kind in PARTITIONED:
                part = self._saved(rank, kind, number) if self._is_stage_3 else self._cut(rank, kind, number)
                if len(part) != size:
                    raise ExportError(
                        f"{self._folder} has {len(part)} of rank {rank}'s {size} {kind} of group {number}; what was offloaded to"
                        " NVMe is not in it"
                    )
                found[f"{kind}.{number}"] = part.detach().float()
        for name in self._model["buffer_names"]:
            buffer = self._model["module"][name]
            found[f"{BUFFER}{name}"] = buffer.float() if buffer.is_floating_point() else buffer
        return found

    def optimizer_step(self) -> float:
        return float(self._moments(0, 0).get("step", self.steps - self.skipped_steps))

    def loss_scaler(self) -> Any:
        """None where the optimizer was one for bf16 alone."""
        return self._optimizer(0).get("loss_scaler")

    @property
    def _is_stage_3(self) -> bool:
        return "fp32_flat_groups" in self._optimizer(0)

    def _saved(self, rank: int, kind: str, number: int) -> torch.Tensor:
        """What the rank's file has of a group."""
        if kind == "parameters":
            groups = "fp32_flat_groups" if self._is_stage_3 else "single_partition_of_fp32_groups"
            found: torch.Tensor = self._optimizer(rank)[groups][number]
        else:
            found = self._moments(rank, number)[kind]
        return found

    def _cut(self, rank: int, kind: str, number: int) -> torch.Tensor:
        """The rank's part of each parameter, out of the stretches of all ranks. Only those at the end may be shorter."""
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
        """Of a group."""
        saved = self._optimizer(rank)
        states = saved.get("optimizer_state_dict") or saved["base_optimizer_state"]
        try:  # `elastic_checkpoint` makes it a list
            found: dict[str, Any] = (states["state"] if isinstance(states, dict) else states)[number]
        except LookupError:
            found = {}
        if not found.keys() >= {*PARTITIONED[1:]}:
            raise ExportError(
                f"{self._folder} has {', '.join(found) or 'nothing'} of its optimizer; only an Adam that has made a step can be"
                " taken over"
            )
        return found

    def _optimizer(self, rank: int) -> dict[str, Any]:
        name = f"zero_pp_rank_{rank}_mp_rank_00_optim_states.pt"
        found: dict[str, Any] = self._load(name, f"bf16_{name}")["optimizer_state_dict"]
        return found

    def _load_one(self, *names: str) -> dict[str, Any]:
        """Of these files the one that is there."""
        there = [self._folder / name for name in names if (self._folder / name).exists()]
        if not there:
            raise ExportError(
                f"{self._folder} has no {' or '.join(names)}; this is no whole ZeRO checkpoint of DeepSpeed"
            )
        if len(there) > 1:
            raise ExportError(
                f"{there[0]} and {there[1].name} are of two runs; take away those of the one that is not meant"
            )
        try:
            loaded: dict[str, Any] = torch.load(there[0], map_location="cpu", weights_only=False, mmap=True)
        except (OSError, RuntimeError, EOFError, ImportError, AttributeError, pickle.UnpicklingError) as error:
            raise ExportError(f"{there[0]} can not be read: {error}") from error
        return loaded
