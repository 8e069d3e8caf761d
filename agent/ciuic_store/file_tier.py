"""Keeps one slot's parts of automatic saves as ordinary files, in memory or on a local disk.

<checkpoint>/files/        the files, as the ranks have written them
<checkpoint>/record.json   their index and checksums. A part exists if and only if this file does.
<checkpoint>/persist       the part must be uploaded, and `uploaded` follows when that has ended

Peers and the store read a part as the archive of `ciuic_store.archive`, which is only a view of these files.

Nothing is locked. The ranks may delete or reuse any part except the newest, so a reader relies on the checksums.
"""

import os
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import msgspec

from ciuic.ipc.save_requests import RECORD_FILE
from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.archive import ArchiveReader, FileChangedError, FileTree, Part, read_index
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord
from ciuic_store.shards import ShardReader, Span, list_blocks
from ciuic_store.snapshots.checksum import MAX_THREADS
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartSummary, Shard

PARTIAL_PREFIX = "partial-"
MAX_PARTS = 2
"""The previous part is kept, because the newest one may not have reached its peer when a pod is lost."""


class _Header(NamedTuple):
    checkpoint: CheckpointId
    persist: bool
    upload_finished: bool


class _Record(msgspec.Struct, frozen=True):
    part: Part
    crc32s: tuple[int, ...]


class FileTier:
    """A `PartTier`. Of its other methods, `add`, `verify`, `move` and `sweep` take time."""

    def __init__(self, directories: Sequence[Path], slot: int, nodes: int, find_room: Callable[[int], Path]) -> None:
        """`find_room` returns the one of `directories` that has room for a number of bytes, or raises MemoryTierFull."""
        self._directories = directories
        self._find_room = find_room
        self.slot = slot
        self._nodes = nodes
        self.part_bytes: int | None = None
        """The size of the last part that was offered to this tier, even if it did not fit."""

    # --- Reading ---

    def list_snapshots(self) -> list[_Header]:
        headers = []
        for checkpoint, path in self._find_parts().items():
            headers.append(_Header(checkpoint, (path / "persist").exists(), (path / "uploaded").exists()))
        return sorted(headers, reverse=True)

    def get_files_dir(self, checkpoint: CheckpointId) -> Path:
        return self._locate(checkpoint) / "files"

    def summarize(self, checkpoint: CheckpointId) -> PartSummary:
        record, archive = self._open(checkpoint)
        shard = ShardRecord(
            rank=self.slot,
            world_size=self._nodes,
            checkpoint=checkpoint,
            size_bytes=archive.size_bytes,
            crc32s=record.crc32s,
            is_automatic=True,
        )
        return PartSummary(shard, (self._locate(checkpoint) / "persist").exists())

    def read_range(self, checkpoint: CheckpointId, part: range) -> memoryview:
        _, archive = self._open(checkpoint)
        try:
            return archive.read_range(range(archive.size_bytes)[part.start : part.stop])
        except FileChangedError as error:
            raise SnapshotNotFoundError(f"the file {error} of checkpoint {checkpoint} has changed") from error

    @contextmanager
    def open_shard(self, checkpoint: CheckpointId, is_needed: Callable[[], bool]) -> Iterator[Shard]:
        try:
            shard = self.summarize(checkpoint).record
            archive = _view_files(self._open(checkpoint)[0].part, self.get_files_dir(checkpoint), is_needed)
        except SnapshotNotFoundError:
            self.finish_upload(checkpoint)  # A part with an unreadable record would stay pending.
            raise
        archive.crc32 = shard.crc32
        yield Shard(shard, archive)

    def verify(self, checkpoint: CheckpointId) -> None:
        """Raise DamagedCheckpointError unless the files of a part are intact."""
        with suppress(FileChangedError):
            record, archive = self._open(checkpoint)
            if _compute_checksums(archive) == record.crc32s:
                return
        raise DamagedCheckpointError(f"the part of pod {self.slot} fails its checksum")

    def _open(self, checkpoint: CheckpointId) -> tuple[_Record, ArchiveReader]:
        path = self._locate(checkpoint)
        try:
            return _load_record(path, (path / RECORD_FILE).stat().st_mtime_ns)
        except (FileNotFoundError, msgspec.DecodeError) as error:
            raise SnapshotNotFoundError(f"the index of checkpoint {checkpoint} cannot be read") from error

    def _locate(self, checkpoint: CheckpointId) -> Path:
        for directory in self._directories:
            if (directory / str(checkpoint) / RECORD_FILE).exists():
                return directory / str(checkpoint)
        raise SnapshotNotFoundError(f"checkpoint {checkpoint} of pod {self.slot} is not in this pod")

    def _find_parts(self) -> dict[CheckpointId, Path]:
        parts = {}
        for path in self._list_entries():
            if (checkpoint := CheckpointId.parse(path.name)) is not None and (path / RECORD_FILE).exists():
                parts[checkpoint] = path
        return parts

    def _list_entries(self) -> list[Path]:
        entries: list[Path] = []
        for directory in self._directories:
            with suppress(FileNotFoundError):
                entries += directory.iterdir()
        return entries

    # --- Writing. A part is prepared beside the tier's directory, and then enters it with one rename. ---

    def add(self, part: Part, directory: Path) -> None:
        """Take over the files in `part.root`, which is on the volume of `directory`. Raises FileChangedError or OSError."""
        archive = _view_files(part, Path(part.root))
        self.part_bytes = archive.size_bytes
        record = _Record(part, _compute_checksums(archive))
        # The ranks begin their next save once the directory of this one is empty, and must find this part by then.
        partial = Path(part.root).with_name("partial")
        try:
            partial.mkdir()
            Path(part.root).rename(partial / "files")
            for header in self.list_snapshots()[MAX_PARTS - 1 :]:
                self.discard(header.checkpoint)
            _commit(partial, record, directory)
        finally:
            shutil.rmtree(partial, ignore_errors=True)

    def receive(self, reader: ShardReader, rank: int, *, persist: bool) -> None:
        index, shard = read_index(reader, rank), reader.manifest.shards[rank]
        tree = FileTree({f"/{name}": version for name, version in index.part.files.items()})
        has_plain_files = not index.part.carried and not any(tree.is_directory(f"/{name}") for name in index.part.files)
        if index.references or not has_plain_files or index.part.checkpoint != shard.checkpoint:
            raise DamagedCheckpointError(f"the part of pod {self.slot} is not this automatic save")
        self.part_bytes = shard.size_bytes
        self.sweep()
        directory = self._find_room(shard.size_bytes)
        with _preparing(directory) as partial:
            spans, times_ns = [], {}
            for name, version in index.part.files.items():
                path = partial / "files" / name
                path.parent.mkdir(parents=True, exist_ok=True)
                if version.link:
                    path.symlink_to(version.link)
                else:
                    path.touch(exist_ok=False)
                    spans.append(Span(rank, index.offsets[name], version.size_bytes, path))
                    times_ns[path] = version.modified_ns
            reader.copy_spans(spans)
            for path, time_ns in times_ns.items():
                os.utime(path, ns=(time_ns, time_ns))
            if persist:
                (partial / "persist").touch()
            _commit(partial, _Record(index.part, shard.crc32s), directory)

    def move(self, source: Path, target: Path) -> None:
        """Move the parts from one of the tier's directories to another. Raises OSError."""
        for path in self._find_parts().values():
            if path.parent != source:
                continue
            with _preparing(target) as partial:
                try:
                    shutil.copytree(path, partial, symlinks=True, dirs_exist_ok=True)
                except OSError:
                    if (path / RECORD_FILE).exists():
                        raise
                if (path / RECORD_FILE).exists():  # Otherwise the ranks have begun to reuse its files.
                    partial.rename(target / path.name)
            (path / RECORD_FILE).unlink(missing_ok=True)
            self.sweep()

    def request_upload(self, checkpoint: CheckpointId) -> None:
        with suppress(SnapshotNotFoundError, FileNotFoundError):
            (self._locate(checkpoint) / "persist").touch()

    def finish_upload(self, checkpoint: CheckpointId) -> None:
        with suppress(SnapshotNotFoundError, FileNotFoundError):
            (self._locate(checkpoint) / "uploaded").touch()

    # --- Deleting ---

    def discard(self, checkpoint: CheckpointId) -> bool:
        """Stop listing a part. Freeing its space takes seconds, so that is left to `sweep`."""
        for directory in self._directories:
            (directory / str(checkpoint) / RECORD_FILE).unlink(missing_ok=True)
        return True

    def sweep(self) -> None:
        for path in self._list_entries():
            if not (path / RECORD_FILE).exists():
                shutil.rmtree(path, ignore_errors=True)


