"""Uploads the files of a script's checkpoints as chunks.

A large file is split into chunks, and small files are packed into one. A chunk never changes. The writer remembers the
pieces that the store has, so it skips both the files that an earlier checkpoint has stored and what an interrupted
upload has sent. Of a file that has grown, it keeps the stored start and uploads the rest.

Invariant: a file is in a stored part only if it was unchanged after each of its blocks had been read.
"""

import bisect
import itertools
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ciuic_store.backends.transfers import MemoryReader, RangeReader, TransferCanceledError, run_concurrently
from ciuic_store.manifest import BLOCK_BYTES, list_blocks
from ciuic_store.parts import CheckpointPart, Extent, FileChangedError, FileEntry, FileRole, FileVersion, LocalPart
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ChecksumReader
from ciuic_store.snapshots import checksum
from ciuic_store.volume_watch import watch_volume

CHUNK_BYTES = 32 * BLOCK_BYTES
"""An interruption loses at most this much of each running upload. Smaller chunks would mean millions of objects."""
MAX_PACKED_BYTES = 1024**2
CONCURRENT_CHUNKS = 4
MIN_KEPT_BYTES = 4096
"""A smaller extent at the end of a log is uploaded again with the bytes that follow it."""
MERGED_EXTENTS = 16
"""This many extents of one size class at the end of a log are replaced with one."""
SIZE_CLASSES = (32 * 1024, 512 * 1024)
"""The sizes in bytes at which the second and third class begin."""


class _File(NamedTuple):
    """One version of a file."""

    path: str
    """A `Path` would take most of the time of an update with many unchanged files."""
    version: FileVersion
    step: int
    """Tells two saves apart on a file system with coarse times."""


class _Piece(NamedTuple):
    """The bytes of a file that go into one chunk. They begin with a block, or are within one."""

    file: _File
    span: range


class _Stored(NamedTuple):
    """The place of consecutive bytes of a file, and the checksum of what they have of each block."""

    extents: tuple[Extent, ...] = ()
    crc32s: tuple[int, ...] = ()

    @property
    def size_bytes(self) -> int:
        return sum(extent.size_bytes for extent in self.extents)


_NOTHING = _Stored()


