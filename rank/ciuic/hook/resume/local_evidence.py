"""Shows that a script gets further from one attempt to the next, although no directory of its saves is watched.

The evidence is that a process loads a file that an earlier attempt has written with `torch.save`, takes steps, and
saves again. A file is known by its inode and its time, because many scripts rename it after the save. These are kept
beside the attempts' directories. Nothing is restored or undone because of them.

A local run also learns from them that a restart trains without having loaded any.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.ipc.files import read_json, write_json

from ..observations.record import read_local_rank
from ..patching import guarded

MAX_FILES = 64

_has_resumed = False


@guarded
def note_load(path: str | os.PathLike[str], step: int) -> None:
    """The adapter of PyTorch calls this after `torch.load`. Only a load before the first step can be a resume."""
    global _has_resumed
    if step or _has_resumed:
        return
    identity = _identify(path)
    for file in get_attempt_dir().parent.glob("unwatched-saves-*.json"):
        saves = read_json(file, tuple[str, ...]) or ()
        _has_resumed |= identity in saves
        if any(_may_be_copy(identity, save) for save in saves):
            Fact.LOADED_UNWATCHED_SAVE.record(get_attempt_dir())


@guarded
def note_save(path: str | os.PathLike[str], step: int) -> None:
    """The adapter of PyTorch calls this after `torch.save`."""
    if not step:
        return
    if _has_resumed:
        Fact.SAVED_AFTER_RESUME.record(get_attempt_dir())
    Fact.FIRST_UNWATCHED_SAVE.record(get_attempt_dir().parent, get_attempt_dir().name)
    file = get_attempt_dir().parent / f"unwatched-saves-{read_local_rank() or 0}.json"
    write_json(file, [*(read_json(file, tuple[str, ...]) or ()), _identify(path)][-MAX_FILES:])


def _may_be_copy(identity: str, save: str) -> bool:
    """Return whether a file has the size of a save and is not older, as after `shutil.copy(save, "latest.pt")`."""
    if not identity or not save:
        return False
    modified_ns, size_bytes = map(int, identity.split("/")[2:])
    saved_ns, saved_bytes = map(int, save.split("/")[2:])
    return size_bytes == saved_bytes and modified_ns >= saved_ns


def _identify(path: str | os.PathLike[str]) -> str:
    with suppress(OSError):  # Another rank may have removed it.
        status = Path(path).stat()
        return f"{status.st_dev}/{status.st_ino}/{status.st_mtime_ns}/{status.st_size}"
    return ""
