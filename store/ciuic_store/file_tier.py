"""Keeps one slot's parts of automatic saves as ordinary files, in memory or on a local disk.

<checkpoint>/files/        the files, as the ranks have written them
<checkpoint>/record.json   their index and checksums. A part exists if and only if this file does.
<checkpoint>/persist       the part must be uploaded, and `uploaded` follows when that has ended

Nothing is locked. The ranks may delete or reuse any part except the newest, so a reader relies on the checksums.
A received part overwrites the files of the one that it replaces, because new pages cost more than the copy into them.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ciuic.ipc.save_requests import RECORD_FILE
from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.transfers import count_copy_threads, run_concurrently
from ciuic_store.locations import Download, Fetcher, Location
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, list_blocks
from ciuic_store.parts import (
    CheckpointPart,
    FileChangedError,
    FileTree,
    FileVersion,
    LocalPart,
    apply_version,
    list_versions,
)
from ciuic_store.shards import ShardReader
from ciuic_store.snapshots import checksum
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartSummary

PARTIAL_PREFIX = "partial-"
MAX_PARTS = 2
"""The previous part is kept, because the newest one may not have reached its peer when a pod is lost."""


class _Header(NamedTuple):
    checkpoint: CheckpointId
    persist: bool
    pending: bool


class _Record(msgspec.Struct, frozen=True):
    index: msgspec.Raw
    crc32: int


class FileTier:
    """A `PartTier`. Of its other methods, `add`, `verify`, `move` and `sweep` take time."""

    def __init__(self, directories: Sequence[Path], slot: int, find_room: Callable[[int, Path | None], Path]) -> None:
        """`find_room` returns the one of `directories` that has room for a number of bytes once a discarded part is
        gone, or raises MemoryTierFull."""
        self._directories = directories
        self._find_room = find_room
        self._reusable: set[Path] = set()
        """The received parts that no rank has seen. A script may map a restored file for as long as it runs."""
        self.slot = slot
        self.part_bytes: int | None = None
        """The size of the last part that was offered to this tier, even if it did not fit."""

    # --- Reading ---

    def list_snapshots(self) -> list[_Header]:
        headers = []
        for checkpoint, path in self._find_parts().items():
            persist = (path / "persist").exists()
            headers.append(_Header(checkpoint, persist, persist and not (path / "uploaded").exists()))
        return sorted(headers, reverse=True)

    def get_files_dir(self, checkpoint: CheckpointId) -> Path:
        """Return the place of a part's files. They may be linked, so they are never overwritten from now on."""
        self._reusable.difference_update([directory / str(checkpoint) for directory in self._directories])
        return self._locate(checkpoint) / "files"

    def summarize(self, checkpoint: CheckpointId) -> PartSummary:
        return PartSummary(self.open(checkpoint).shard.record, (self._locate(checkpoint) / "persist").exists())

    def read_range(self, checkpoint: CheckpointId, part: range) -> memoryview:
        return self.open(checkpoint).read_stream(part)

    def verify(self, checkpoint: CheckpointId, names: Iterable[str]) -> None:
        """Raise DamagedCheckpointError unless these files of a part are intact."""
        with suppress(FileChangedError):
            local = self.open(checkpoint)
            expected = {name: local.part.files[name].crc32s for name in names}
            if _compute_checksums(local, expected) == expected:
                return
        raise DamagedCheckpointError(f"the part of pod {self.slot} fails its checksum")

    def open(self, checkpoint: CheckpointId) -> LocalPart:
        path = self._locate(checkpoint)
        try:
            return _load_part(path, self.slot, (path / RECORD_FILE).stat().st_mtime_ns)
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

    def add(self, part: CheckpointPart, directory: Path) -> None:
        """Take over the files in `part.root`, which is on the volume of `directory`.

        Raises FileChangedError or OSError.
        """
        self.part_bytes = part.list_offsets(0)[-1]
        crc32s = _compute_checksums(_view_files(part, self.slot, Path(part.root)), part.files)
        part = replace(part, files={name: replace(entry, crc32s=crc32s[name]) for name, entry in part.files.items()})
        # The ranks begin their next save once the directory of this one is empty, and must find this part by then.
        partial = Path(part.root).with_name("partial")
        try:
            partial.mkdir()
            Path(part.root).rename(partial / "files")
            for header in self.list_snapshots()[MAX_PARTS - 1 :]:
                self.discard(header.checkpoint)
            _commit(partial, part, directory)
        finally:
            shutil.rmtree(partial, ignore_errors=True)

    def receive(self, reader: ShardReader, *, persist: bool) -> None:
        fetcher = Fetcher(lambda _: Location(reader, 0))
        part = fetcher.read_part(0)
        tree = FileTree({f"/{name}": entry.version for name, entry in part.files.items()})
        if not part.is_automatic or any(name.startswith("/") or tree.is_directory(f"/{name}") for name in part.files):
            raise DamagedCheckpointError(f"the part of pod {self.slot} is not this automatic save")
        self.part_bytes = part.list_offsets(0)[-1]
        replaced = self._take_reusable()
        self.sweep(spared=replaced)
        directory = self._find_room(self.part_bytes, replaced)
        with _preparing(directory) as partial:
            reused = set[str]()
            if replaced is not None and replaced.parent == directory:
                reused = _reuse_files(replaced / "files", partial / "files", part)
            self.sweep()
            downloads = []
            for name, entry in part.files.items():
                path = partial / "files" / name
                path.parent.mkdir(parents=True, exist_ok=True)
                if entry.version.link:
                    path.symlink_to(entry.version.link)
                else:
                    path.touch(exist_ok=name in reused)
                    downloads.append(Download(0, name, range(entry.version.size_bytes), path))
            fetcher.download(downloads)
            for download in downloads:
                apply_version(download.target, part.files[download.name].version)
            if persist:
                (partial / "persist").touch()
            self._reusable.add(directory / str(part.checkpoint))
            _commit(partial, part, directory)

    def _take_reusable(self) -> Path | None:
        """Return a discarded part whose files may be overwritten, unless a sweep has deleted it."""
        discarded = [path for path in self._reusable.copy() if not (path / RECORD_FILE).exists()]
        self._reusable.difference_update(discarded)
        return next(filter(Path.exists, discarded), None)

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

    def sweep(self, spared: Path | None = None) -> None:
        for path in self._list_entries():
            if path != spared and not (path / RECORD_FILE).exists():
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


