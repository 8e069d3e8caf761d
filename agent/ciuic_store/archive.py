"""The stored form of a pod's part of a directory checkpoint: a tar archive that begins with an index.

The archive takes the place of a rank's shard in the manifest. It is streamed from the files and never written to disk.
A large file that has not changed since an earlier checkpoint is not stored again: the index refers to the archive that
has it, and the shard's record requires that checkpoint, so that retention keeps it.
"""

import bisect
import enum
import itertools
import os
import stat
import tarfile
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec

from ciuic.ipc.checkpoint_directory import Digest, TrainingStage
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.shards import ShardReader
from ciuic_store.volume_watch import watch_volume

INDEX_NAME = ".ciuic-index-v1.json"
INDEX_PREFIX_BYTES = 64 * 1024
"""Most indexes fit into one request of this size."""
MAX_LINK_STEPS = 256
"""A link is resolved through at most this many names, which also ends cycles."""


class FileChangedError(Exception):
    """The script modified a file of a checkpoint after the checkpoint was found to be complete."""


class FileVersion(NamedTuple):
    """Identifies the content of a file without reading it."""

    size_bytes: int
    modified_ns: int
    link: str = ""
    """The target of a symbolic link, whose size and time are 0."""


def read_version(path: Path | str) -> FileVersion | None:
    """Return the version of a regular file or symbolic link, or None if there is no such file."""
    try:
        status = os.lstat(path)
        if stat.S_ISLNK(status.st_mode):
            return FileVersion(0, 0, str(Path(path).readlink()))
    except (FileNotFoundError, NotADirectoryError):
        return None
    if not stat.S_ISREG(status.st_mode):
        return None
    return FileVersion(status.st_size, status.st_mtime_ns)


def list_versions(directory: Path) -> dict[str, FileVersion]:
    """List the regular files and symbolic links below a directory by their relative names."""
    paths = (Path(parent, name) for parent, folders, files in os.walk(directory) for name in (*folders, *files))
    names = sorted(str(path.relative_to(directory)) for path in paths)
    # An index is stored in this order, so a copy that is made from it gives the same archive.
    return {name: version for name in names if (version := read_version(directory / name))}


class SeriesEvidence(enum.IntEnum):
    """The evidence about files whose names differ in a growing number. Each level includes the ones before it."""

    NONE = 0
    PAUSE = 1
    """They were written at different times. They may be results that add up, such as the shards of a dataset."""
    TRAINING = 2
    """The script trained in between, so each replaces the previous one in a checkpoint."""
    CHECKPOINT = 3
    """The number is the step, or they were declared to be checkpoints. They are therefore no outputs."""


class SeriesRule(NamedTuple):
    """Says which numbers in a name change from one save to the next. Positions count the numbers of that name from 0."""

    counter: int
    varying: tuple[int, ...]
    evidence: SeriesEvidence


