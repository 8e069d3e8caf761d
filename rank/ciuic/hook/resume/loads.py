"""Reports what this process has loaded, and the error of a load from which the job can fall back.

The error of a checkpoint that the hook has injected is reported at once. A script may catch the error of its own load,
so that one is only marked, and is reported if it ends the process.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from ciuic.ipc.checkpoint_directory import LoadError, find_loaded_steps

from .. import errors, exits
from ..observations.directories import Directories
from ..observations.paths import PathLike, resolve
from ..observations.record import MAX_ENTRIES, Record
from ..observations.stages import Stages
from ..patching import guarded
from .decision import Resume
from .restored import RestoredCheckpoint

MAX_ERROR_CHARACTERS = 4096
_LOAD_MARK = "_ciuic_is_load_error"
"""The attribute that marks an exception of the script's own load.

A reference to the exception would keep its frames' tensors alive.
"""


class Loads:
    """The loads of this process, and their errors."""

    def __init__(
        self, record: Record, stages: Stages, directories: Directories, restored: RestoredCheckpoint, resume: Resume
    ) -> None:
        self._record = record
        self._stages = stages
        self._directories = directories
        self._restored = restored
        self._resume = resume
        self.reset()

    def reset(self) -> None:
        self._restored_reads = 0
        self._has_reported_error = False

    @property
    def has_loaded(self) -> bool:
        """Whether this process has loaded anything from the checkpoint directories after a restore."""
        return bool(self._record.observations.loaded)

    def list_steps(self) -> list[int]:
        """Return the steps of the checkpoints that this process has loaded.

        A plain loop chooses among the files of its directory, so it may load others than the restored one.
        """
        briefing = self._record.briefing
        loaded = self._record.observations.loaded
        if self._stages.is_running or (self._restored.path and any(map(self._restored.contains, loaded))):
            return [briefing.step]
        return find_loaded_steps(loaded, briefing.saved_steps)

    def report(self, path: PathLike) -> bool:
        """Report a successful load of one of the job's checkpoints, and return whether the record has changed."""
        loaded = self._record.observations.loaded
        if not (self._restored.path or self._record.briefing.step) or len(loaded) >= MAX_ENTRIES:
            return False
        path = resolve(path)
        is_saved = path in self._record.briefing.saved_steps or self._restored.contains(path)
        is_new = path not in loaded and (is_saved or self._directories.is_watched(path))
        if is_new:
            self._record.update(loaded=(*loaded, path))
        return is_new

    @contextmanager
    def loading(self, loaders: Sequence[str]) -> Iterator[None]:
        """Run a block that loads the stage's checkpoint, and report its error. See `checkpoints.loading`."""
        reads = self._restored_reads
        try:
            yield
        except BaseException as error:  # The errors of torch.distributed.checkpoint are not of the class `Exception`.
            if not loaders or errors.has_passed_through(error, loaders):
                if self._resume.is_loading and self._resume.injected:
                    self._report_error(error, self._resume.injected)
                elif self._resume.is_loading or self._restored_reads > reads:
                    self._mark_error(error)
            raise

    @contextmanager
    def reading(self, path: object = None) -> Iterator[None]:
        """Run a load that the script may have started itself.

        An error is reported only if it ends the process, and if this block or one within it names the restored
        checkpoint.
        """
        reads = self._restored_reads
        self._count_read(path)
        try:
            yield
        except BaseException as error:
            if self._restored_reads > reads:
                self._mark_error(error)
            raise

    @guarded
    def _count_read(self, path: object) -> None:
        if isinstance(path, (str, os.PathLike)) and self._restored.contains(path):
            self._restored_reads += 1

    @guarded
    def _mark_error(self, error: BaseException) -> None:
        """Mark an error for a report at exit, unless the process has trained or saved.

        After that, the file may be a newer one than was restored.
        """
        if not self._stages.has_stepped and self._record.observations.save is None:
            vars(error)[_LOAD_MARK] = True
            exits.fatal_error_callbacks.add(self._report_fatal_error)

    def _report_fatal_error(self, error: BaseException) -> None:
        """Report the error that ends the process, if it or one of its causes is marked."""
        is_of_load = any(_LOAD_MARK in vars(cause) for cause in errors.list_chain(error, with_handled=False))
        if is_of_load:
            self._report_error(error, None)

    @guarded
    def _report_error(self, error: BaseException, injected: str | None) -> None:
        """Report the first error of a load, and wait until the agent's report has it."""
        if isinstance(error, (KeyboardInterrupt, SystemExit)) or self._has_reported_error:
            return
        chain = errors.list_chain(error)
        is_external = any(errors.is_external(cause) and not self._is_missing_part(cause, injected) for cause in chain)
        message = errors.format_error(error)[:MAX_ERROR_CHARACTERS]
        self._record.update(load_error=LoadError(message, injected is not None, is_external))
        self._record.wait_for_report()
        self._has_reported_error = True

    def _is_missing_part(self, error: BaseException, injected: str | None) -> bool:
        """Return whether an error says that the injected checkpoint lacks a file that was never saved.

        Such an error counts against the checkpoint, because the script needs the file only for the injected resume.
        """
        if injected is None or not isinstance(error, FileNotFoundError):
            return False
        if not isinstance(error.filename, (str, os.PathLike)):
            return False
        path = Path(error.filename).resolve()
        checkpoint = Path(injected).resolve()
        return path.is_relative_to(checkpoint) and checkpoint.is_dir() and str(path) not in self._restored.remote_files
