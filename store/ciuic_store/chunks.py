"""Uploads the files of a script's checkpoints as chunks.

A large file is split into chunks, and small files are packed into one. A chunk never changes. The writer remembers the
pieces that the store has, so it skips both the files that an earlier checkpoint has stored and what an interrupted
upload has sent.

Invariant: a file is in a stored part only if it was unchanged after each of its blocks had been read.
"""

from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ciuic_store.backends.transfers import MemoryReader, RangeReader, run_concurrently
from ciuic_store.manifest import BLOCK_BYTES, list_blocks
from ciuic_store.parts import CheckpointPart, Extent, FileChangedError, FileEntry, FileRole, FileVersion, LocalPart
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ChecksumReader
from ciuic_store.snapshots import checksum

CHUNK_BYTES = 32 * BLOCK_BYTES
"""An interruption loses at most this much of each running upload. Smaller chunks would mean millions of objects."""
MAX_PACKED_BYTES = 1024**2
CONCURRENT_CHUNKS = 4


class _Piece(NamedTuple):
    """The bytes of one version of a file that go into one chunk."""

    path: Path
    version: FileVersion
    step: int
    """Tells two saves apart on a file system with coarse times."""
    span: range


class _Stored(NamedTuple):
    extent: Extent
    crc32s: tuple[int, ...]


