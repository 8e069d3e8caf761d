"""Deletes a pod's part of a save once the script has deleted that save in the first pod.

Frameworks apply a limit such as `save_total_limit` only in rank 0, so without a shared volume the other disks would fill up.
Each pod records the saves that an adapter has reported. Slot 0 announces which of its own have disappeared.

Invariants:

- Only the files within a reported save are deleted, and only if they are unchanged.
- Nothing is deleted until a newer save is committed, and nothing on a volume that several pods share.
"""

import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from ciuic_agent.directories.names import is_within
from ciuic_agent.directories.volume import Volume
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.archive import FileVersion, read_version

logger = logging.getLogger(__name__)

MAX_SAVES = 64
"""Older saves are forgotten, and stay on the disk."""


class _Save(msgspec.Struct, frozen=True):
    path: str
    files: dict[str, FileVersion]


def record_save(volume: Volume, checkpoint: CheckpointId, path: str, files: dict[str, FileVersion]) -> None:
    """Remember a save that was made or restored at `path`, on a volume that only this pod uses. Files have absolute paths."""
    if not path.startswith(f"{volume.root}/"):
        return
    inside = {name: version for name, version in files.items() if is_within(name, path)}
    with suppress(OSError):  # Without the record, the save merely stays.
        _get_record_path(volume, checkpoint).parent.mkdir(exist_ok=True)
        _get_record_path(volume, checkpoint).write_bytes(msgspec.json.encode(_Save(path, inside)))
        for older in list_saves(volume)[:-MAX_SAVES]:
            _get_record_path(volume, older).unlink()


def list_saves(volume: Volume) -> list[CheckpointId]:
    """Return the recorded saves, oldest first."""
    return sorted(filter(None, (CheckpointId.parse(path.name) for path in volume.state.glob("saves/*"))))


def list_deleted(volume: Volume) -> list[CheckpointId]:
    """Return the recorded saves that had files on this volume and no longer exist."""
    deleted = []
    for checkpoint in list_saves(volume):
        save = _read_save(volume, checkpoint)
        if save is not None and save.files and not os.path.lexists(save.path):
            deleted.append(checkpoint)
    return deleted


def mirror_deletions(volume: Volume, deleted: Collection[CheckpointId], committed: Collection[CheckpointId]) -> None:
    """Delete this volume's files of each deleted save that is older than a committed one."""
    saves = list_saves(volume)
    newest = max(set(saves).intersection(committed).difference(deleted), default=None)
    for checkpoint in saves:
        if newest is None or checkpoint.step >= newest.step or checkpoint not in deleted:
            continue
        if (save := _read_save(volume, checkpoint)) is not None:
            logger.info("deleting this pod's part of %s, because the script has deleted it in pod 0", save.path)
            _delete_files(save)
        _get_record_path(volume, checkpoint).unlink(missing_ok=True)


def _delete_files(save: _Save) -> None:
    for path, version in save.files.items():
        if read_version(path) == version:
            Path(path).unlink(missing_ok=True)
    for directory, _, _ in os.walk(save.path, topdown=False):
        with suppress(OSError):
            Path(directory).rmdir()


def _read_save(volume: Volume, checkpoint: CheckpointId) -> _Save | None:
    try:
        return msgspec.json.decode(_get_record_path(volume, checkpoint).read_bytes(), type=_Save)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def _get_record_path(volume: Volume, checkpoint: CheckpointId) -> Path:
    return volume.state / "saves" / str(checkpoint)
