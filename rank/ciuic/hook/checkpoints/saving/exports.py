"""Finds the files of an export, such as `save_pretrained`, by listing its directory before and after it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ...observations.directories import Directories
from ...observations.paths import resolve
from ...observations.record import Record
from ...patching import get_argument, guarded, wrap
from .unprotected import UnprotectedSaves

WEIGHTS_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth")


class Exports:
    """Reports the files that a framework writes under names that the adapter does not know."""

    def __init__(self, record: Record, directories: Directories, unprotected_saves: UnprotectedSaves) -> None:
        self._record = record
        self._directories = directories
        self._unprotected_saves = unprotected_saves

    @contextmanager
    def writing(self, directory: object) -> Iterator[None]:
        """Report the files that a block changes in a directory, and its weights if they are lost with the pod."""
        before = self._list_times(directory) or {}
        yield
        after = self._list_times(directory) or {}
        changed = [path for path, modified_ns in after.items() if before.get(path) != modified_ns]
        self._directories.report_written(*changed)
        if weights := [path for path in changed if path.endswith(WEIGHTS_SUFFIXES)]:
            self._unprotected_saves.report(min(weights))

    def observe(self, owner: object, method: str, position: int, argument: str) -> None:
        """Wrap a method with `writing`. The argument with this name, or position after `self`, is the directory."""

        def export(original: Callable[..., Any], instance: object, /, *args: Any, **kwargs: Any) -> Any:
            with self.writing(get_argument(args, kwargs, position, argument)):
                return original(instance, *args, **kwargs)

        wrap(owner, method, export)

    @guarded
    def _list_times(self, directory: object) -> dict[str, int]:
        """Return the time of the last change in nanoseconds for each file of a directory."""
        if not self._record.is_enabled or not isinstance(directory, (str, os.PathLike)):
            return {}
        with suppress(OSError):
            resolved = resolve(directory)
            if self._directories.is_watched(resolved) or self._unprotected_saves.is_unprotected(resolved):
                entries = os.scandir(str(Path(directory)))
                return {entry.path: entry.stat().st_mtime_ns for entry in entries if entry.is_file()}
        return {}
