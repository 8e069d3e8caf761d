"""Remembers which of a plain loop's files it could resume from, by what it has saved into them.

An average of the weights has the names and shapes of the model, so files without the optimizer are told apart by their
values. These are compared with the trained weights at the save, and again before the next update, because a script may
put the average into its model just for the save.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from ciuic.ipc.checkpoint_directory import Save
from ciuic.protocol.variables import RESUME_ENV

from ...resume.state_digest import StateTracker
from .weight_samples import Sample, SavedWeights, hash_sample, sample_weights

MAX_DEPTH = 2
MAX_FILES = 16


@dataclass(eq=False)
class _File:
    path: str
    step: int
    weights: SavedWeights | None = None
    """None for a file with the optimizer, whose values do not matter."""
    is_background: bool = False
    """Whether the training went on meanwhile, so that other values prove nothing."""
    matches: list[dict[int, bool]] = field(default_factory=list)
    """For each comparison, whether the file has the values of each sampled weight."""
    matched_values: set[int] = field(default_factory=set)
    """The hashes of the samples that it had at the last comparison."""
    is_other: bool = False
    """Whether it had the shapes of an optimizer's weights at its save, but not the values of any optimizer's."""

    def compare(self, trained: Sequence[Mapping[int, Sample]]) -> None:
        """Look for the samples of each optimizer's weights in the file."""
        weights = self.weights
        if weights is None:
            return
        samples = {key: sample for own in trained for key, sample in own.items()}
        matches = {key: weights.has(sample) for key, sample in samples.items()}
        if not self.matches and not self.is_background:
            has_shapes = any(own and all(sample.shape in weights.shapes for sample in own.values()) for own in trained)
            # A weight that has not changed for a long time equals its average.
            has_values = any(own and sum(matches[key] for key in own) >= len(own) / 2 for own in trained)
            self.is_other = has_shapes and not has_values
        self.matches.append(matches)
        self.matched_values = {hash_sample(item, item.values.dtype) for key, item in samples.items() if matches[key]}

    def outranks(self, other: _File) -> bool:
        """Return whether this file has all trained weights that another has, and more. The later comparison decides."""
        for own, others in reversed(list(zip(self.matches, other.matches))):
            if differences := [not is_match for key, is_match in others.items() if is_match != own.get(key, False)]:
                return all(differences)
        return False

    def equals(self, other: _File) -> bool:
        """Return whether two files of one step have the same weights."""
        if self.weights is None or other.weights is None:
            return False
        if self.matched_values and self.matched_values == other.matched_values:
            return True
        return self.weights.is_copy_of(other.weights) or other.weights.is_copy_of(self.weights)


def _choose(earlier: Sequence[_File], files: Sequence[_File]) -> list[_File]:
    """Return the file with the model, or all that may be it. `earlier` is the result before the step of `files`."""
    best = [file for file in files if not any(other.outranks(file) for other in files)]
    best = [file for file in best if not file.is_other] or best
    if not best:
        return list(earlier)
    has_model = len(earlier) == 1 and not earlier[0].is_other and os.path.lexists(earlier[0].path)
    if has_model and all(file.is_other or (earlier[0].outranks(file) and not file.is_background) for file in best):
        return list(earlier)  # This step has saved only averages.
    if len(earlier) > 1 and len(files) == 1 and not best[0].matched_values:  # Being alone does not make it the model.
        return [*(file for file in earlier if file.path != best[0].path), *best][-MAX_FILES:]
    return best[-1:] if all(map(best[-1].equals, best[:-1])) else best


class ResumeFiles:
    """The newest file of this process that holds the model, and the newest that holds the optimizer too."""

    def __init__(self) -> None:
        self._full = ""
        self._open: dict[str, _File] = {}
        self._files: list[_File] = []
        """The files with weights of the last step that had any."""
        self._earlier: list[_File] = []
        self._has_replaced_restored = False
        self.awaits_update = False
        """Whether a file has yet to be compared with the weights that the next update trains."""

    def begin_save(self, path: str, content: object, state: StateTracker, step: int, *, is_background: bool) -> None:
        """Note what a save is about to write. `content` is None if that is unknown or no training state."""
        self._open.pop(path, None)
        # The state of Adam has the shapes of the weights, so it would pass for the model.
        if content is None or not state.is_model(_drop_optimizers(content)):
            return
        file = self._open[path] = _File(path, step, is_background=is_background)
        if not has_optimizer(content):
            file.weights = SavedWeights(content)
            file.compare(list(map(sample_weights, state.list_trained_weights())))
            self.awaits_update = True

    def finish_save(self, path: str) -> None:
        file = self._open.pop(path, None)
        if file is not None and self._files and self._files[-1].step != file.step:
            self._earlier = _choose(self._earlier, self._files)
            self._files = []
        self._forget(path)
        if file is None:
            return
        if file.weights is None:
            self._full = path
            self._files = []
            self._earlier = [file]
        else:
            self._files = [*self._files, file][-MAX_FILES:]

    def begin_update(self, state: StateTracker) -> None:
        """Compare the files that were saved since the last update with the weights that are about to be trained."""
        self.awaits_update = False
        trained = list(map(sample_weights, state.list_trained_weights()))
        for file in (*self._files, *self._open.values()):
            if len(file.matches) == 1:
                file.compare(trained)

    def rename(self, source: str, target: str) -> None:
        """Follow the rename of a file, or of a directory around it."""

        def move(path: str) -> str:
            return target + path.removeprefix(source) if f"{path}/".startswith(f"{source}/") else path

        self._forget(target)
        self._full = move(self._full)
        for file in (*self._earlier, *self._files):
            file.path = move(file.path)

    def _forget(self, overwritten: str) -> None:
        self._full = "" if self._full == overwritten else self._full
        self._files = [file for file in self._files if file.path != overwritten]
        if len(self._earlier) == 1:  # Overwriting one of several candidates does not make another one the model.
            self._earlier = [file for file in self._earlier if file.path != overwritten]
        self._has_replaced_restored |= overwritten == os.environ.get(RESUME_ENV)

    def describe(self, save: Save) -> Save:
        """Return a save with these files."""
        chosen = _choose(self._earlier, self._files)
        paths = tuple(file.path for file in chosen)
        save = replace(save, model_files=(), unclear_files=(), full_files=(self._full,) if self._full else ())
        has_restored = not self._has_replaced_restored and os.path.lexists(os.environ.get(RESUME_ENV, ""))
        if all(file.is_other for file in chosen):  # The agent keeps the file from which this process has resumed.
            return save if has_restored else replace(save, unclear_files=paths)
        return replace(save, model_files=paths) if len(paths) == 1 else replace(save, unclear_files=paths)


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