@contextmanager
def _preparing(directory: Path) -> Iterator[Path]:
    """Provide an empty directory on the volume of a tier's directory, and delete it unless the block renames it."""
    directory.mkdir(parents=True, exist_ok=True)
    partial = Path(tempfile.mkdtemp(prefix=PARTIAL_PREFIX, dir=directory.parent))
    try:
        yield partial
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _commit(partial: Path, record: _Record, directory: Path) -> None:
    (partial / RECORD_FILE).write_bytes(msgspec.json.encode(record))
    directory.mkdir(exist_ok=True)
    partial.rename(directory / str(record.part.checkpoint))


@lru_cache(2 * MAX_PARTS)
def _load_record(path: Path, _modified_ns: int) -> tuple[_Record, ArchiveReader]:
    record = msgspec.json.decode((path / RECORD_FILE).read_bytes(), type=_Record)
    return record, _view_files(record.part, path / "files")


def _view_files(part: Part, root: Path, is_needed: Callable[[], bool] = lambda: True) -> ArchiveReader:
    return ArchiveReader(part, lambda name: (root / name, part.files[name]), is_needed)


def _compute_checksums(archive: ArchiveReader) -> tuple[int, ...]:
    with ThreadPoolExecutor(min(MAX_THREADS, count_usable_cpus()), "checksum") as threads:
        return tuple(threads.map(lambda block: zlib.crc32(archive.read_range(block)), list_blocks(archive.size_bytes)))
