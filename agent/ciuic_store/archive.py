"""The stored form of a pod's part of a directory checkpoint: a tar archive that begins with an index.

The archive takes the place of a rank's shard in the manifest. It is streamed from the files and never written to disk.
"""

import bisect
import itertools
import tarfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.layouts import FileVersion, Layout, read_version
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.shards import ShardReader
from ciuic_store.volume_watch import watch_volume

INDEX_NAME = ".ciuic-index-v1.json"


class FileChangedError(Exception):
    """The script modified a file of a checkpoint after the checkpoint was found to be complete."""


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one checkpoint that are on one volume."""

    checkpoint: CheckpointId
    root: str
    name: str
    layout: Layout
    slots: tuple[int, ...]
    """The pods that share the volume, in ascending order. The first one uploads the files."""
    files: dict[str, FileVersion]
    saves_last: bool = False
    """Whether the script also saves Lightning's `last.ckpt`, from which it may resume."""


class Index(msgspec.Struct, frozen=True):
    part: Part
    offsets: dict[str, int]
    """The byte offset of each file's content. In the archive, offsets are counted from the end of the index."""


class ArchiveReader(RangeReader):
    """A seekable view of a part's files as an archive. Reading raises FileChangedError or TransferCanceledError."""

    def __init__(self, part: Part, directory: Path, is_needed: Callable[[], bool]) -> None:
        self._part = part
        self._directory = directory
        members: list[bytes | str] = []
        offsets, end = {}, 0
        for path, version in part.files.items():
            header, padding = _build_header(path, version), _build_padding(version.size_bytes)
            members += [header, path, padding]
            offsets[path] = end + len(header)
            end = offsets[path] + version.size_bytes + len(padding)
        index = msgspec.json.encode(Index(part, offsets))
        first = _build_header(INDEX_NAME, FileVersion(len(index), 0)) + index + _build_padding(len(index))
        self._segments: list[bytes | str] = [first, *members, bytes(2 * tarfile.BLOCKSIZE)]
        """Each segment is either literal bytes or the path of a file."""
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
        path = self._directory / segment
        try:
            with path.open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        except FileNotFoundError:
            raise FileChangedError(segment) from None
        except OSError as error:
            error.filename = error.filename or str(path)  # Only `open` names the file.
            raise
        if len(data) != length or read_version(path) != self._part.files[segment]:
            raise FileChangedError(segment)
        return data


def read_index(reader: ShardReader, slot: int) -> Index:
    """Download the index of a pod's archive, with offsets from the start of the archive. Raises DamagedCheckpointError."""
    data = b"".join(reader.read_range(slot, 0, reader.manifest.shards[slot].block_size_bytes))
    if not data.startswith(INDEX_NAME.encode()):
        raise DamagedCheckpointError("it was not saved from a checkpoint directory")
    try:
        end = tarfile.BLOCKSIZE + tarfile.TarInfo.frombuf(data[: tarfile.BLOCKSIZE], "utf-8", "strict").size
        data += b"".join(reader.read_range(slot, len(data), end))
        index = msgspec.json.decode(data[tarfile.BLOCKSIZE : end], type=Index)
    except (tarfile.TarError, ValueError, msgspec.DecodeError) as error:
        raise DamagedCheckpointError(f"the file index of pod {slot} cannot be read: {error}") from error
    for path in map(Path, (index.part.name, *index.part.files)):
        if path.is_absolute() or ".." in path.parts or path.parts[:1] != (index.part.name,):
            raise DamagedCheckpointError(f"its file {path} is outside the checkpoint")
    end += len(_build_padding(end))
    return Index(index.part, {path: end + offset for path, offset in index.offsets.items()})


def _build_header(path: str, version: FileVersion) -> bytes:
    member = tarfile.TarInfo(path)
    member.size, member.mtime = version.size_bytes, version.modified_ns // 10**9
    return member.tobuf()


def _build_padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)
