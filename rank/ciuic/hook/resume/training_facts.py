"""Observes which model a stage trains on which data, so that the job resumes only the training that it has saved.

Rank 0 reads the facts, because each rank may hold another part of the model or the data. The other ranks get them at a
meeting, which all leave with the same result. A fact that cannot be read is unknown.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.checkpoint_directory import TrainingFacts
from ciuic.ipc.rank_env import ATTEMPT

from ..meetings import Meetings, Tally
from ..patching import find_distributed, guarded
from .state_digest import read_shape

MEETING_TIMEOUT_SECONDS = 300.0
"""A rank that prepares its data for longer leaves the facts unknown."""
MAX_NAME_CHARACTERS = 1024
SAMPLES_PER_TENSOR = 64
_MARKS_OF_PARTS = ("ds_shape", "_fsdp_flattened", "_local_tensor", "materialize")
"""ZeRO-3, FSDP, DTensor and lazy modules give these attributes to a parameter whose values are not all here."""
_meeting_numbers = itertools.count()


class Agreement(NamedTuple):
    """What all ranks of a stage know before it begins."""

    facts: TrainingFacts = TrainingFacts()
    lacks_state: bool = False
    """Whether any rank has training state that no checkpoint contains."""


def agree_on_training(
    model: Any, read_data_digest: Callable[[], str], world_size: int, *, lacks_state: bool = False
) -> Agreement:
    """Return the facts of rank 0. Every rank of a framework's `world_size` must call this before each stage."""
    distributed = find_distributed()
    process_count = distributed.get_world_size() if distributed else int(os.environ.get("WORLD_SIZE") or 1)
    if ATTEMPT_DIR not in os.environ or world_size != process_count or (world_size > 1 and not distributed):
        # The processes train apart, or cannot reach each other.
        return Agreement(lacks_state=lacks_state and world_size == 1)

    votes = {"lacks_state": "yes"} if lacks_state else {}
    if not distributed or distributed.get_rank() == 0:
        votes["facts"] = json.dumps(dataclasses.astuple(_read_facts(model, read_data_digest)))
    outcome = _meet(votes, distributed if world_size > 1 else None)
    return Agreement(TrainingFacts(*json.loads(outcome[0])), outcome[1]) if outcome else Agreement()


@guarded
def _meet(votes: dict[str, str], distributed: Any) -> Any:
    def decide(tally: Tally) -> tuple[str | None, bool]:
        return tally("facts"), tally("lacks_state") is not None

    store = distributed.distributed_c10d._get_default_store() if distributed else None
    prefix = f"ciuic/facts/{os.environ.get(ATTEMPT)}/{next(_meeting_numbers)}"
    meetings = Meetings(store, distributed.get_world_size() if distributed else 1, prefix)
    return meetings.meet(0, votes, decide, MEETING_TIMEOUT_SECONDS)


def to_model_name(source: object) -> str:
    """Return the name or path from which a model was loaded, or an empty string if it has none."""
    name = os.fspath(source) if isinstance(source, (str, os.PathLike)) else ""
    return name if len(name) <= MAX_NAME_CHARACTERS else ""


def _read_facts(model: Any, read_data_digest: Callable[[], str]) -> TrainingFacts:
    pretrained = _find_pretrained(model)
    return TrainingFacts(
        model_name=to_model_name(pretrained.name_or_path) if pretrained is not None else "",
        model_shapes=_read_shapes(model) or "",
        data_digest=guarded(read_data_digest)() or "",
        model_samples=(pretrained is not None and _read_samples(pretrained)) or "",
    )


@guarded
def _find_pretrained(model: Any) -> Any:
    """Return the outermost pretrained model, or None. An adapter or a class of the script may wrap it."""
    return next((module for module in model.modules() if vars(module).get("name_or_path")), None)


@guarded
def _read_samples(model: Any) -> str:
    """Return a digest of some values of each loaded tensor, or an empty string if this rank lacks any of them."""
    torch: Any = sys.modules["torch"]
    parameters = list(model.parameters())
    if any(item.is_meta or any(hasattr(item, mark) for mark in _MARKS_OF_PARTS) for item in parameters):
        return ""
    # transformers marks what it has loaded, as opposed to a new head or an adapter, which are random.
    loaded = [item for item in parameters if getattr(item, "_is_hf_initialized", False)] or parameters
    samples = []
    for parameter in loaded:
        values = parameter.data.as_subclass(torch.Tensor).reshape(-1)
        half = (len(values) + 1) // 2  # The rows of added tokens are random too, and come last.
        samples.append(values[: half : max(1, half // SAMPLES_PER_TENSOR)].float().tolist())
    return hashlib.sha256(repr(samples).encode()).hexdigest()[:16] if samples else ""


@guarded
def _read_shapes(model: Any) -> str:
    """Return a digest of the parameters' shapes. A tied parameter counts each time, because a load may untie it."""
    parameters = [parameter for _, parameter in model.named_parameters(remove_duplicate=False)]
    if any(getattr(parameter, "_fsdp_flattened", False) for parameter in parameters):
        return ""  # FSDP 1 has replaced the shapes, perhaps in an earlier stage that a restart skips.
    shapes = sorted(map(read_shape, parameters))
    return hashlib.sha256(repr(shapes).encode()).hexdigest()[:16] if shapes else ""
