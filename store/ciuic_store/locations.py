"""Reads the files of a script's checkpoint from wherever they are: this pod, a peer or the store.

A `Location` is one pod's part in one place. A `Fetcher` tries the locations of each part in order, and remembers the
blocks that it has written, so an interrupted download continues.
"""

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from ciuic.system.huge_pages import allocate_huge_pages
from ciuic_store.backends.base import ObjectNotFoundError, StoreRejectedError, StoreUnreachableError
from ciuic_store.backends.transfers import count_copy_threads, run_concurrently
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, list_blocks
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, SaveKind, decode_part
from ciuic_store.shards import ShardReader
from ciuic_store.volume_watch import watch_volume

TASK_BYTES = 64 * BLOCK_BYTES

Result = TypeVar("Result")


class Block(NamedTuple):
    name: str
    span: range
    """The bytes of the file. It begins at a multiple of BLOCK_BYTES."""


class Location:
    """One pod's part in one place. Its methods raise DamagedCheckpointError, StoreError or TransferCanceledError."""

    def __init__(self, reader: ShardReader, rank: int, part: CheckpointPart | None = None) -> None:
        """Read the index, which is shard `rank` of the reader, unless `part` is given."""
        self._reader = reader
        self._rank = rank
        if part is None:
            if not reader.manifest.has_files:
                raise DamagedCheckpointError("it was not saved from a checkpoint directory")
            part = decode_part(b"".join(reader.read_original(rank).read(0)))
            if (part.checkpoint, part.nodes) != (reader.manifest.checkpoint, reader.manifest.shards[rank].world_size):
                raise DamagedCheckpointError("its file index belongs to another checkpoint")
        self.part = part
        self._offsets: dict[str, int] = {}
        if reader.chunk_key is None:
            offsets = part.list_offsets(reader.manifest.shards[rank].size_bytes)
            self._offsets = dict(zip(part.files, offsets, strict=False))
        elif not all(map(_is_stored_whole, part.files.values())):
            raise DamagedCheckpointError("its file index is inconsistent")

    def with_index(self, part: CheckpointPart) -> "Location":
        """Return this place with an index that has other paths for the same files."""
        return Location(self._reader, self._rank, part)

    def read(self, blocks: Sequence[Block]) -> Iterator[memoryview]:
        """Yield the verified bytes of each block. Neighbors share one request."""
        places = [self._locate(block) for block in blocks]
        pieces = self._download([piece for place in places for piece in place])
        for block, place in zip(blocks, places, strict=True):
            data = [next(pieces) for _ in place]
            yield self._verify(block, place, data[0] if len(data) == 1 else b"".join(data))
        next(pieces, None)  # This ends the transfer.

    def _download(self, pieces: Sequence[tuple[str, range]]) -> Iterator[memoryview]:
        requests: list[tuple[str, range]] = []
        members: list[list[range]] = []
        for key, span in pieces:
            last_key, last = requests[-1] if requests else ("", span)
            if (key, span.start) == (last_key, last.stop) and len(last) + len(span) <= BLOCK_BYTES:
                requests[-1] = key, range(last.start, span.stop)
                members[-1].append(span)
            else:
                requests.append((key, span))
                members.append([span])
        for spans, data in zip(members, self._reader.download(requests), strict=True):
            rest = memoryview(data)
            for span in spans:
                yield rest[: len(span)]
                rest = rest[len(span) :]

    def read_file(self, name: str, start: int = 0) -> Iterator[memoryview]:
        """Yield a file from the block that begins at `start`."""
        spans = list_blocks(self.part.files[name].version.size_bytes)
        return self.read([Block(name, span) for span in spans[start // BLOCK_BYTES :]])

    def read_start(self, name: str, size_bytes: int) -> bytes:
        """Return up to `size_bytes` of a file. They are not verified, because checksums cover whole blocks."""
        return self.read_span(name, range(min(size_bytes, self.part.files[name].version.size_bytes)))

    def read_span(self, name: str, span: range) -> bytes:
        """Return any bytes within a file, without verifying them."""
        return b"".join(self._download(self._locate(Block(name, span))))

    def _locate(self, block: Block) -> list[tuple[str, range]]:
        """Return the byte ranges of objects that make up a block. Only the last block of a log has several."""
        reader = self._reader
        if reader.chunk_key is None:
            start = self._offsets[block.name] + block.span.start
            return [(reader.key(self._rank), range(start, start + len(block.span)))]
        extents = self.part.files[block.name].extents
        starts = self._extent_starts.get(block.name, (0,))
        pieces = []
        for number in range(bisect.bisect_right(starts, block.span.start) - 1, len(extents)):
            if starts[number] >= block.span.stop:
                break
            chunk, offset, size_bytes = extents[number]
            wanted = slice(max(0, block.span.start - starts[number]), block.span.stop - starts[number])
            pieces.append((reader.chunk_key(chunk), range(offset, offset + size_bytes)[wanted]))
        if sum(len(span) for _, span in pieces) != len(block.span):
            raise DamagedCheckpointError(f"its file {block.name} is incomplete")
        return pieces

    @cached_property
    def _extent_starts(self) -> dict[str, Sequence[int]]:
        """The offset in its file of each extent, for the files that have several."""
        return {
            name: list(itertools.accumulate((extent.size_bytes for extent in entry.extents), initial=0))
            for name, entry in self.part.files.items()
            if len(entry.extents) > 1
        }

    def _verify(self, block: Block, place: Sequence[tuple[str, range]], data: bytes | memoryview) -> memoryview:
        """A file that was never uploaded has no checksums. Its pod checks its version after each read instead."""
        crc32s = self.part.files[block.name].crc32s
        number = block.span.start // BLOCK_BYTES
        crc32 = crc32s[number] if number < len(crc32s) else None
        return self._reader.verify(f"its file {block.name}", place, data, crc32)


def _is_stored_whole(entry: FileEntry) -> bool:
    size_bytes = entry.version.size_bytes
    has_checksums = len(entry.crc32s) == -(-size_bytes // BLOCK_BYTES)
    are_valid = all(extent.offset >= 0 and extent.size_bytes > 0 for extent in entry.extents)
    return has_checksums and are_valid and sum(extent.size_bytes for extent in entry.extents) == size_bytes


class Download(NamedTuple):
    """Bytes of a file in a pod's part that belong at the same offsets of an existing local file."""

    slot: int
    name: str
    span: range
    target: Path
    is_of_update: bool = False


Opener = Callable[[int], Location]
"""Opens the part of a slot in one kind of place."""


class Fetcher:
    """Reads one checkpoint. An error means that no place has worked, and is a delay if any of them may still work."""

    def __init__(self, *openers: Opener) -> None:
        self._openers = openers
        self._locations: dict[tuple[int, int], Location] = {}
        self._parts: dict[int, CheckpointPart] = {}
        self._updates: dict[int, Location] = {}
        """The update of slot N is read as if it were the part of the slot `~N`, which is negative."""
        self._written: set[tuple[Path, int]] = set()

    def read_parts(self) -> dict[int, CheckpointPart]:
        """Return the part of each pod by its slot."""
        first = self.read_part(0)
        parts = run_concurrently(self.read_part, range(first.nodes))
        if not parts or any((part.token, part.nodes) != (first.token, first.nodes) for part in parts):
            raise DamagedCheckpointError("its parts belong to different saves")
        return dict(enumerate(parts))

    def read_part(self, slot: int) -> CheckpointPart:
        if slot not in self._parts:
            self._parts[slot] = self._try_locations(slot, lambda location: location.part)
        return self._parts[slot]

    def add_update(self, slot: int, location: Location) -> None:
        """Name the place of the downloads with `is_of_update`. A peer may still serve the files of the checkpoint."""
        self._parts[~slot] = location.part
        self._updates[~slot] = location

    def download(self, downloads: Iterable[Download]) -> None:
        """Write the blocks that contain the wanted bytes. No block is written to a target twice; see `forget`."""
        tasks: list[tuple[int, dict[Block, Path]]] = []
        task_bytes = 0
        for slot, name, wanted, target, is_of_update in sorted(downloads, key=lambda item: (item[4], *item[:2])):
            if is_of_update:
                slot = ~slot
            whole = range(self.read_part(slot).files[name].version.size_bytes)
            for start in whole[wanted.start - wanted.start % BLOCK_BYTES : wanted.stop : BLOCK_BYTES]:
                if not tasks or tasks[-1][0] != slot or task_bytes >= TASK_BYTES:
                    tasks.append((slot, {}))
                    task_bytes = 0
                block = Block(name, whole[start : start + BLOCK_BYTES])
                if block not in tasks[-1][1]:
                    tasks[-1][1][block] = target
                    task_bytes += len(block.span)
        run_concurrently(
            lambda task: self._try_locations(task[0], partial(self._write, *task)), tasks, count_copy_threads()
        )

    def forget(self, targets: Iterable[Path]) -> None:
        """Note that some targets have been deleted or emptied."""
        gone = set(targets)
        if gone:
            self._written = {item for item in self._written if item[0] not in gone}

    def _write(self, slot: int, targets: dict[Block, Path], location: Location) -> None:
        blocks = [block for block, target in targets.items() if (target, block.span.start) not in self._written]
        for name in {block.name for block in blocks}:
            entry = location.part.files.get(name)
            if entry is None or entry.version != self._parts[slot].files[name].version:
                raise DamagedCheckpointError(f"its file {name} changed before it was uploaded")
        for block, data in zip(blocks, location.read(blocks), strict=True):
            with watch_volume(targets[block]), targets[block].open("r+b") as file:
                allocate_huge_pages(file.fileno(), block.span.start, block.span.stop)
                file.seek(block.span.start)
                file.write(data)
            self._written.add((targets[block], block.span.start))

    def _try_locations(self, slot: int, action: Callable[[Location], Result]) -> Result:
        if slot in self._updates:
            return action(self._updates[slot])
        delay: Exception | None = None
        damage: Exception | None = None
        for number, opener in enumerate(self._openers):
            try:
                if (slot, number) not in self._locations:
                    self._locations[slot, number] = opener(slot)
                return action(self._locations[slot, number])
            except (StoreUnreachableError, StoreRejectedError) as error:
                delay = error
            except DamagedCheckpointError as error:
                damage = error
            except ObjectNotFoundError as error:
                damage = damage or error
        raise delay or damage or DamagedCheckpointError("it is not in this pod, and there is no checkpoint.path")


# --- Downloads for users ---


class StoredFile(NamedTuple):
    """A file or symbolic link in a store. Its name and target are not trusted."""

    name: str
    size_bytes: int
    read: Callable[[int], Iterable[bytes | memoryview]]
    """Yields the content from an offset, which is a multiple of BLOCK_BYTES, and 0 unless the file has a version."""
    link: str = ""
    crc32s: tuple[int, ...] = ()
    """The checksum of each block, if they are known."""
    etag: str = ""
    """Without checksums, any text that changes with the content."""

    @property
    def has_version(self) -> bool:
        """Whether a later download can tell that the content is the same, and can therefore continue this one."""
        return bool(self.crc32s or self.etag)


def list_saved_files(reader: ShardReader, least_kind: SaveKind = SaveKind.FRAMEWORK) -> list[StoredFile]:
    """Return the files of a save of at least this kind, named relative to it, or else all files of the checkpoint.

    Raises DamagedCheckpointError, and so does reading a file.
    """
    locations = [Location(reader, slot) for slot in range(reader.manifest.world_size)]
    first = locations[0].part
    found: dict[str, Location] = {}
    for location in locations:
        for name, entry in location.part.script_files.items():
            is_wanted = first.kind < least_kind or entry.role is FileRole.SAVE
            if is_wanted and (name not in found or entry.step > found[name].part.files[name].step):
                found[name] = location
    prefix = f"{first.name}/"
    if first.kind < least_kind or not all(name.startswith(prefix) for name in found):
        prefix = ""
    files = []
    for name, location in found.items():
        entry = location.part.files[name]
        read = partial(location.read_file, name)
        path = name.removeprefix(prefix).lstrip("/")
        files.append(StoredFile(path, entry.version.size_bytes, read, entry.version.link, entry.crc32s))
    return files