def _reuse_files(source: Path, target: Path, part: CheckpointPart) -> set[str]:
    """Give the large files of a part the pages of those in `source`, and return the names that got some.

    Names change with the step, so the files are paired by size.
    """
    reused = set()
    with suppress(FileNotFoundError):  # Another thread may be sweeping `source`.
        old = _list_large_files(list_versions(source))
        new = _list_large_files({name: entry.version for name, entry in part.files.items()})
        for (_, old_name), (size_bytes, name) in zip(old, new, strict=False):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            os.truncate((source / old_name).rename(target / name), size_bytes)
            reused.add(name)
    return reused


def _list_large_files(versions: Mapping[str, FileVersion]) -> list[tuple[int, str]]:
    """Return the size and name of each regular file that has a whole block, largest first."""
    sizes = ((version.size_bytes, name) for name, version in versions.items() if not version.link)
    return sorted((item for item in sizes if item[0] >= BLOCK_BYTES), reverse=True)


def _commit(partial: Path, part: CheckpointPart, directory: Path) -> None:
    index = msgspec.json.encode(part)
    (partial / RECORD_FILE).write_bytes(msgspec.json.encode(_Record(msgspec.Raw(index), checksum.crc32(index))))
    directory.mkdir(exist_ok=True)
    partial.rename(directory / str(part.checkpoint))


@lru_cache(2 * MAX_PARTS)
def _load_part(path: Path, slot: int, _modified_ns: int) -> LocalPart:
    record = msgspec.json.decode((path / RECORD_FILE).read_bytes(), type=_Record)
    if checksum.crc32(record.index) != record.crc32:
        raise SnapshotNotFoundError(f"the index in {path} fails its checksum")
    return _view_files(msgspec.json.decode(record.index, type=CheckpointPart), slot, path / "files")


def _view_files(part: CheckpointPart, slot: int, root: Path) -> LocalPart:
    return LocalPart(part, slot, lambda name: (root / name, part.files[name].version))


def _compute_checksums(local: LocalPart, names: Iterable[str]) -> dict[str, tuple[int, ...]]:
    blocks = {name: list_blocks(local.part.files[name].version.size_bytes) for name in names}
    reads = [(name, block) for name in blocks for block in blocks[name]]
    crc32s = iter(run_concurrently(lambda read: checksum.crc32(local.read_file(*read)), reads, count_copy_threads()))
    return {name: tuple(next(crc32s) for _ in blocks[name]) for name in blocks}
