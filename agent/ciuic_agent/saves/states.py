"""Makes the files in which the hook keeps the state of the script's objects a part of each checkpoint.

See `ciuic.ipc.state_files`. In an index they have the role STATE and a name that is no path on any disk, so they follow
the checkpoint to another directory or job, and are never restored among the script's files. A checkpoint has those of
its save, and those of the checkpoint of each earlier stage, through which a restarted script passes again.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

from ciuic.ipc.checkpoint_directory import STATE_PREFIX, TrainingStage
from ciuic.ipc.state_files import LINK_NAME, list_keys, parse_key
from ciuic_agent.saves.disk import Disk
from ciuic_store.parts import FileEntry, FileRole, read_version


def get_directory(disk: Disk) -> Path:
    """Return the directory in which this pod's ranks write and read the files."""
    return disk.get_own_dir(disk.home) / LINK_NAME


def get_path(disk: Disk, name: str) -> Path:
    return get_directory(disk) / name.rpartition("/")[2]


def list_written(disk: Disk, step: int | None) -> dict[str, FileEntry]:
    """Return the entries of the files that this pod's ranks have written for a step."""
    names = (f"/{STATE_PREFIX}/{key.file_name}" for key in list_keys(get_directory(disk)) if key.step == step)
    versions = {name: read_version(get_path(disk, name)) for name in names}
    return {name: FileEntry(item, FileRole.STATE) for name, item in versions.items() if item and not item.link}


def select_current(entries: Mapping[str, FileEntry], stages: Iterable[TrainingStage]) -> dict[str, FileEntry]:
    """Return the entries of the last save of each stage that has a checkpoint."""
    keys = {name: key for name in entries if (key := parse_key(name))}
    last_steps = {key.offset: key.step for key in sorted(keys.values())}
    needed = {(stage.offset, last_steps.get(stage.offset)) for stage in stages if stage.checkpoint}
    return {name: entries[name] for name, key in keys.items() if (key.offset, key.step) in needed}
