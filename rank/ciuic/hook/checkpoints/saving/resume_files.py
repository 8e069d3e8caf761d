"""Remembers which of a plain loop's files it could resume from, by what it has saved into them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from ciuic.ipc.checkpoint_directory import Save

MAX_DEPTH = 2


class ResumeFiles:
    """The newest file of this process that holds the model, and the newest that holds the optimizer too."""

    def __init__(self) -> None:
        self._model = self._full = ""
        self._open: dict[str, bool] = {}
        """For each open save with the model, whether it also has the optimizer."""

    def begin_save(self, path: str, content: object, is_model: Callable[[object], bool]) -> None:
        """Note what a save is about to write. `content` is None if that is unknown or no training state."""
        self._open.pop(path, None)
        # The state of Adam has the shapes of the weights, so it would pass for the model.
        if content is not None and is_model(_drop_optimizers(content)):
            self._open[path] = has_optimizer(content)

    def finish_save(self, path: str) -> None:
        self._forget(path)
        if path in self._open:
            self._model = path
            self._full = path if self._open.pop(path) else self._full

    def rename(self, source: str, target: str) -> None:
        """Follow the rename of a file, or of a directory around it."""

        def move(path: str) -> str:
            return target + path.removeprefix(source) if f"{path}/".startswith(f"{source}/") else path

        self._forget(target)
        self._model = move(self._model)
        self._full = move(self._full)

    def _forget(self, overwritten: str) -> None:
        self._full = "" if self._full == overwritten else self._full
        self._model = self._full if self._model == overwritten else self._model

    def describe(self, save: Save) -> Save:
        """Return a save with these two files."""
        models = (self._model,) if self._model else ()
        return replace(save, model_files=models, full_files=(self._full,) if self._full else ())


def has_optimizer(content: object, depth: int = 0) -> bool:
    """Return whether an object is the `state_dict` of an optimizer, or has one near its top."""
    if _is_optimizer(content):
        return True
    items = list(content.values()) if isinstance(content, Mapping) else content
    if depth == MAX_DEPTH or not isinstance(items, (list, tuple)):
        return False
    return any(has_optimizer(item, depth + 1) for item in items)


def _is_optimizer(content: object) -> bool:
    return isinstance(content, Mapping) and "param_groups" in content


def _drop_optimizers(content: object, depth: int = 0) -> object:
    if _is_optimizer(content):
        return None
    if isinstance(content, Mapping) and depth < MAX_DEPTH:
        return {key: _drop_optimizers(item, depth + 1) for key, item in content.items()}
    if isinstance(content, (list, tuple)) and depth < MAX_DEPTH:
        return [_drop_optimizers(item, depth + 1) for item in content]
    return content
