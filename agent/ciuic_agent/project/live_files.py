"""Serves the files that a running command has written so far to `kubectl deepseek download`, which starts this with
exec.

It speaks the protocol of `ciuic_store.backends.remote`, so it needs no other pod and no store. Keys are the names of
the outputs. The process has the lowest priority, holds one part of one file at a time and writes nothing.
"""

import builtins
import os
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.interpreter import get_ready_marker
from ciuic_agent.saves.disk import is_cache
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import ObjectInfo, ObjectNotFoundError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.remote import serve, yield_to_training
from ciuic_store.local_files import is_selected

MAX_FILES = 10_000


def _walk(root: Path) -> Iterator[Path]:
    """Yield the files below a directory. Links and other volumes are left out, because they may hold a data set."""
    for parent, directories, names in os.walk(root):
        if parent != str(root) and is_cache(parent, names):
            directories.clear()
            continue
        children = (Path(parent, name) for name in directories if not name.startswith((STATE_PREFIX, "__pycache__")))
        directories[:] = [path.name for path in children if not path.is_mount()]
        yield from (path for name in names if not (path := Path(parent, name)).is_symlink())


class LiveFiles(DirectoryStore):
    def __init__(self, roots: Sequence[Path]) -> None:
        """`roots` are the working directory and the checkpoint directory. The first one that has a name provides it."""
        super().__init__(StoreConfig(bucket="", prefix="", directory="/", concurrency=1))
        self._roots = roots
        self._paths: dict[str, Path] = {}

    def list(self, prefix: str) -> builtins.list[ObjectInfo]:
        """List the outputs, shallowest first. `prefix` has the patterns that select them, one in each line."""
        patterns = prefix.splitlines()
        found = dict[str, tuple[Path, ObjectInfo]]()
        for root in self._roots:
            marker = get_ready_marker(root)
            if marker.parent.exists() and not marker.exists():
                continue  # The command has not started yet.
            ready_ns = marker.stat().st_mtime_ns if marker.exists() else 0
            for path in _walk(root):
                name = path.relative_to(root).as_posix()
                try:
                    name.encode()
                    status = path.stat()
                except (OSError, UnicodeEncodeError):
                    continue
                if status.st_ctime_ns > ready_ns and path.is_file() and is_selected(name, patterns):
                    modified = datetime.fromtimestamp(status.st_mtime, UTC)
                    found.setdefault(name, (path, ObjectInfo(name, status.st_size, "", modified)))
        names = sorted(found, key=lambda name: (name.count("/"), name))[:MAX_FILES]
        self._paths = {name: found[name][0] for name in names}
        return [found[name][1] for name in names]

    def _read_range(self, key: str, part: range, is_needed: object) -> bytes:
        try:
            with self._paths[key].open("rb") as file:
                file.seek(part.start)
                return file.read(len(part))
        except (KeyError, FileNotFoundError):
            raise ObjectNotFoundError(f"{key} no longer exists") from None


if __name__ == "__main__":
    yield_to_training()
    serve(lambda: LiveFiles([*map(Path, sys.argv[1:])]), sys.stdin.buffer, sys.stdout.buffer, lambda: None)
