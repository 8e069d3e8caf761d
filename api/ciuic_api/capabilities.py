"""Describes what a job can do, so that decisions do not depend on what kind of job it is.

A capability is a guarantee that follows from the spec alone. Without it, the job may still do the thing, but only its
reports can show that: many custom scripts report steps, although none is certain to. Code that lacks a guarantee must
therefore use what was observed, and must not conclude anything from silence.

Test for `spec.training` or `spec.command` only to read their fields, for example to build the command. For any other
decision, use a capability, or add one here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    has_managed_loop: bool
    """The training loop is ours: it announces every step and phase, starts from the selected checkpoint, and stops all
    ranks together after a final save. No limit depends on this. See `planner/checkpoints/saved_progress.py`."""
    has_store: bool
    """Checkpoints are uploaded to a store that outlives the pods."""
    has_checkpoint_directory: bool
    """Checkpoints are files that the job writes on its own schedule, as opposed to snapshots in the memory tier."""


def read_capabilities(spec: Mapping[str, Any]) -> Capabilities:
    """Return the capabilities of a spec in JSON form, which does not have to be valid."""
    has_command = "command" in spec
    checkpoint = spec.get("checkpoint")
    return Capabilities(
        has_managed_loop=not has_command,
        has_store="path" in (checkpoint or {}),
        has_checkpoint_directory=checkpoint is not None and has_command,
    )
