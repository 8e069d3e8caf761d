"""A pod's part of one version of a script's directories, which is an index of files.

In a checkpoint, the index takes the place of a rank's shard in the manifest. An *update* is a later version of the same
part, with the same token. A pod stores updates while the script runs, and a final one when its last process has ended.
Each index lists all files of its version, so a missing name means that the file was deleted.

The contents are elsewhere: in a pod they are ordinary files (`LocalPart`), and in the store they are in chunks, which
all versions share (`chunks.py`). `locations.py` reads both.
"""

import bisect
import enum
import itertools
import os
import re
import stat
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec

from ciuic.ipc.checkpoint_directory import Digest, TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import StoreRejectedError
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord, describe_newer_format, list_blocks
from ciuic_store.omissions import Omission
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import ShardObject
from ciuic_store.volume_watch import watch_volume

MAX_LINK_STEPS = 256
"""A link is resolved through at most this many names, which also ends cycles."""
SAMPLE_BYTES = 4096
FILE_TIME_LAG_SECONDS = 0.01
"""The kernel takes file times from a clock that advances only once per tick."""
NO_STEP = -1
PERMISSION_BITS = 0o777
DEFAULT_MODE = 0o644
NO_CHECKPOINT = "none"
"""The token of an update that precedes the first checkpoint."""


class FileChangedError(Exception):
    """The script has modified or deleted a file of a checkpoint. The argument is the file's name."""


class FileVersion(NamedTuple):
    """Detects a change of a file without reading it."""

    size_bytes: int
    modified_ns: int
    link: str = ""
    """The target of a symbolic link, whose size and time are 0."""


def read_version(path: Path | str) -> FileVersion | None:
    """Return the version of a regular file or symbolic link, or None if there is no such file."""
    return read_version_and_mode(path)[0]


