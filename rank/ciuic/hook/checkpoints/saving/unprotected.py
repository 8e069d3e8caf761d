"""Reports the models that a script saves outside all protected directories, where they are lost with the pod.

These are the saves that `loops.py` has not reported, such as an export under a framework. The report has the file's
inode, so that the agent can follow a rename. Without a store, the agent warns unless the script moves the file to a
protected place.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ciuic.ipc.checkpoint_directory import UnprotectedSave

from ...observations.directories import Directories
from ...observations.paths import resolve
from ...observations.record import Record
from ...patching import guarded, log
from ...resume.verification import Verification
from .nesting import Nesting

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
        self._has_logged = False

    def is_unprotected(self, path: str) -> bool:
        """Return whether a resolved path is lost with the pod.

        The parts of another save, such as an automatic one, do not count.
        """
        if self._nesting.is_within_save:
            return False
        return not self._directories.is_watched(path) and not self._directories.is_in_protected_directory(path)

    def begin_save(self, path: str, *, names_directory: bool, content: object) -> None:
        """Remember a save to a resolved path, if it is unprotected and writes a checkpoint or a model."""
        if self.is_unprotected(path) and (names_directory or self._verification.state.is_model(content)):
            self._open.add(path)

    def log_unshared_save(self, path: str, content: object) -> None:
        """Say once that the other pods will lack a save. Without `checkpoint`, the agent takes no reports."""
        has_other_pods = os.environ.get("WORLD_SIZE") != os.environ.get("LOCAL_WORLD_SIZE")
        if self._has_logged or not has_other_pods or not isinstance(content, Mapping):
            return
        with suppress(OSError):
            # /tmp is an emptyDir in a pod whose root file system is read-only.
            if Path(path).parent.stat().st_dev in (Path("/").stat().st_dev, Path("/tmp").stat().st_dev):
                self._has_logged = True
                log(
                    f"{path} is on this pod's own disk, and the job has no checkpoint path. If the script resumes from"
                    " it, the ranks may restart at different steps. Set the label ciuic.io/checkpoint-path, or save on"
                    " a volume that all pods mount."
                )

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
