"""The checkpoints that are staged on this pod's volumes, and this pod's share of their upload."""

import heapq
import logging
import shutil
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ciuic_agent.directories.volume import StagedPart, Volume, count_saved_bytes
from ciuic_api.names import SPARE
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.archive import FileVersion, Part, read_version

logger = logging.getLogger(__name__)

MAX_PARTS = 3
"""Older parts are discarded, which limits the disk space that they hold while uploads are slow or failing."""


class LocalPart(NamedTuple):
    """A staged part and the volume that holds it."""

    volume: Volume
    record: StagedPart

    @property
    def part(self) -> Part:
        return self.record.part


class PartInventory:
    """A cache of the volumes' records. The event loop reads `complete` and `pending`, which are replaced as a whole."""

    def __init__(self, *, has_store: bool) -> None:
        self._has_store = has_store
        self._parts: dict[CheckpointId, LocalPart] = {}
        self._upload_counts: dict[CheckpointId, int] = {}
        self.complete: tuple[CheckpointId, ...] = ()
        """The checkpoints whose part on this pod's volume is staged or uploaded, newest first."""
        self.pending: dict[CheckpointId, LocalPart] = {}
        """The parts of which this pod has yet to upload its share."""
        self.preferred: CheckpointId | None = None
        """The oldest part that some pods of the volume have uploaded and others have not. They must not skip it."""
        self.uploading: CheckpointId | None = None
        """The part whose upload began most recently."""

    def get(self, checkpoint: CheckpointId) -> LocalPart | None:
        return self._parts.get(checkpoint)

    def refresh(self, volumes: Iterable[Volume], slot: int) -> None:
        """Reload the records, including those in directories that earlier attempts have used. A spare may get any slot."""
        earlier_volumes = [local.volume for local in self._parts.values()]
        by_root = {volume.root: volume for volume in (*earlier_volumes, *volumes)}
        parts = {}
        for volume in by_root.values():
            for checkpoint in volume.list_parts():
                known = self._parts.get(checkpoint)
                record = known.record if known else volume.read_part(checkpoint)
                if record is not None and slot in (SPARE, *record.part.slots):
                    parts[checkpoint] = LocalPart(volume, record)
        self._parts = parts
        self.pending = {checkpoint: local for checkpoint, local in parts.items() if self._must_upload(local, slot)}
        self._upload_counts = {checkpoint: self._count_uploads(checkpoint) for checkpoint in parts}
        begun = [checkpoint for checkpoint in parts if self._upload_counts[checkpoint]]
        self.preferred = min((checkpoint for checkpoint in begun if not self.is_uploaded(checkpoint)), default=None)
        self.complete = tuple(sorted(parts, reverse=True))

    def _must_upload(self, local: LocalPart, slot: int) -> bool:
        if not self._has_store or slot == SPARE:
            return False
        return not local.volume.get_upload_file(local.part.checkpoint, slot).exists()

    def _count_uploads(self, checkpoint: CheckpointId) -> int:
        """Return the number of uploaded shares. Each pod asks often, so the volume is not read once all are there."""
        if checkpoint in self._upload_counts and self.is_uploaded(checkpoint):
            return self._upload_counts[checkpoint]
        return self._parts[checkpoint].volume.count_uploads(checkpoint)

    def is_uploaded(self, checkpoint: CheckpointId) -> bool:
        """Return whether all pods of the volume had uploaded their share at the last `refresh`."""
        return self._upload_counts[checkpoint] == len(self._parts[checkpoint].part.slots)

    def prune(self, protected: Iterable[CheckpointId | None]) -> None:
        """Discard old parts, and free the space of uploaded ones. The newest keeps its copies to undo a torn overwrite."""
        if not self.complete:
            return
        newest = self._parts[self.complete[0]].part
        kept = {*self.complete[:MAX_PARTS], *protected, self.uploading, self.preferred, newest.fallback}
        for checkpoint in self.complete[1:]:
            volume = self._parts[checkpoint].volume
            if checkpoint not in kept:
                volume.discard(checkpoint)
            elif self.is_uploaded(checkpoint):
                volume.release(checkpoint)

    def make_room(self) -> None:
        """Give up staged files, oldest first, while the script's next save would not fit on the volume."""
        if not self.complete:
            return
        newest = self._parts[self.complete[0]]
        for checkpoint in reversed(self.complete):
            if newest.volume.measure_free_bytes() >= count_saved_bytes(newest.part):
                return
            volume, record = self._parts[checkpoint]
            if not volume.holds_space(record):
                continue
            is_newest, saved = checkpoint == self.complete[0], record.part.files.keys() - record.part.carried
            if self.is_uploaded(checkpoint) or (is_newest and not self._has_store):
                volume.release(checkpoint)
            elif not is_newest:
                volume.discard(checkpoint)
            elif not any((volume.root / name).exists() for name in saved):
                volume.discard(checkpoint)  # The script deletes a save before it writes the next one.

    def keep_abandoned(self, abandoned: Sequence[CheckpointId]) -> None:
        """Keep the staged files of checkpoints that the store lacks and cannot pin, in place of those of an earlier series."""
        for checkpoint in abandoned:
            if checkpoint not in self._parts or self.is_uploaded(checkpoint):
                continue
            volume = self._parts[checkpoint].volume
            directory = volume.state / "abandoned"
            directory.mkdir(exist_ok=True)
            for path in directory.iterdir():
                if CheckpointId.parse(path.name) not in abandoned:
                    shutil.rmtree(path, ignore_errors=True)
            with suppress(FileNotFoundError):  # Another pod or an earlier attempt has moved it.
                volume.get_staging_dir(checkpoint).rename(directory / str(checkpoint))
                logger.warning("checkpoint %s could not be loaded, and is kept in %s", checkpoint, directory)

    def find_copy(self, path: str, version: FileVersion, *, is_independent: bool = False) -> Path | None:
        """Return an intact staged file with this version. With `is_independent`, it is not a link to the original."""
        for checkpoint, (volume, record) in self._parts.items():
            name = path.removeprefix(f"{record.part.root}/")
            copy = volume.get_staged_path(checkpoint, name)
            is_intact = record.part.files.get(name) == version and read_version(copy) == record.staged[name]
            if is_intact and not (is_independent and copy.samefile(path)):
                return copy
        return None


def select_share(part: Part, slot: int) -> Part:
    """Return the files that one pod of a shared volume uploads.

    Saved files are balanced by size. A carried file always goes to the same pod, which can then refer to its last upload.
    """
    owners = {name: part.slots[zlib.crc32(name.encode()) % len(part.slots)] for name in part.carried}
    loads = [(0, candidate) for candidate in part.slots]
    largest_first = sorted(part.files.keys() - part.carried, key=lambda name: (-part.files[name].size_bytes, name))
    for name in largest_first:
        load_bytes, owners[name] = heapq.heappop(loads)  # The pod with the fewest bytes so far takes the next file.
        heapq.heappush(loads, (load_bytes + part.files[name].size_bytes, owners[name]))
    files = {name: version for name, version in part.files.items() if owners[name] == slot}
    digests = part.digests if slot == part.slots[0] else ()
    return replace(part, files=files, carried=part.carried.intersection(files), digests=digests)
