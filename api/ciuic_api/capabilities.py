"""Describes what a job can do, so that decisions do not depend on what kind of job it is.

A capability is a guarantee that follows from the spec alone. Without it, the job may still do the thing, but only its
reports can show that: many custom scripts report steps, although none is certain to. Code that lacks a guarantee must
therefore use what was observed, and must not conclude anything from silence.

Test for `spec.training` or `spec.command` only to read their fields, for example to build the command. For any other
decision, use a capability, or add one here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    has_steps: bool
    """Every rank reports absolute step numbers, so a step number that does not rise proves a lack of progress."""
    has_phases: bool
    """Ranks announce every phase, such as loading data or saving, so no other work can hide inside a step."""
    resumes_exactly: bool
    """An attempt starts from the checkpoint that the operator selected, or from step 0 if there is none."""
    stops_together: bool
    """Ranks pass a stop request on to each other, exit after the same step, and show by their exit code why they did."""
    saves_on_request: bool
    """A request to stop makes the ranks save a final checkpoint first."""
    has_store: bool
    """Checkpoints are uploaded to a store that outlives the pods."""
    has_checkpoint_directory: bool
    """Checkpoints are files that the job writes on its own schedule, as opposed to snapshots in the memory tier."""


@cache
def derive_capabilities(*, is_built_in: bool, has_store: bool, has_checkpoint_directory: bool) -> Capabilities:
    """Return the capabilities of the built-in trainer or of a custom script, with the given checkpoint settings."""
    return Capabilities(
        has_steps=is_built_in,
        has_phases=is_built_in,
        resumes_exactly=is_built_in,
        stops_together=is_built_in,
        saves_on_request=is_built_in,
        has_store=has_store,
        has_checkpoint_directory=has_checkpoint_directory,
    )


def read_capabilities(spec: Mapping[str, Any]) -> Capabilities:
    """Return the capabilities of a spec in JSON form, which does not have to be valid."""
    is_built_in = "command" not in spec
    checkpoint = spec.get("checkpoint")
    return derive_capabilities(
        is_built_in=is_built_in,
        has_store="path" in (checkpoint or {}),
        has_checkpoint_directory=checkpoint is not None and not is_built_in,
    )
