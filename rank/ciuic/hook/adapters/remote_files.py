"""Lets a framework load the files of other pods that a restore has not downloaded.

An adapter names such files in `on_demand_files`. They are absent from the directory, so no reader can see wrong
contents. The first `torch.load` of one waits for the agent to download it.

A file of another pod that was downloaded is a *copy*. It counts as absent once that pod has changed the original.
"""

from __future__ import annotations

import errno
import glob
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import Fact, get_attempt_dir, read_instruction
from ciuic.ipc.checkpoint_directory import Copies
from ciuic.ipc.files import MAX_NUMBER

from ..checkpoints import checkpoints
from ..observations.paths import PathLike, resolve, resolve_parent
from ..patching import guarded, log, passing_errors
from .saving import replacing

WHOLE_FILE = (0, MAX_NUMBER - 1)
"""A byte range that covers any file, and that a request can hold."""
COPY_TIMEOUT_SECONDS = 10.0


def fetch_file(path: Any) -> Any:
    """Return the path of a local copy if `path` is a remote file, and otherwise `path`. Raises ConnectionError."""
    if not isinstance(path, (str, Path)) or os.path.lexists(path):
        return path
    return checkpoints.restored.fetch_ranges({str(path): [WHOLE_FILE]}).get(str(path), path)


def refuse_outdated_copy(path: object) -> None:
    """Raise FileNotFoundError for a copy whose original has changed. Without an answer, the copy is loaded."""
    if isinstance(path, (str, os.PathLike)) and checkpoints.record.is_enabled and _is_outdated(path):
        log(f"{path} is from before the restart, and another pod has changed it since")
        with passing_errors():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))


@guarded
def _is_outdated(path: PathLike) -> bool:
    directory = get_attempt_dir()
    copies = _read_copies(directory)
    if not copies or not Fact.FIRST_STEP.read(directory):
        return False
    # The copy may also be a link, such as `best.pt` or the directory in `latest/model.pt`.
    for copy in copies.keys() & {resolve(path), resolve_parent(path), resolve_parent(Path(path).parent)}:
        with suppress(OSError):
            if copies[copy] in (0, os.lstat(copy).st_mtime_ns):
                reply = processes.ask(directory, COPY_TIMEOUT_SECONDS, copy=copy)
                if reply is not None and reply.is_outdated:
                    return True
    return False


@lru_cache(1)
def _read_copies(attempt_dir: Path) -> dict[str, int]:
    return (read_instruction(attempt_dir, Copies) or Copies()).modified_ns


@contextmanager
def listing_remote_files() -> Iterator[None]:
    """Make `os.path.exists`, `isfile` and `glob.glob` find the remote files during a block that reads them with
    `torch.load`."""
    remote = checkpoints.restored.remote_files
    local_glob = glob.glob

    def check(check_locally: Callable[[Any], bool], path: Any) -> bool:
        return check_locally(path) or (isinstance(path, (str, Path)) and os.path.realpath(path) in remote)

    def find_matches(pathname: Any, **options: Any) -> list[Any]:
        found = local_glob(pathname, **options)
        if not isinstance(pathname, str) or options:
            return found
        folder, pattern = os.path.split(pathname)
        resolved = Path(folder).resolve()
        for path in map(Path, remote):
            if path.parent == resolved and path.match(pattern) and not os.path.lexists(path):
                found.append(pathname.removesuffix(pattern) + path.name)  # Callers sort the results.
        return found

    if not remote:
        yield
        return
    exists = partial(check, os.path.exists)
    isfile = partial(check, os.path.isfile)
    with replacing(os.path, exists=exists, isfile=isfile), replacing(glob, glob=find_matches):
        yield