class ChunkWriter:
    """Uploads the successive parts of one pod. The upload thread calls all methods."""

    def __init__(self, repository: CheckpointRepository) -> None:
        self._repository = repository
        self.mark = ""
        """This becomes a part of the name of each new chunk."""
        self._starts: dict[_File, _Stored] = {}
        """What earlier parts have stored of each file, which is all of it or its first bytes."""
        self._pieces: dict[_Piece, _Stored] = {}
        """What has been uploaded of the rest since the last stored part."""
        self._previous: dict[str, FileEntry] = {}
        """The files of the last stored part."""
        self._long_logs: set[str] = set()
        """The files of which the writer may have kept blocks without reading them again."""
        self.changed: list[str] = []
        """The files that the last upload has left out or at an older version, because they changed while it ran."""
        self.postponed: list[str] = []
        """The same for the files that were beyond its budget."""

    def continue_from(self, root: str, files: dict[str, FileEntry]) -> None:
        """Take note of stored files, such as those of the restored checkpoint, and forget all others."""
        # An empty file has no extents, so only the others show whether it is from the store or from a peer.
        is_stored = all(entry.extents for entry in files.values() if entry.version.size_bytes)
        self._previous = {_join(root, name): entry for name, entry in files.items() if entry.extents or is_stored}
        self._pieces = {}
        self._starts = {}
        self._long_logs &= self._previous.keys()
        for path, entry in self._previous.items():
            self._starts[_identify(path, entry)] = _Stored(entry.extents, entry.crc32s)
            if entry.role is FileRole.LOG and len(entry.crc32s) > 1:
                self._long_logs.add(path)

    def list_chunks(self) -> dict[str, int]:
        """Return the least size in bytes of each chunk of the last stored part, and of the files that it has begun."""
        previous = (extent for entry in self._previous.values() for extent in entry.extents)
        sizes: dict[str, int] = {}
        for chunk, offset, size_bytes in itertools.chain(previous, *(start.extents for start in self._starts.values())):
            sizes[chunk] = max(sizes.get(chunk, 0), offset + size_bytes)
        return sizes

    def forget(self, paths: Set[str]) -> None:
        """Upload these files again. A write through a memory mapping need not change the time of a file."""
        self._starts = {file: stored for file, stored in self._starts.items() if file.path not in paths}
        self._pieces = {piece: stored for piece, stored in self._pieces.items() if piece.file.path not in paths}

    def upload(
        self, local: LocalPart, is_needed: Callable[[], bool], deferrable: Sequence[str] = (), budget_bytes: int = 0
    ) -> CheckpointPart:
        """Upload the pieces that the store lacks, and return the part with their places. Call it again after an error.

        The `deferrable` files are uploaded in their order, up to `budget_bytes`. From the first one that is incomplete,
        the result has them only in the version, if any, of the last stored part.

        Raises StoreError, TransferCanceledError, OSError, or FileChangedError if a file of the save itself has changed.
        """
        part = local.part
        identified = {name: _identify(_join(part.root, name), entry) for name, entry in part.files.items()}
        for name, entry in part.files.items():
            if entry.extents and entry.is_found:  # It may be only in the store.
                self._starts.setdefault(identified[name], _Stored(entry.extents, entry.crc32s))
        self._forget_deleted_chunks()
        awaited = dict(identified)
        queue = {name: awaited.pop(name) for name in deferrable}
        missing = [
            (name, piece) for name in awaited for piece in self._list_missing(local, name, awaited[name], is_needed)
        ]
        taken, postponed = self._take_pieces(local, queue, budget_bytes, is_needed)
        missing += taken
        # The script may overwrite the save at any time, so it goes first.
        missing.sort(key=lambda item: part.files[item[0]].role is not FileRole.SAVE)
        # What was appended stays in use for long, and would keep a pack of files that are replaced in the meantime.
        groups = _group(item for item in missing if item[1].span.start % BLOCK_BYTES == 0)
        groups += _group(item for item in missing if item[1].span.start % BLOCK_BYTES)
        run_concurrently(lambda pieces: self._upload_chunk(local, pieces, is_needed), groups, CONCURRENT_CHUNKS)

        self._extend_starts()
        files = {}
        self.changed = []
        for name, entry in part.files.items():
            file = identified[name]
            stored = None if name in postponed else self._locate(file, entry)
            if stored is None and entry.role.is_needed:
                raise FileChangedError(name)
            if stored is None and (name in postponed or Path(file.path).exists()):
                if name in awaited and entry.role.is_saved and not part.name:  # It may hold the state.
                    raise FileChangedError(name)
                if name not in postponed:
                    self.changed.append(name)
                if (previous := self._previous.get(file.path)) is not None:
                    stored = self._locate(_identify(file.path, previous), replace(previous, role=entry.role))
            if stored is not None:
                files[name] = stored
        begun = {file: self._starts[file] for file in postponed.values() if file in self._starts}
        self.postponed = list(postponed)
        self.continue_from(part.root, files)
        self._starts |= begun
        return replace(part, files=files)

    def _list_missing(self, local: LocalPart, name: str, file: _File, is_needed: Callable[[], bool]) -> list[_Piece]:
        self._find_start(local, name, file, is_needed)
        return [piece for piece in self._split(file) if piece not in self._pieces]

    def _take_pieces(
        self, local: LocalPart, queue: dict[str, _File], budget_bytes: int, is_needed: Callable[[], bool]
    ) -> tuple[list[tuple[str, _Piece]], dict[str, _File]]:
        """Return the first missing pieces that fit into a budget, and the files that must then wait.

        At least one block is taken, so that a file of any size arrives in the end.
        """
        taken: list[tuple[str, _Piece]] = []
        for position, (name, file) in enumerate(queue.items()):
            for piece in self._list_missing(local, name, file, is_needed):
                span = piece.span
                if len(span) > budget_bytes:
                    span = span[: max(budget_bytes // BLOCK_BYTES, 0 if taken else 1) * BLOCK_BYTES]
                if span:
                    taken.append((name, _Piece(file, span)))
                    budget_bytes -= len(span)
                if span != piece.span:
                    rest = list(queue.items())[position:]
                    return taken, {name: file for name, file in rest if not self._is_in_last_part(file)}
        return taken, {}

    def _is_in_last_part(self, file: _File) -> bool:
        previous = self._previous.get(file.path)
        return previous is not None and _identify(file.path, previous) == file

    def _forget_deleted_chunks(self) -> None:
        known = (*self._starts.values(), *self._pieces.values())
        present = self._repository.chunks.find_chunks({extent.chunk for stored in known for extent in stored.extents})
        self._pieces = {piece: stored for piece, stored in self._pieces.items() if stored.extents[0].chunk in present}
        for file, stored in self._starts.items():
            intact_bytes = 0
            for extent in stored.extents:
                if extent.chunk not in present:
                    self._starts[file] = _keep_blocks(stored, intact_bytes // BLOCK_BYTES)
                    break
                intact_bytes += extent.size_bytes

    def _find_start(self, local: LocalPart, name: str, file: _File, is_needed: Callable[[], bool]) -> None:
        """Find out how much of its previous version a file that has grown still begins with.

        Each block is compared with its stored checksum. For a log, the samples and the last block are enough until the
        final update, so a large log is not read again at each update.
        """
        entry = local.part.files[name]
        previous = self._previous.get(file.path)
        is_check_due = local.part.is_final and file.path in self._long_logs
        if previous is None or (file in self._starts and not is_check_due) or entry.role.is_saved:
            return
        stored = self._starts.get(_identify(file.path, previous), _NOTHING)
        if not MIN_KEPT_BYTES <= stored.size_bytes <= file.version.size_bytes:
            return
        with suppress(FileChangedError):  # The upload will notice that too.
            with watch_volume(local.part.root):
                has_grown = previous.is_start_of(local.locate(name)[0], file.version)
            is_log = entry.role is FileRole.LOG
            if has_grown or is_log or is_check_due:
                first_block = len(stored.crc32s) - 1 if has_grown and is_log and not local.part.is_final else 0
                self._starts[file] = _compare_start(local, name, stored, first_block, is_needed)
                if not first_block:
                    self._long_logs.discard(file.path)

    def _split(self, file: _File) -> list[_Piece]:
        """Return the pieces that follow the stored start of a file."""
        rest = range(self._starts.get(file, _NOTHING).size_bytes, file.version.size_bytes)
        if not rest:
            return []
        return [_Piece(file, rest[span.start : span.stop]) for span in list_blocks(len(rest), CHUNK_BYTES)]

    def _extend_starts(self) -> None:
        """Add each uploaded piece to the stored start that it follows. Of two at one offset, the longer one counts."""
        for piece in sorted(self._pieces, key=lambda piece: (piece.span.start, -piece.span.stop)):
            start = self._starts.get(piece.file, _NOTHING)
            if start.size_bytes != piece.span.start:
                continue
            stored = self._pieces[piece]
            crc32s = start.crc32s + stored.crc32s
            if offset := piece.span.start % BLOCK_BYTES:
                whole = checksum.combine_crc32s([(start.crc32s[-1], offset), (stored.crc32s[0], len(piece.span))])
                crc32s = (*start.crc32s[:-1], whole)
            self._starts[piece.file] = _Stored(start.extents + stored.extents, crc32s)

    def _locate(self, file: _File, entry: FileEntry) -> FileEntry | None:
        """Return an entry with its places, or None unless all of its bytes are stored with the expected checksums."""
        extents, crc32s = self._starts.get(file, _NOTHING)
        if self._split(file):
            return None
        if entry.crc32s and entry.crc32s != crc32s:
            return None
        return replace(entry, crc32s=crc32s, extents=extents)

    def _upload_chunk(self, local: LocalPart, pieces: list[tuple[str, _Piece]], is_needed: Callable[[], bool]) -> None:
        chunk = self._repository.chunks.name_chunk(local.part.checkpoint, local.slot, self.mark)
        name, piece = pieces[0]
        if len(piece.span) <= MAX_PACKED_BYTES:
            self._upload_pack(local, chunk, pieces, is_needed)
            return

        def read(part: range) -> bytes:
            return local.read_file(name, piece.span[part.start : part.stop])

        reader = ChecksumReader(RangeReader(len(piece.span), read, is_needed))
        try:
            self._repository.chunks.put_chunk(chunk, reader)
            self._pieces[piece] = _Stored((Extent(chunk, 0, len(piece.span)),), reader.finish())
        except FileChangedError:
            if local.part.files[name].role is FileRole.SAVE:
                raise

    def _upload_pack(
        self, local: LocalPart, chunk: str, pieces: list[tuple[str, _Piece]], is_needed: Callable[[], bool]
    ) -> None:
        pack = bytearray()
        packed = {}
        for name, piece in pieces:
            with suppress(FileChangedError):  # `upload` notices what is missing.
                data = local.read_file(name, piece.span)
                packed[piece] = _Stored((Extent(chunk, len(pack), len(data)),), (checksum.crc32(data),))
                pack += data
        if packed:
            self._repository.chunks.put_chunk(chunk, MemoryReader(memoryview(pack), is_needed))
            self._pieces.update(packed)


def _join(root: str, name: str) -> str:
    return name if name.startswith("/") else f"{root.rstrip('/')}/{name}"


def _identify(path: str, entry: FileEntry) -> _File:
    return _File(path, entry.version, entry.step)


def _compare_start(
    local: LocalPart, name: str, stored: _Stored, first_block: int, is_needed: Callable[[], bool]
) -> _Stored:
    """Return the stored bytes that a file still has and that are worth keeping. Raises FileChangedError."""
    data = b""
    for number, block in list(enumerate(list_blocks(stored.size_bytes)))[first_block:]:
        if not is_needed():
            raise TransferCanceledError
        data = local.read_file(name, block)
        if checksum.crc32(data) != stored.crc32s[number]:
            return _keep_blocks(stored, 0 if first_block else number)
    kept_bytes = _choose_kept_bytes(stored, local.part.files[name].version.size_bytes)
    crc32s = stored.crc32s[: kept_bytes // BLOCK_BYTES]
    if kept_bytes % BLOCK_BYTES:
        crc32s += (checksum.crc32(data[: kept_bytes % BLOCK_BYTES]),)
    return _Stored(_cut_extents(stored.extents, kept_bytes), crc32s)


def _choose_kept_bytes(stored: _Stored, size_bytes: int) -> int:
    """Return where the upload of a file that has grown to `size_bytes` begins.

    Keeping everything would add an extent with each update. The new extent therefore replaces those before it that are
    in a smaller size class, and those of its own class once there are MERGED_EXTENTS. A block that the file has
    outgrown is uploaded as a whole. There are three classes, so a file has at most one extent for each block and 46
    more. A byte is uploaded again only to move up a class. For example, the 16th update of 10 kB uploads 160 kB.
    """
    kept_bytes = stored.size_bytes
    block_start = kept_bytes - kept_bytes % BLOCK_BYTES
    if size_bytes == kept_bytes:
        return kept_bytes
    if size_bytes > block_start + BLOCK_BYTES:
        return block_start
    ends = itertools.accumulate(extent.size_bytes for extent in stored.extents)
    bounds = [block_start, *(end for end in ends if end > block_start)]
    sizes = [end - start for start, end in itertools.pairwise(bounds)]
    while sizes:
        new_class = _classify_size(size_bytes - kept_bytes)
        similar = [size for size in sizes if _classify_size(size) == new_class]
        if sizes[-1] < MIN_KEPT_BYTES or _classify_size(sizes[-1]) < new_class:
            kept_bytes -= sizes.pop()
        elif len(similar) >= MERGED_EXTENTS - 1:
            for _ in similar:
                kept_bytes -= sizes.pop()
        else:
            break
    return kept_bytes


def _classify_size(size_bytes: int) -> int:
    return bisect.bisect_right(SIZE_CLASSES, size_bytes)


def _keep_blocks(stored: _Stored, blocks: int) -> _Stored:
    return _Stored(_cut_extents(stored.extents, blocks * BLOCK_BYTES), stored.crc32s[:blocks])


def _cut_extents(extents: Sequence[Extent], size_bytes: int) -> tuple[Extent, ...]:
    """Return the extents of the first bytes of a file."""
    kept = []
    for extent in extents:
        if size_bytes > 0:
            kept.append(extent._replace(size_bytes=min(extent.size_bytes, size_bytes)))
        size_bytes -= extent.size_bytes
    return tuple(kept)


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
