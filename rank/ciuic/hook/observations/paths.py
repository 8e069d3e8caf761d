"""Brings paths into the form in which the hook and the agent compare them: absolute, and without links."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Union

PathLike = Union[str, "os.PathLike[str]"]


def resolve(path: PathLike) -> str:
    return str(Path(path).resolve())


def resolve_parent(path: PathLike) -> str:
    """Resolve only the directory of a path, which may itself be a link."""
    absolute = Path(path).absolute()
    return str(absolute.parent.resolve() / absolute.name)


def is_below(path: str, directories: Sequence[str]) -> bool:
    """Return whether a resolved path is one of the directories, or is inside one."""
    return any(map(Path(path).is_relative_to, directories))
