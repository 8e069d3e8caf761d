"""The environment variables that tell a script about its checkpoints."""

from __future__ import annotations

from collections.abc import Iterable

DIRECTORY_ENV = "CIUIC_CHECKPOINT_DIR"
"""Holds `checkpoint.directory`, or an empty string if the directory is discovered."""
RESUME_ENV = "CIUIC_RESUME_FROM"
"""Holds the path of the restored save if it was declared, or an empty string. It is unset unless the job uses a
directory."""
RESUME_STEP_ENV = "CIUIC_RESUME_STEP"
"""Holds the step of that checkpoint as the script counts it, or an empty string if there is none or it is unknown."""


def build_resume_variables(path: str, step: int | None) -> dict[str, str]:
    return {RESUME_ENV: path, RESUME_STEP_ENV: str(step) if path and step is not None else ""}


def needs_declared_save(words: Iterable[str]) -> bool:
    """Return whether arguments refer to the variables that only a declared save sets."""
    return any(RESUME_ENV in word or RESUME_STEP_ENV in word for word in words)