class Part(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The files of one checkpoint that are on one volume. In an archive, it lists only one pod's share of them.

    Files are named relative to `root`. Those in the directories of earlier stages have absolute names.
    """

    checkpoint: CheckpointId
    root: str
    name: str
    """The file or directory that the script must load."""
    slots: tuple[int, ...]
    """The pods that share the volume, in ascending order."""
    files: dict[str, FileVersion]
    carried: frozenset[str] = frozenset()
    """The files that are older than the save, such as a configuration or the best checkpoint."""
    kept: tuple[str, ...] = ()
    """The older checkpoints among the carried files that a resume needs too."""
    series: dict[str, SeriesRule] = {}
    """The learned rules for the numbers in names, by template."""
    is_training_state: bool = False
    """Whether the script was seen to train, or the save was declared to be a checkpoint. Otherwise it may be any result."""
    interval_seconds: float = 0.0
    """The time that the script took to get to this save, which tells when the next one is overdue."""
    world_size: int
    has_moving_workers: bool = False
    """Whether a worker may be in another pod after a restart, as Ray's actors are. No file then belongs to one pod."""
    stages: tuple[TrainingStage, ...] = ()
    has_discovered_root: bool = False
    """Whether the framework named `root`. Otherwise the files follow a change of `checkpoint.directory`."""
    is_confirmed: bool = False
    """Whether the save was seen to finish. Otherwise its files had merely stopped changing."""
    is_repeated: bool = False
    """Whether the script had saved in the same way before."""
    saved_step: int | None = None
    """The real step, if the script or its framework has reported it."""
    digests: tuple[Digest, ...] = ()
    """The training state of the ranks that have saved on this volume. Only the archive of its first pod has them."""
    script_step: int | None = None
    """The step within its stage, from a report, the name or counting. Without it, `checkpoint.step` only counts saves."""
    fallback: CheckpointId | None = None
    """The previous save, which is retained as long as this one may be incomplete."""
    is_automatic: bool = False
    """Whether the script made the save for the agent, outside its own directory."""
    base: CheckpointId | None = None
    """The script's newest own checkpoint at the time of an automatic save."""
    signed_directories: dict[str, str] = {}
    """The signature of each directory that the spec or the script has named. A restore trusts no other."""
    signed_links: dict[str, str] = {}
    """The signature of each link's name and target, by name."""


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


class Reference(NamedTuple):
    """The place of a file's content in the archive of the same or another checkpoint."""

    checkpoint: CheckpointId
    slot: int
    offset: int


class Index(msgspec.Struct, frozen=True, omit_defaults=True):
    part: Part
    offsets: dict[str, int]
    """The byte offset of each file's content. In the archive, offsets are counted from the end of the index."""
    references: dict[str, Reference] = {}

    def locate(self, name: str, slot: int) -> Reference:
        """Return where a file is stored, given the slot of this index."""
        return self.references.get(name) or Reference(self.part.checkpoint, slot, self.offsets[name])


class ArchiveReader(RangeReader):
    """A seekable view of a part's files as an archive. Reading raises FileChangedError or TransferCanceledError."""

    def __init__(
        self,
        part: Part,
        locate: Callable[[str], tuple[Path, FileVersion]],
        is_needed: Callable[[], bool],
        references: Mapping[str, Reference] | None = None,
    ) -> None:
        """`locate` returns the path from which a file is read, and the version that it must have there."""
        self._part = part
        self._locate = locate
        references = dict(references or {})
        members: list[bytes | str] = []
        offsets, end = {}, 0
        for name, version in part.files.items():
            if name in references:
                continue
            header, padding = _build_header(name, version), _build_padding(version.size_bytes)
            members += [header, name, padding]
            offsets[name] = end + len(header)
            end = offsets[name] + version.size_bytes + len(padding)
        index = msgspec.json.encode(Index(part, offsets, references), order="deterministic")
        header = _build_header(INDEX_NAME, FileVersion(len(index), 0), owner=str(zlib.crc32(index)))
        self._segments: list[bytes | str] = [header + index + _build_padding(len(index)), *members]
        """Each segment is either literal bytes or the name of a file."""
        self._segments.append(bytes(2 * tarfile.BLOCKSIZE))
        sizes = (len(item) if isinstance(item, bytes) else part.files[item].size_bytes for item in self._segments)
        self._starts = [0, *itertools.accumulate(sizes)]
        super().__init__(self._starts[-1], is_needed)

    def read_range(self, part: range) -> memoryview:
        pieces, position = [], part.start
        while position < part.stop:
            number = bisect.bisect_right(self._starts, position) - 1
            length = min(part.stop, self._starts[number + 1]) - position
            with watch_volume(self._part.root):
                pieces.append(self._read_segment(self._segments[number], position - self._starts[number], length))
            position += length
        return memoryview(b"".join(pieces))

    def _read_segment(self, segment: bytes | str, offset: int, length: int) -> bytes:
        if isinstance(segment, bytes):
            return segment[offset : offset + length]
        path, version = self._locate(segment)
        try:
            with path.open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        except FileNotFoundError:
            raise FileChangedError(segment) from None
        except OSError as error:
            error.filename = error.filename or str(path)  # Only `open` names the file.
            raise
        if len(data) != length or read_version(path) != version:
            raise FileChangedError(segment)
        return data


def read_index(reader: ShardReader, slot: int) -> Index:
    """Download the index of a pod's archive, with offsets from the start of the archive. Raises DamagedCheckpointError."""
    try:
        content = _read_index_alone(reader, slot) or _read_index_in_blocks(reader, slot)
        index = msgspec.json.decode(content, type=Index)
    except (tarfile.TarError, ValueError, msgspec.DecodeError) as error:
        raise DamagedCheckpointError(f"the file index of pod {slot} cannot be read: {error}") from error
    _check_index(index, slot)
    start = tarfile.BLOCKSIZE + len(content) + len(_build_padding(len(content)))
    offsets = {name: start + offset for name, offset in index.offsets.items()}
    return Index(index.part, offsets, index.references)


def _check_index(index: Index, slot: int) -> None:
    """Raise DamagedCheckpointError for an index that no agent writes. Others may be able to write to the store."""
    part = index.part
    for name in (part.name, *part.files):
        if ".." in Path(name).parts or (Path(name).is_absolute() and name not in part.carried):
            raise DamagedCheckpointError(f"its file {name} is outside the checkpoint")
    if any(not Path(name).parts for name in part.files):
        raise DamagedCheckpointError("one of its files has no name")
    texts = [part.root, part.name, *part.files, *(version.link for version in part.files.values())]
    texts += [stage.directory or "" for stage in part.stages]
    if any("\0" in text for text in texts) or any("/" in stage.identity for stage in part.stages):
        raise DamagedCheckpointError(f"the file index of pod {slot} has an invalid name")
    if part.files.keys() != index.offsets.keys() | index.references.keys():
        raise DamagedCheckpointError(f"the file index of pod {slot} is inconsistent")


class StoredFile(NamedTuple):
    """A file or symbolic link in a store. Its name and target are not trusted."""

    name: str
    size_bytes: int
    read: Callable[[], Iterable[bytes | memoryview]]
    link: str = ""


def is_archive(reader: ShardReader) -> bool:
    """Return whether a checkpoint was saved from a checkpoint directory, rather than from the ranks' memory."""
    return b"".join(reader.read_range(0, 0, len(INDEX_NAME))) == INDEX_NAME.encode()


def list_saved_files(reader: ShardReader) -> list[StoredFile]:
    """Return the files that a save has written. If they are all in one directory, they are named relative to it.

    Raises DamagedCheckpointError, and so does reading a file.
    """
    indexes = [read_index(reader, slot) for slot in range(reader.manifest.world_size)]
    saved: dict[str, StoredFile] = {}
    for slot, index in enumerate(indexes):
        for name in sorted(index.offsets.keys() - index.part.carried):
            version, start = index.part.files[name], index.offsets[name]
            read = partial(reader.read_range, slot, start, start + version.size_bytes)
            saved.setdefault(name, StoredFile(name, version.size_bytes, read, version.link))
    prefix = f"{indexes[0].part.name}/"
    if not all(name.startswith(prefix) for name in saved):
        prefix = ""
    return [file._replace(name=file.name.removeprefix(prefix).lstrip("/")) for file in saved.values()]


def _read_index_alone(reader: ShardReader, slot: int) -> bytes | None:
    """Read the index without the rest of its block, since each pod reads all indexes. Returns None unless it is intact."""
    size_bytes = reader.manifest.shards[slot].size_bytes

    def read(end: int) -> bytes:
        return b"".join(reader.store.read_ranges([(reader.key(slot), range(min(end, size_bytes)))], reader.is_needed))

    data = read(INDEX_PREFIX_BYTES)
    try:
        header = tarfile.TarInfo.frombuf(data[: tarfile.BLOCKSIZE], "utf-8", "strict")
    except (tarfile.TarError, ValueError):
        return None
    end = tarfile.BLOCKSIZE + header.size
    if end > len(data):
        data = read(end)
    content = data[tarfile.BLOCKSIZE : end]
    checksum = str(zlib.crc32(content))  # The header has it in place of the owner's name.
    return content if (header.name, header.uname) == (INDEX_NAME, checksum) else None


def _read_index_in_blocks(reader: ShardReader, slot: int) -> bytes:
    data = b"".join(reader.read_range(slot, 0, reader.manifest.shards[slot].block_size_bytes))
    if not data.startswith(INDEX_NAME.encode()):
        raise DamagedCheckpointError("it was not saved from a checkpoint directory")
    end = tarfile.BLOCKSIZE + tarfile.TarInfo.frombuf(data[: tarfile.BLOCKSIZE], "utf-8", "strict").size
    data += b"".join(reader.read_range(slot, len(data), end))
    return data[tarfile.BLOCKSIZE : end]


def _build_header(name: str, version: FileVersion, *, owner: str = "") -> bytes:
    member = tarfile.TarInfo(name.lstrip("/"))
    member.size, member.mtime, member.uname = version.size_bytes, version.modified_ns // 10**9, owner
    if version.link:
        member.type, member.linkname = tarfile.SYMTYPE, version.link
    return member.tobuf()


def _build_padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)