def read_version_and_mode(path: Path | str) -> tuple[FileVersion | None, int]:
    """Return the result of `read_version` and the permission bits, with one request to the file system.

    The bits are no part of a version, because the kubelet changes them whenever it mounts a volume with `fsGroup`.
    """
    try:
        status = os.lstat(path)
        if stat.S_ISLNK(status.st_mode):
            return FileVersion(0, 0, os.readlink(path)), DEFAULT_MODE  # noqa: PTH115 - `Path` would normalize it
    except (FileNotFoundError, NotADirectoryError):
        return None, DEFAULT_MODE
    version = FileVersion(status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None
    return version, status.st_mode & PERMISSION_BITS


def apply_version(path: Path, version: FileVersion) -> None:
    """Give a regular file the time of a version. Raises OSError on mounts that cannot set times."""
    os.utime(path, ns=(version.modified_ns, version.modified_ns))


def list_versions(directory: Path) -> dict[str, FileVersion]:
    """List the regular files and symbolic links below a directory by their relative names."""
    paths = (Path(parent, name) for parent, folders, files in os.walk(directory) for name in (*folders, *files))
    names = sorted(str(path.relative_to(directory)) for path in paths)
    return {name: version for name in names if (version := read_version(directory / name))}


def read_sample(path: Path | str, size_bytes: int) -> int | None:
    """Return a checksum of the start, middle and end of a file's first `size_bytes`. Appending does not change it."""
    checksum = 0
    try:
        with Path(path).open("rb") as file:
            for offset in (0, size_bytes // 2, max(0, size_bytes - SAMPLE_BYTES)):
                file.seek(offset)
                checksum = zlib.crc32(file.read(min(SAMPLE_BYTES, size_bytes - offset)), checksum)
    except OSError:
        return None
    return checksum


class FileRole(enum.IntEnum):
    """The relation of a file to a checkpoint's save.

    If the pods of a shared volume disagree, the highest role counts.
    """

    OTHER = 0
    AUXILIARY = 1
    """It was written together with the save, as a pointer is. On a pod's own disk, it follows a save that is
    undone."""
    LOG = 2
    """It grows by appending, and is stored up to its length."""
    OLDER_SAVE = 3
    SAVE = 4
    STATE = 5
    """It has what the hook keeps apart from a save. It is no file of the script, and its name is no path."""

    @property
    def is_needed(self) -> bool:
        """Whether the checkpoint cannot be resumed without the file."""
        return self >= FileRole.SAVE

    @property
    def is_saved(self) -> bool:
        """Whether the file is only of use together with the others that have its step."""
        return self >= FileRole.OLDER_SAVE


class Extent(NamedTuple):
    """A piece of a file in the store. Each begins with a block, except within the last block of a file that grows."""

    chunk: str
    offset: int
    size_bytes: int


class FileEntry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    version: FileVersion
    role: FileRole = FileRole.OTHER
    step: int = NO_STEP
    """The step of the checkpoint with whose save this version was written."""
    sample: int | None = None
    """The result of `read_sample`."""
    crc32s: tuple[int, ...] = ()
    """The checksum of each block. A file of the script's own directory gets them during its upload."""
    extents: tuple[Extent, ...] = ()
    mode: int = DEFAULT_MODE
    is_found: bool = False
    """Whether the agent has found the file among the command's outputs. Nobody has reported it or named its
    directory."""
    is_early: bool = False
    """Whether such a file is unchanged since before the first step."""
    is_input: bool = False
    """Whether it is also outside the output directory, and has no later file beside it. It is then not published."""

    def is_start_of(self, path: Path | str, present: FileVersion | None) -> bool:
        """Return whether a file, whose version is `present`, is this one with more bytes appended."""
        if present is None or self.sample is None or present.size_bytes <= self.version.size_bytes:
            return False
        return read_sample(path, self.version.size_bytes) == self.sample


class SaveKind(enum.IntEnum):
    """The level of knowledge about a save. Each kind implies the ones before it."""

    MIRRORED = 0
    """Files have changed."""
    OBSERVED = 1
    """The hook has seen the training state being written."""
    DECLARED = 2
    """An adapter, a marker or the pattern has named the path to load."""
    FRAMEWORK = 3
    """A framework that owns the loop has also said which older saves it still needs."""


class SaveRecord(NamedTuple):
    """A save that is still in the directory."""

    kind: SaveKind
    checkpoint: CheckpointId
    modified_ns: int
    """The time of its last file. A file that changes later is no longer a part of it."""
    is_stored_while_kept: bool = False
    """Whether retention must spare its checkpoint for as long as the framework keeps the save."""


def list_older_numbered_saves(saves: Mapping[str, SaveRecord], count: int) -> set[str]:
    """Return the saves that are not among the last `count` of those whose names differ only in their numbers.

    `epoch-12.pt` is older than `epoch-13.pt` if an earlier checkpoint has taken it. `best.pt` is never older.
    """
    series: dict[str, list[str]] = {}
    for name in saves:
        series.setdefault(mask_numbers(name), []).append(name)
    older: set[str] = set()
    for names in series.values():
        newest = sorted({saves[name].checkpoint for name in names})[-count:]
        older.update(name for name in names if saves[name].checkpoint not in newest)
    return older


def mask_numbers(name: str) -> str:
    return re.sub(r"\d+", "#", name)


class Places(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """What an index says about its found files. Paths are absolute."""

    working_directory: str = ""
    signatures: dict[str, str] = {}
    """The signature of each place outside the directories that has such files. A restore trusts no other."""
    incomplete: tuple[str, ...] = ()
    """The directories whose data was left out, and what may be half a download. These are stored, but not restored."""
    omitted: tuple[Omission, ...] = ()
    first_attempt: int = 0
    """The attempt in which a new pod has started without the files of the pod before it, or 0 if none has."""
    has_stepped: bool = False
    """Whether the command has trained in this pod or an earlier one. Otherwise, its files may yet turn out as data."""


class CheckpointPart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The files that one pod contributes to a checkpoint.

    Paths are relative to `root`. Those elsewhere are absolute, and `root` is empty if there is no directory.
    """

    checkpoint: CheckpointId
    token: str
    """Identifies the decision to take this save. Parts with different tokens never make one checkpoint."""
    kind: SaveKind
    root: str
    name: str
    """The file or directory that the script must load. It is empty unless the save was declared."""
    slots: tuple[int, ...]
    """The pods that share the volume, in ascending order."""
    nodes: int
    world_size: int
    files: dict[str, FileEntry]
    directories: dict[str, int] = {}
    """The permission bits of each directory that is empty or has one of the files, by absolute path."""
    saves: dict[str, SaveRecord] = {}
    kept: tuple[str, ...] = ()
    """The older saves that a resume needs too."""
    unclear_files: tuple[str, ...] = ()
    """A plain loop's files with weights, if the job must name the one with the trained weights and cannot tell it."""
    prefers_newest: bool = False
    """Whether the newest of several files with one name is restored, and not the pod's own. Ray's workers change
    pods."""
    stages: tuple[TrainingStage, ...] = ()
    marks: tuple[str, ...] = ()
    """See `Observations.marks`."""
    has_discovered_root: bool = False
    """Whether the framework named `root`. Otherwise the files follow a change of `checkpoint.directory`."""
    is_confirmed: bool = False
    """Whether the save was seen to finish. Otherwise its files had merely stopped changing."""
    may_be_torn: bool = False
    """Whether a failure has followed the save so soon that nothing shows whether it was finished."""
    saved_step: int | None = None
    """The real step, or a lower bound of it, if the script or its framework has reported steps."""
    observed_step: int | None = None
    """The step that the hook had counted at the save. The number in the save's name may differ from it."""
    script_step: int | None = None
    """The step within its stage. Without it, `checkpoint.step` only counts saves."""
    excess_steps: int = 0
    """See `CheckpointUse.excess_steps`."""
    digests: tuple[Digest, ...] = ()
    """The training state of the pod's ranks at this save, and at older ones that the script might load instead."""
    is_automatic: bool = False
    """Whether the script made the save for the agent, outside its own directory."""
    is_rank_local: bool = False
    """Whether each rank can load only what it has saved itself, so that the save needs the same `world_size`."""
    base: CheckpointId | None = None
    """The script's newest own checkpoint at the time of an automatic save."""
    signed_directories: dict[str, str] = {}
    """The signature of each directory that the spec or the script has named. A restore trusts no other."""
    signed_links: dict[str, str] = {}
    """The signature of each link's name and target, by name."""
    workspace: str = ""
    """The pod's own working directory, if it is mirrored too. It is also `root` if there is no checkpoint directory."""
    project: str = ""
    """The `AgentConfig.project` in which the paths of this index are valid."""
    replaced_inputs: dict[str, str] = {}
    """For each uploaded file that the script has changed, the digest of the upload, by absolute path."""
    deleted_inputs: dict[str, str] = {}
    """The same for each uploaded file that the script has deleted."""
    unused: tuple[str, ...] = ()
    """The directories that must be empty again if the script starts without a save."""
    places: Places | None = None
    is_final: bool = False
    """Whether this is the update that was stored after the last process of its attempt had ended."""
    final_attempt: int = 0
    """The attempt of a final update, if all pods have agreed on its last checkpoint and its unfinished saves."""

    @property
    def has_directory(self) -> bool:
        """Whether `root` is a checkpoint directory. Otherwise, all names are absolute."""
        return self.root != self.workspace or self.root in self.signed_directories

    @property
    def script_files(self) -> dict[str, FileEntry]:
        return {name: entry for name, entry in self.files.items() if entry.role is not FileRole.STATE}

    def is_outside(self, name: str) -> bool:
        """Return whether a file was found outside the checkpoint directories and the workspace."""
        if not name.startswith("/") or not self.files[name].is_found:
            return False
        is_in_top = "/" in self.signed_directories and name.rfind("/") == 0
        return not is_in_top and not any(name.startswith(f"{directory}/") for directory in self.signed_directories)

    def get_path(self, name: str) -> str:
        """Return the absolute path that a file had in the pod that stored it."""
        return name if name.startswith("/") else f"{self.root}/{name}"

    def list_offsets(self, index_bytes: int) -> list[int]:
        """Return where each file begins, and the last one ends, in the stream that a pod serves to its peers."""
        sizes = (entry.version.size_bytes for entry in self.files.values())
        return list(itertools.accumulate(sizes, initial=index_bytes))

    def count_saved_bytes(self) -> int:
        """Return the space that one save needs on the volume. The pods that share it have about equal parts."""
        sizes = (entry.version.size_bytes for entry in self.files.values() if entry.role is FileRole.SAVE)
        return len(self.slots) * sum(sizes)

    def list_chunks(self) -> dict[str, int]:
        """Return the smallest size in bytes that each chunk of a stored part must have."""
        sizes: dict[str, int] = {}
        for entry in self.files.values():
            for chunk, offset, size_bytes in entry.extents:
                sizes[chunk] = max(sizes.get(chunk, 0), offset + size_bytes)
        return sizes

    def _list_kept_checkpoints(self) -> tuple[CheckpointId, ...]:
        return tuple(sorted({save.checkpoint for save in self.saves.values() if save.is_stored_while_kept}))

    def build_shard(self, slot: int) -> ShardObject:
        index = memoryview(msgspec.json.encode(self))
        record = ShardRecord(
            rank=slot,
            world_size=self.nodes,
            checkpoint=self.checkpoint,
            size_bytes=len(index),
            crc32s=tuple(zlib.crc32(index[block.start : block.stop]) for block in list_blocks(len(index))),
            token=self.token,
            chunks=self.list_chunks(),
            is_automatic=self.is_automatic,
            required_ranks=self.world_size if self.is_rank_local else None,
            kept=self._list_kept_checkpoints() or msgspec.UNSET,
        )
        return ShardObject(record, MemoryReader(index))


class _PartOutline(msgspec.Struct):
    """The fields that the index of every version has."""

    checkpoint: CheckpointId
    token: str
    files: dict[str, msgspec.Raw]


def decode_part(index: bytes) -> CheckpointPart:
    """Parse an index.

    Raises DamagedCheckpointError for one that no agent writes, since others may write to the store. Raises
    StoreRejectedError for one with an unknown field or value, because both ignoring that and going back to an older
    version could restore the wrong files.
    """
    try:
        part = msgspec.json.decode(index, type=CheckpointPart)
    except (ValueError, msgspec.DecodeError) as error:
        try:
            outline = msgspec.json.decode(index, type=_PartOutline)
        except (ValueError, msgspec.DecodeError):
            raise DamagedCheckpointError(f"its file index cannot be read: {error}") from error
        subject = f"the list of files at step {outline.checkpoint.step}"
        raise StoreRejectedError(describe_newer_format(subject, error)) from error
    for name in (part.name, *part.files, *part.directories, *part.saves, *part.kept, *part.unclear_files):
        if ".." in Path(name).parts:
            raise DamagedCheckpointError(f"its file {name} is outside the checkpoint")
    if any(not Path(name).parts for name in part.files):
        raise DamagedCheckpointError("one of its files has no name")
    texts = [part.root, part.name, *part.files, *part.saves, *(entry.version.link for entry in part.files.values())]
    texts += part.places.signatures if part.places else ()
    texts += [*part.directories, *(stage.directory or "" for stage in part.stages)]
    if any("\0" in text for text in texts) or any("/" in stage.identity for stage in part.stages):
        raise DamagedCheckpointError("its file index has an invalid name")
    return part


class LocalPart:
    """A part whose files are in this pod.

    Reading a changed file raises FileChangedError, or SnapshotNotFoundError for a peer.
    """

    def __init__(self, part: CheckpointPart, slot: int, locate: Callable[[str], tuple[Path, FileVersion]]) -> None:
        """`locate` returns the path from which a file is read, and the version that it must have there."""
        self.part = part
        self.slot = slot
        self.locate = locate

    @cached_property
    def shard(self) -> ShardObject:
        return self.part.build_shard(self.slot)

    @cached_property
    def saved_bytes(self) -> int:
        return self.part.count_saved_bytes()

    @cached_property
    def _layout(self) -> tuple[list[str], list[int]]:
        return list(self.part.files), self.part.list_offsets(self.shard.record.size_bytes)

    def read_file(self, name: str, span: range) -> bytes:
        """Read bytes of a file, and then check that it is unchanged. A file that is not of the save may have grown."""
        entry = self.part.files[name]
        with watch_volume(self.part.root):
            path, version = self.locate(name)
            try:
                with path.open("rb") as file:
                    file.seek(span.start)
                    data = file.read(len(span))
            except (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError):
                raise FileChangedError(name) from None
            except OSError as error:
                error.filename = error.filename or str(path)  # Only `open` names the file.
                raise
            present = read_version(path)
            is_intact = present == version or (entry.role is not FileRole.SAVE and entry.is_start_of(path, present))
        if len(data) != len(span) or not is_intact:
            raise FileChangedError(name)
        return data

    def read_stream(self, span: range) -> memoryview:
        """Read from the stream for peers, in which the files follow the index.

        A range ends with the index or the stream.
        """
        names, offsets = self._layout
        if span.start < offsets[0]:
            return self.shard.body.read_range(span)
        pieces = []
        position = span.start
        while position < min(span.stop, offsets[-1]):
            number = bisect.bisect_right(offsets, position) - 1
            start = offsets[number]
            end = min(span.stop, offsets[number + 1])
            try:
                pieces.append(self.read_file(names[number], range(position - start, end - start)))
            except FileChangedError as error:
                raise SnapshotNotFoundError(f"its file {error} was changed or deleted") from error
            position = end
        return memoryview(b"".join(pieces))


class FileTree:
    """The files of a checkpoint by absolute path. It resolves links as they will be, without creating them."""

    def __init__(self, files: Mapping[str, FileVersion]) -> None:
        self._files = {PurePosixPath(path): version for path, version in files.items()}
        folders = {path.parent for path in self._files}
        self._directories = folders.union(*(folder.parents for folder in folders))

    def is_directory(self, path: str) -> bool:
        """Return whether there are files below a path. No link may be created there."""
        return PurePosixPath(path) in self._directories

    def is_inner_link(self, path: str, roots: Sequence[str]) -> bool:
        """Return whether a link leads to a file or directory of this tree that is within one of `roots`."""
        current = PurePosixPath(path)
        if current in self._directories:
            return False
        current, pending = current.parent, [current.name]
        for _ in range(MAX_LINK_STEPS):
            if not pending:
                return any(current.is_relative_to(root) for root in roots)
            name = pending.pop()
            entry = current.parent if name == ".." else current / name
            if entry in self._directories or (entry in self._files and not self._files[entry].link):
                current = entry
            elif entry in self._files:
                pending += reversed(PurePosixPath(self._files[entry].link).parts)
            else:
                return False
        return False
