"""Observes which model a stage trains on which data, so that the job resumes only the training that it has saved.

Rank 0 reads the facts, because each rank may hold another part of the model or the data. The other ranks get them at a
meeting, which all leave with the same result. A fact that cannot be read, or may be new after each start, is unknown.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.checkpoint_directory import TrainingFacts, mask_timestamps
from ciuic.ipc.rank_env import ATTEMPT

from .patching import find_distributed, guarded
from .requested_saves.meetings import Meetings, Tally

MEETING_TIMEOUT_SECONDS = 300.0
"""A rank that prepares its data for longer leaves the facts unknown."""
MAX_NAME_CHARACTERS = 1024
_TEMPORARY_DIRECTORY = re.compile(r"(^|/)tmp[a-z0-9_]{8}(/|$)")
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
        facts = TrainingFacts(_read_name(model) or "", _read_shapes(model) or "", guarded(read_data_digest)() or "")
        votes["facts"] = json.dumps(dataclasses.astuple(facts))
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
    """Return the name or path from which a model was loaded, or an empty string if it may be new after each start."""
    name = os.fspath(source) if isinstance(source, (str, os.PathLike)) else ""
    is_dated = os.path.exists(name) and mask_timestamps(name) != name  # noqa: PTH110 - it accepts any text
    return "" if is_dated or _TEMPORARY_DIRECTORY.search(name) or len(name) > MAX_NAME_CHARACTERS else name


@guarded
def _read_name(model: Any) -> str:
    """Return the name of the outermost pretrained model. An adapter or a class of the script may wrap it."""
    sources = (vars(module).get("name_or_path") for module in model.modules())
    return to_model_name(next(filter(None, sources), ""))


@guarded
def _read_shapes(model: Any) -> str:
    """Return a digest of the parameters' shapes. A tied parameter counts each time, because a load may untie it."""
    parameters = [parameter for _, parameter in model.named_parameters(remove_duplicate=False)]
    if any(getattr(parameter, "_fsdp_flattened", False) for parameter in parameters):
        return ""  # FSDP 1 has replaced the shapes, perhaps in an earlier stage that a restart skips.
    shapes = sorted(map(read_shape, parameters))
    return hashlib.sha256(repr(shapes).encode()).hexdigest()[:16] if shapes else ""


def read_shape(tensor: Any) -> tuple[int, ...]:
    """Return the whole shape of a tensor that ZeRO-3 may have partitioned. A lazy module's tensor has none yet."""
    if hasattr(tensor, "materialize"):
        return ()
    return tuple(tensor.ds_shape if hasattr(tensor, "ds_shape") else tensor.shape)
