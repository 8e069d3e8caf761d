"""Shows that a script gets further from one attempt to the next, although no directory of its saves is watched.

The evidence is that a process loads a file that an earlier attempt has written with `torch.save`, takes steps, and
saves again. A file is known by its inode and its time, because many scripts rename it after the save. These are kept
beside the attempts' directories. Nothing is restored or undone because of them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.ipc.files import read_json, write_json

from .patching import guarded
from .training_stages import read_local_rank

MAX_FILES = 64

_has_resumed = False


@guarded
def note_load(path: str | os.PathLike[str], step: int) -> None:
    """The adapter of PyTorch calls this after `torch.load`. Only a load before the first step can be a resume."""
    global _has_resumed
    if not step and not _has_resumed:
        identity = _identify(path)
        for file in get_attempt_dir().parent.glob("unwatched-saves-*.json"):
            if identity in (read_json(file, tuple[str, ...]) or ()):
                _has_resumed = True


@guarded
def note_save(path: str | os.PathLike[str], step: int) -> None:
    """The adapter of PyTorch calls this after `torch.save`."""
    if not step:
        return
    if _has_resumed:
        Fact.SAVED_AFTER_RESUME.record(get_attempt_dir())
    file = get_attempt_dir().parent / f"unwatched-saves-{read_local_rank() or 0}.json"
    write_json(file, [*(read_json(file, tuple[str, ...]) or ()), _identify(path)][-MAX_FILES:])


def _identify(path: str | os.PathLike[str]) -> str:
    with suppress(OSError):  # Another rank may have removed it.
        status = Path(path).stat()
        return f"{status.st_dev}/{status.st_ino}/{status.st_mtime_ns}"
    return ""