class ChunkWriter:
    """Uploads the successive parts of one pod. The upload thread calls all methods."""

    def __init__(self, repository: CheckpointRepository) -> None:
        self._repository = repository
        self._pieces: dict[_Piece, _Stored] = {}
        self._previous: dict[Path, FileEntry] = {}
        """The files of the last stored part."""
        self.changed: list[str] = []
        """The files that the last upload has left out or at an older version, because they changed while it ran."""

    def continue_from(self, root: str, files: dict[str, FileEntry]) -> None:
        """Take note of stored files, such as those of the restored checkpoint, and forget all others."""
        self._previous = {Path(root, name): entry for name, entry in files.items() if entry.extents}
        self._pieces = {}
        for path, entry in self._previous.items():
            start = 0
            for extent in entry.extents:
                span = range(start, start + extent.size_bytes)
                self._pieces[_Piece(path, entry.version, entry.step, span)] = _Stored(extent, _get_crc32s(entry, span))
                start = span.stop

    def list_chunks(self) -> set[str]:
        """Return the chunks of the last stored part."""
        return {extent.chunk for entry in self._previous.values() for extent in entry.extents}

    def forget(self, paths: Set[str]) -> None:
        """Upload these files again. A write through a memory mapping need not change the time of a file."""
        self._pieces = {piece: stored for piece, stored in self._pieces.items() if str(piece.path) not in paths}

    def upload(
        self, local: LocalPart, is_needed: Callable[[], bool], postponed: Set[str] = frozenset()
    ) -> CheckpointPart:
        """Upload the pieces that the store lacks, and return the part with their places. Call it again after an error.

        The result has the `postponed` files only in the version, if any, that the store already has.

        Raises StoreError, TransferCanceledError, OSError, or FileChangedError if a file of the save itself has changed.
        """
        part = local.part
        self._forget_deleted_chunks()
        missing = [
            (name, piece)
            for name, entry in part.files.items()
            for piece in _split(Path(part.root, name), entry)
            if piece not in self._pieces and name not in postponed
        ]
        # The script may overwrite the save at any time, so it goes first.
        missing.sort(key=lambda item: part.files[item[0]].role is not FileRole.SAVE)
        run_concurrently(
            lambda pieces: self._upload_chunk(local, pieces, is_needed), _group(missing), CONCURRENT_CHUNKS
        )

        files = {}
        self.changed = []
        for name, entry in part.files.items():
            path = Path(part.root, name)
            stored = self._locate(path, entry)
            may_be_state = entry.role.is_saved and not part.name and path.exists()
            if stored is None and (entry.role is FileRole.SAVE or may_be_state):
                raise FileChangedError(name)
            if stored is None and path.exists():
                self.changed.append(name)
                if path in self._previous:
                    stored = self._locate(path, replace(self._previous[path], role=entry.role))
            if stored is not None:
                files[name] = stored
        self.continue_from(part.root, files)
        return replace(part, files=files)

    def _forget_deleted_chunks(self) -> None:
        present = self._repository.find_chunks({stored.extent.chunk for stored in self._pieces.values()})
        self._pieces = {piece: stored for piece, stored in self._pieces.items() if stored.extent.chunk in present}

    def _locate(self, path: Path, entry: FileEntry) -> FileEntry | None:
        """Return an entry with its places, or None unless all of its pieces are stored with the expected checksums."""
        pieces = _split(path, entry)
        if not all(piece in self._pieces for piece in pieces):
            return None
        crc32s = tuple(crc32 for piece in pieces for crc32 in self._pieces[piece].crc32s)
        if entry.crc32s and entry.crc32s != crc32s:
            return None
        return replace(entry, crc32s=crc32s, extents=tuple(self._pieces[piece].extent for piece in pieces))

    def _upload_chunk(self, local: LocalPart, pieces: list[tuple[str, _Piece]], is_needed: Callable[[], bool]) -> None:
        chunk = self._repository.name_chunk(local.part.checkpoint, local.slot)
        name, piece = pieces[0]
        if len(piece.span) <= MAX_PACKED_BYTES:
            self._upload_pack(local, chunk, pieces, is_needed)
            return

        def read(part: range) -> bytes:
            return local.read_file(name, piece.span[part.start : part.stop])

        reader = ChecksumReader(RangeReader(len(piece.span), read, is_needed))
        try:
            earlier = self._find_start_of_log(piece) if local.part.files[name].role is FileRole.LOG else None
            if earlier is not None and earlier.crc32s == reader.finish():
                self._pieces[piece] = earlier
                return
            self._repository.put_chunk(chunk, reader)
            self._pieces[piece] = _Stored(Extent(chunk, 0, len(piece.span)), reader.finish())
        except FileChangedError:
            if local.part.files[name].role is FileRole.SAVE:
                raise

    def _find_start_of_log(self, piece: _Piece) -> _Stored | None:
        previous = self._previous.get(piece.path)
        if previous is None:
            return None
        return self._pieces.get(piece._replace(version=previous.version, step=previous.step))

    def _upload_pack(
        self, local: LocalPart, chunk: str, pieces: list[tuple[str, _Piece]], is_needed: Callable[[], bool]
    ) -> None:
        pack = bytearray()
        packed = {}
        for name, piece in pieces:
            with suppress(FileChangedError):  # `upload` notices what is missing.
                data = local.read_file(name, piece.span)
                packed[piece] = _Stored(Extent(chunk, len(pack), len(data)), (checksum.crc32(data),))
                pack += data
        if packed:
            self._repository.put_chunk(chunk, MemoryReader(memoryview(pack), is_needed))
            self._pieces.update(packed)


def _split(path: Path, entry: FileEntry) -> list[_Piece]:
    spans = list_blocks(entry.version.size_bytes, CHUNK_BYTES)
    return [_Piece(path, entry.version, entry.step, span) for span in spans]


def _get_crc32s(entry: FileEntry, span: range) -> tuple[int, ...]:
    first = span.start // BLOCK_BYTES
    return entry.crc32s[first : first + len(list_blocks(len(span)))]


def _group(pieces: Iterable[tuple[str, _Piece]]) -> list[list[tuple[str, _Piece]]]:
    """Return the pieces of each chunk: a large one alone, or small ones up to the size of a block."""
    groups: list[list[tuple[str, _Piece]]] = []
    pack = list[tuple[str, _Piece]]()
    pack_bytes = BLOCK_BYTES
    for name, piece in pieces:
        if len(piece.span) > MAX_PACKED_BYTES:
            groups.append([(name, piece)])
            continue
        if pack_bytes + len(piece.span) > BLOCK_BYTES:
            pack = []
            pack_bytes = 0
            groups.append(pack)
        pack.append((name, piece))
        pack_bytes += len(piece.span)
    return groups
