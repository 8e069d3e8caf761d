"""Reports the models that a script saves outside all protected directories, where they are lost with the pod.

This is usually a plain loop's own `torch.save`, around which no directory is discovered. The report has the file's
inode, so that the agent can follow a rename. The agent warns unless the script moves the file to a protected place.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from ciuic.ipc.checkpoint_directory import UnprotectedSave

from ..patching import guarded
from .directories import Directories
from .nesting import Nesting
from .paths import is_below, resolve
from .record import Record
from .verification import Verification

MAX_UNPROTECTED_SAVES = 16


class UnprotectedSaves:
    """The saves of this process that are lost with the pod."""

    def __init__(self, record: Record, directories: Directories, nesting: Nesting, verification: Verification) -> None:
        self._record = record
        self._directories = directories
        self._nesting = nesting
        self._verification = verification
        self.reset()

    def reset(self) -> None:
        self._open: set[str] = set()
        """The open saves of a model outside all protected directories."""

    def is_unprotected(self, path: str) -> bool:
        """Return whether a resolved path is lost with the pod.

        The parts of another save, such as an automatic one, do not count.
        """
        return not self._nesting.is_within_save and not is_below(path, self._directories.list_protected())

    def begin_save(self, path: str, *, names_directory: bool, content: object) -> None:
        """Remember a save to a resolved path, if it is unprotected and writes a checkpoint or a model."""
        if self.is_unprotected(path) and (names_directory or self._verification.state.is_model(content)):
            self._open.add(path)

    def finish_save(self, path: str) -> None:
        """Report a save that `begin_save` has remembered."""
        if path in self._open:
            self._open.discard(path)
            self.report(path)

    @guarded
    def report(self, path: str) -> None:
        """Report a finished save, if it is unprotected."""
        path = resolve(path)
        if not self.is_unprotected(path):
            return
        with suppress(OSError), self._record.lock:  # Another pod may have written it.
            stat = Path(path).stat()
            save = UnprotectedSave(path, stat.st_ino, stat.st_mtime_ns, tuple(self._directories.list_protected()))
            others = [other for other in self._record.observations.unprotected_saves if other.path != path]
            self._record.update(unprotected_saves=(*others, save)[-MAX_UNPROTECTED_SAVES:])
