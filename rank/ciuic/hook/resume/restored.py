"""Tells which files belong to the checkpoint that the agent has restored, and fetches those that it has left out."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import get_attempt_dir
from ciuic.protocol.variables import RESUME_ENV

from ..observations.paths import PathLike, resolve
from ..observations.record import Record
from ..patching import passing_errors

FETCH_TIMEOUT_SECONDS = 6 * 3600.0


class RestoredCheckpoint:
    """The files that earlier attempts have saved, as the briefing describes them."""

    def __init__(self, record: Record) -> None:
        self._record = record

    @property
    def path(self) -> str:
        """The restored file or directory. It is empty if nothing was restored, or if no save was declared."""
        return self._record.briefing.automatic_directory or os.environ.get(RESUME_ENV, "")

    @property
    def remote_files(self) -> set[str]:
        """The resolved paths of the restored files that are downloaded only on request."""
        return set(self._record.briefing.remote_files)

    def contains(self, path: PathLike) -> bool:
        """Return whether a path is the restored checkpoint or a part of it."""
        restored = self.path
        briefing = self._record.briefing
        if not restored:  # No save was declared.
            return briefing.saved_steps.get(resolve(path)) == briefing.step
        return Path(path).resolve().is_relative_to(Path(restored).resolve())

    def is_in_automatic_save(self, path: str) -> bool:
        """Return whether a path belongs to the automatic save that this attempt has restored."""
        directory = self._record.briefing.automatic_directory
        return directory is not None and Path(resolve(path)).is_relative_to(directory)

    def is_earlier_save(self, path: PathLike) -> bool:
        """Return whether an earlier attempt of this run has saved a checkpoint at a path."""
        return resolve(path) in self._record.briefing.earlier_saves

    @passing_errors()
    def fetch_ranges(self, ranges: Mapping[str, Sequence[tuple[int, int]]]) -> dict[str, str]:
        """Fetch byte ranges, given as offset and length by absolute path, of files that are only in the store.

        Returns the path of a local file with these ranges at the same offsets, for each file that was not downloaded.
        Raises ConnectionError if the agent cannot fetch them.
        """
        remote = self.remote_files
        wanted = {path: list(spans) for path, spans in ranges.items() if resolve(path) in remote}
        if not wanted:
            return {}
        resolved = {resolve(path): spans for path, spans in wanted.items()}
        reply = processes.ask(get_attempt_dir(), FETCH_TIMEOUT_SECONDS, ranges=resolved)
        if reply is None:
            raise ConnectionError(f"the agent did not download {', '.join(wanted)}; see the log of the pod")
        if reply.error:
            raise ConnectionError(f"{reply.error}; the agent cannot download {', '.join(wanted)}")
        return {path: reply.files[resolve(path)] for path in wanted}
