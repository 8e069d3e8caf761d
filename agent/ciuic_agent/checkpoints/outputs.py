"""Decides which files of a command are uploaded as its outputs, and when.

Outputs are the files that a command leaves next to its checkpoints and, in a job with `spec.code`, those that it writes
below its working directory. They are listed once per attempt, after the checkpoint source has settled:

- If the ranks have succeeded, the job completes only after the upload.
- If the job has failed or the pod is terminating, the files in the working directory are about to be lost. They are
  uploaded for a limited time after the last checkpoint, smallest first.
- An attempt that is restarted in the same pod uploads nothing, because its files are still there.

Outputs share the thread that uploads checkpoints, and give way whenever a checkpoint needs it.
"""

import logging
import os
import stat
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path, PurePath
from typing import Protocol

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.checkpoints.source import CheckpointSource, Ending, SourceOutputs
from ciuic_store.backends.transfers import MAX_THREADS, TransferCanceledError, run_concurrently
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

BEST_EFFORT_SECONDS = 60.0
MAX_WORKSPACE_FILES = 10_000
"""At most this many files of the working directory are uploaded. Those in the deepest directories are left out."""
MAX_UNSAVED = 8
MAX_LOGGED_FILES = 20
CACHE_DIRECTORIES = ("__pycache__", ".cache", ".git", ".triton", ".venv", ".*_cache", "*.egg-info", f"{STATE_PREFIX}*")


class Workspace(Protocol):
    """A working directory that belongs to the pod."""

    root: Path

    def is_input(self, path: Path) -> bool:
        """Return whether a file was there before the command first ran, and is unchanged."""


@dataclass
class _Attempt:
    number: int
    slot: int
    ending: Ending | None = None
    deadline: float | None = None
    """The monotonic time at which the upload after a failure or a stop is given up. It is None until one is due."""
    pending: dict[str, Path] | None = None
    """The files that remain to be uploaded by object name, or None before the listing. It is replaced as a whole."""
    skipped: list[Path] = field(default_factory=list)
    uploaded: int = 0

    @property
    def is_busy(self) -> bool:
        is_due = self.ending is Ending.SUCCEEDED or (self.deadline is not None and time.monotonic() < self.deadline)
        return is_due and self.pending != {}


class OutputUploader:
    """Only `upload_next` blocks. It runs in the upload thread, and the other methods on the event loop."""

    def __init__(self, source: CheckpointSource, repository: CheckpointRepository) -> None:
        self._source = source
        self._repository = repository
        self.workspace: Workspace | None = None
        """The working directory, if the job has `spec.code`."""
        self._attempt: _Attempt | None = None
        """The last attempt whose ranks were started in this pod."""

    def handle_ranks_starting(self, attempt: int, slot: int) -> None:
        self._attempt = _Attempt(attempt, slot)

    def handle_ranks_exited(self, ending: Ending) -> None:
        if self._attempt is not None and self._attempt.ending is None:
            self._attempt.ending = ending

    def begin_attempt(self) -> None:
        """Give up the upload for the previous attempt. It has not succeeded in all pods, since there is a new one."""
        if self._attempt is not None:
            self._attempt = _Attempt(self._attempt.number, self._attempt.slot, Ending.KILLED)

    def handle_pod_ending(self) -> None:
        """Note that no ranks are running, and that none will run in this pod again. This is called repeatedly."""
        if self.workspace is not None and self._attempt is not None and self._attempt.deadline is None:
            self._attempt.deadline = time.monotonic() + BEST_EFFORT_SECONDS

    @property
    def is_busy(self) -> bool:
        """Whether the agent must not exit yet."""
        return self._attempt is not None and self._attempt.is_busy

    @property
    def delays_completion(self) -> bool:
        """Whether the ranks have succeeded and their outputs are not yet in the store."""
        return self._attempt is not None and self._attempt.ending is Ending.SUCCEEDED and self._attempt.is_busy

    @property
    def has_found_nothing(self) -> bool:
        """Whether the ranks have succeeded and have left no output."""
        attempt = self._attempt
        if attempt is None or attempt.ending is not Ending.SUCCEEDED:
            return False
        return attempt.pending == {} and not attempt.uploaded and not attempt.skipped

    def list_unsaved(self) -> tuple[str, ...]:
        """Return the first few outputs of a successful attempt that are not in the store."""
        attempt = self._attempt
        if attempt is None or attempt.ending is not Ending.SUCCEEDED:
            return ()
        waiting: Mapping[str, Path] | None = attempt.pending
        if waiting is None:
            waiting = self._source.get_outputs().files
        paths = [*attempt.skipped[:MAX_UNSAVED], *islice(waiting.values(), MAX_UNSAVED)]
        return tuple(map(str, paths[:MAX_UNSAVED]))

    def upload_next(self, has_checkpoint_work: Callable[[], bool]) -> bool:
        """List the outputs or upload a few of them, and return False if there was nothing to do. Raises StoreError."""
        attempt = self._attempt

        def is_needed() -> bool:
            return attempt is self._attempt and self.is_busy and not has_checkpoint_work()

        if attempt is None or not is_needed() or not self._source.is_settled():
            return False
        if attempt.pending is None:
            attempt.pending = self._list_outputs(attempt)
            return True
        batch = dict(islice(attempt.pending.items(), MAX_THREADS))
        try:
            run_concurrently(partial(self._upload, attempt, is_needed), batch.items())
        except TransferCanceledError:
            return True
        if len(batch) == len(attempt.pending) and attempt.uploaded > MAX_LOGGED_FILES:
            logger.info("uploaded %s more outputs", attempt.uploaded - MAX_LOGGED_FILES)
        attempt.pending = {name: path for name, path in attempt.pending.items() if name not in batch}
        return True

    def _upload(self, attempt: _Attempt, is_needed: Callable[[], bool], output: tuple[str, Path]) -> None:
        name, path = output
        try:
            name.encode()  # An object key must be valid UTF-8.
            with suppress(FileNotFoundError):
                uri = self._repository.put_file(self._repository.name_output(attempt.number, name), path, is_needed)
                attempt.uploaded += 1
                if attempt.uploaded <= MAX_LOGGED_FILES:
                    logger.info("uploaded %s to %s", path, uri)
        except (OSError, UnicodeEncodeError) as error:
            printable = _make_printable(path)
            logger.warning("cannot upload the output %s: %s", printable, error)
            attempt.skipped.append(printable)

    def _list_outputs(self, attempt: _Attempt) -> dict[str, Path]:
        """Return the files to upload by object name, in the order of their upload."""
        found = self._source.get_outputs()
        workspace = self.workspace
        outputs = {}
        elsewhere = found.files
        if workspace is not None:
            outputs = _list_workspace(workspace, found, attempt)
            elsewhere = {name: path for name, path in found.files.items() if not path.is_relative_to(workspace.root)}
        if attempt.ending is Ending.SUCCEEDED:
            for name, path in elsewhere.items():
                if name in outputs:  # A file of the working directory keeps the short name.
                    name = str(path).lstrip("/")
                outputs[name] = path
        prefix = f"pod-{attempt.slot}/" if attempt.slot else ""
        return {f"{prefix}{name}": path for name, path in outputs.items()}


