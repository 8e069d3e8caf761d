"""Lets a framework load the files of other pods that a restore has not downloaded.

An adapter names such files in `on_demand_files`. They are absent from the directory, so no reader can see wrong
contents. The first `torch.load` of one waits for the agent to download it.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.files import MAX_NUMBER

from ..checkpoints import checkpoints
from .saving import replacing

WHOLE_FILE = (0, MAX_NUMBER - 1)
"""A byte range that covers any file, and that a request can hold."""


def fetch_file(path: Any) -> Any:
    """Return the path of a local copy if `path` is a remote file, and otherwise `path`. Raises ConnectionError."""
    if not isinstance(path, (str, Path)) or os.path.lexists(path):
        return path
    return checkpoints.restored.fetch_ranges({str(path): [WHOLE_FILE]}).get(str(path), path)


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
