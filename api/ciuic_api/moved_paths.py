"""Translates the absolute paths in a record after the directories that contain them were moved or copied."""

from collections.abc import Mapping
from typing import Any


def move_path(path: str, moves: Mapping[str, str]) -> str:
    """Return the new place of a path. `moves` maps old directories to new ones, and the innermost one applies."""
    for old in sorted(moves, key=len, reverse=True):
        if path == old:
            return moves[old]
        if old and path.startswith(f"{old}/"):
            return moves[old].rstrip("/") + path.removeprefix(old)
    return path


def move_paths(document: Any, moves: Mapping[str, str]) -> Any:
    """Return a copy of a JSON document in which `move_path` was applied to each key and string."""
    if isinstance(document, dict):
        return {move_path(key, moves): move_paths(value, moves) for key, value in document.items()}
    if isinstance(document, list):
        return [move_paths(value, moves) for value in document]
    return move_path(document, moves) if isinstance(document, str) else document