def _list_workspace(workspace: Workspace, found: SourceOutputs, attempt: _Attempt) -> dict[str, Path]:
    """Return the outputs in the working directory, smallest first. Those beyond the limit are recorded as skipped."""
    inside = [path for path in found.files.values() if path.is_relative_to(workspace.root)]
    with watch_volume(workspace.root):
        # The source knows which files in its directories belong to checkpoints.
        paths = [*inside, *walk_outputs(workspace.root, lambda path: path in found.directories)]
        sizes = {path: size for path in paths if (size := _measure_output(workspace, path)) is not None}
    shallowest_first = sorted(sizes, key=lambda path: (len(path.parts), path))
    selected = shallowest_first[:MAX_WORKSPACE_FILES]
    left_out = shallowest_first[MAX_WORKSPACE_FILES:]
    if left_out:
        logger.warning("%s outputs are not uploaded, since the limit is %s", len(left_out), MAX_WORKSPACE_FILES)
        attempt.skipped += map(_make_printable, left_out[:MAX_UNSAVED])
    return {str(path.relative_to(workspace.root)): path for path in sorted(selected, key=lambda path: sizes[path])}


def _make_printable(path: Path) -> Path:
    return Path(os.fsencode(path).decode(errors="replace"))


def _is_cache(directory: str) -> bool:
    return any(map(PurePath(directory).match, CACHE_DIRECTORIES))


def walk_outputs(root: Path, is_skipped: Callable[[Path], bool]) -> Iterator[Path]:
    """Yield the files below a directory.

    Links and other volumes are left out, because they may hold a whole data set.
    """
    if is_skipped(root):
        return
    for parent, directories, names in os.walk(root):
        children = (Path(parent, name) for name in directories if not _is_cache(name))
        directories[:] = [path.name for path in children if not is_skipped(path) and not os.path.ismount(path)]
        for name in names:
            path = Path(parent, name)
            if not os.path.islink(path):  # noqa: PTH114
                yield path


def _measure_output(workspace: Workspace, path: Path) -> int | None:
    """Return the size in bytes of a file in the working directory, or None if it is not an output."""
    if any(map(_is_cache, path.relative_to(workspace.root).parent.parts)):
        return None
    with suppress(OSError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode) and not workspace.is_input(path):
            return status.st_size
    return None
