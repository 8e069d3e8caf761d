"""Tells the agent where the job writes, and tells the hook which paths outlive the pod.

There are three sets of directories, and each contains the one before it:

- *Checkpoint* directories are the job's `checkpoint.directory`, those of the stages, and those discovered around saves.
- *Watched* directories add the mirrored working directory. The agent gets reports only about paths in them.
- *Protected* directories add the persistent volumes.

The files that `loops.py` reports are watched too. The agent chooses the output directory around them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from ciuic.ipc.checkpoint_directory import choose_directory, list_stage_directories
from ciuic.protocol.variables import DIRECTORY_ENV

from ..patching import guarded
from .paths import PathLike, is_below, resolve, resolve_parent
from .record import MAX_ENTRIES, STAGE_TIMEOUT_SECONDS, Record
from .stages import Stages

MAX_WRITTEN = 256
MAX_FILE_DIRECTORIES = 32


class Directories:
    """The directories that the job keeps, and the paths that this process has written in them."""

    def __init__(self, record: Record, stages: Stages) -> None:
        self._record = record
        self._stages = stages
        self.reset()

    def reset(self) -> None:
        self._discovered: tuple[str, ...] = ()
        self._files: dict[str, str] = {}
        """The directory of each reported file, the oldest first."""

    @property
    def has_unwatched_saves(self) -> bool:
        """Whether a plain loop on one machine saves without any directory that the agent watches."""
        is_on_machine = "/" in self._record.briefing.persistent_paths
        return is_on_machine and not self._stages.is_running and not self.list_watched()

    def is_watched(self, path: str) -> bool:
        """Return whether a resolved path is a reported file, or is in a checkpoint directory or the workspace."""
        return path in self._files or is_below(path, self.list_watched())

    def is_in_protected_directory(self, path: str) -> bool:
        return is_below(path, self.list_protected())

    def list_protected(self) -> list[str]:
        """Return the resolved directories whose files outlive the pod."""
        return [*self.list_watched(), *self.list_persistent()]

    def is_persistent(self, path: str) -> bool:
        return is_below(path, self.list_persistent())

    def list_persistent(self) -> list[str]:
        return list(map(resolve, self._record.briefing.persistent_paths))

    def discover(self, save: str) -> None:
        """Add a checkpoint directory around the resolved path of a save, unless the job or the stage has one."""
        if is_below(save, self._list_checkpoint_directories()):
            return
        directory = resolve(choose_directory(Path(save)))
        if os.environ.get(DIRECTORY_ENV) or self._stages.directory:
            return
        if not is_below(directory, self._list_checkpoint_directories()) and len(self._discovered) < MAX_ENTRIES:
            self._discovered += (directory,)
            self._record.update(directories=self._list_reported())
            self._record.wait_for_agent(STAGE_TIMEOUT_SECONDS)

    @property
    def has_reported_files(self) -> bool:
        return bool(self._files)

    def list_files_below(self, path: str) -> list[str]:
        return [file for file in list(self._files) if file == path or file.startswith(f"{path}/")]

    def report_files(self, *paths: str, released: Iterable[str] = ()) -> None:
        """Have the agent watch single files by their resolved paths, in place of the `released` ones.

        This must not wait for the agent, which answers no saver until the next step has completed an earlier file.
        """
        with self._record.lock:
            for path in released:
                self._files.pop(path, None)
            for path in paths:
                # On a volume, the agent looks for no output directory, and `step-20` must not become one to watch.
                directory = choose_directory(Path(path)) if self.is_persistent(path) else Path(path).parent
                self._files[path] = str(directory)
            self._files = dict(list(self._files.items())[-MAX_WRITTEN:])
            self._record.update(directories=self._list_reported(), written=self.list_written_with(paths))

    def _list_reported(self) -> tuple[str, ...]:
        """Return the directories to report to the agent, the main one last.

        The agent takes the last directory for the main one, which must not change with each temporary file.
        """
        parents = list(dict.fromkeys(self._files.values()))[-MAX_FILE_DIRECTORIES:]
        return (*(parent for parent in reversed(parents) if parent not in self._discovered), *self._discovered)

    @guarded
    def report_written(self, *paths: PathLike) -> None:
        """Report those of the paths that are in a watched directory as written by the job."""
        absolute = map(resolve_parent, paths)
        with self._record.lock:
            written = self.list_written_with(list(filter(self.is_watched, absolute)))
            if self._record.is_enabled and written != self._record.observations.written:
                self._record.update(written=written)

    def list_written_with(self, paths: Sequence[str]) -> tuple[str, ...]:
        """Return the written paths with these added, for the caller's update of the record."""
        return tuple(dict.fromkeys((*self._record.observations.written, *paths)))[-MAX_WRITTEN:]

    def _list_checkpoint_directories(self) -> list[str]:
        stage_directories = list_stage_directories(self._record.observations.stages)
        directories = (os.environ.get(DIRECTORY_ENV), *stage_directories, *self._discovered)
        return [resolve(directory) for directory in directories if directory]

    def list_watched(self) -> list[str]:
        workspace = self._record.briefing.workspace
        return self._list_checkpoint_directories() + ([resolve(workspace)] if workspace else [])
