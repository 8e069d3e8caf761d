"""This pod's parts of the script's newest checkpoints, until the store has them and the script has saved again.

The script may delete or overwrite its files at any time. A hard link protects a file from deletion and costs nothing,
so each new file gets one. A file that the script is likely to overwrite is copied instead. Both yield to the script
before the volume fills, and a file that is not held is read from the original.
"""

import hashlib
import heapq
import logging
import os
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves import states
from ciuic_agent.saves.disk import Disk, copy_file, move_file, read_record
from ciuic_agent.saves.patterns import list_numbers
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, FileVersion, LocalPart, read_version
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartSummary

logger = logging.getLogger(__name__)

MAX_PARTS = 3
"""Older parts are discarded, which limits the disk space that they hold while uploads are slow or failing."""
MAX_SMALL_BYTES = 1024**2
"""A smaller file of a save is always copied."""
MAX_STAGED_FILES = 1000
"""Only this many of a save's largest files are staged. Copying 100,000 small files would take minutes."""
FINAL_UPDATE = CheckpointId(2**62, 0)
"""The other pods ask pod 0 for its final update under this name."""


class StagingArea:
    """A `PartHolder`.

    Methods that change it need `Disk.access`. Its mappings are replaced as a whole, so reads need none.
    """

    def __init__(self, disk: Disk, *, has_store: bool) -> None:
        self._disk = disk
        self._has_store = has_store
        self.parts: dict[CheckpointId, LocalPart] = {}
        self.stored: dict[CheckpointId, CheckpointPart] = {}
        """The parts that this pod has uploaded, with their places in the store."""
        self.uploading: CheckpointId | None = None
        """The checkpoint that slot 0 has told all pods to upload."""
        self.has_saved = False
        """Whether the script has saved in this pod, so that the pod has seen how much memory that takes."""
        self.final_update: LocalPart | None = None
        """In pod 0, the files as the last attempt has left them, if they differ from its checkpoint."""
        self._next: CheckpointPart | None = None
        self._held: dict[str, Path] = {}
        """The links and copies by `identify_file`."""
        self._backups: Set[str] = frozenset()
        """Those of them that are backups of open databases, and are needed even if no part has them."""
        self._states: Set[str] = frozenset()
        """The same for the hook's files that the next part may have."""

    def load(self) -> None:
        """Take over the parts that this slot's previous pod has left on the volume."""
        for root in self._disk.list_roots():
            self._held |= {path.stem: path for path in self._disk.get_own_dir(root).glob("held/*")}
        for path in self._disk.get_own_dir(self._disk.home).glob("*.part.json"):
            if (part := read_record(path, CheckpointPart)) is None:
                continue
            self.parts = self.parts | {part.checkpoint: self.view(part)}
            if stored := read_record(path.with_name(f"{part.checkpoint}.stored.json"), CheckpointPart):
                self.stored = self.stored | {part.checkpoint: stored}

    # --- Reading ---

    def list_pending(self) -> list[CheckpointId]:
        """Return the parts to upload, newest first. An upload makes the older ones unnecessary."""
        uploaded = max(self.stored, default=None)
        pending = [checkpoint for checkpoint in self.parts if uploaded is None or checkpoint > uploaded]
        return sorted(pending, reverse=True) if self._has_store else []

    def list_saved_paths(self) -> set[str]:
        return {local.part.get_path(name) for local in self.parts.values() for name in _list_saved(local.part)}

    def view(self, part: CheckpointPart) -> LocalPart:
        return LocalPart(part, self._disk.slot, partial(self._locate, part))

    def _locate(self, part: CheckpointPart, name: str) -> tuple[Path, FileVersion]:
        path = Path(part.root, name)
        entry = part.files[name]
        held = self.find_copy(str(path), entry)
        if held is None:
            return path, entry.version
        if held.suffix == ".copy":  # Some mounts cannot give a copy the time of its original.
            return held, read_version(held) or entry.version
        return held, entry.version

    def find_copy(self, path: str, entry: FileEntry) -> Path | None:
        """Return the intact link or copy of a file, if there is one."""
        held = self._held.get(identify_file(path, entry))
        present = read_version(held) if held else None
        if held is None or present is None:
            return None
        is_whole_copy = held.suffix == ".copy" and present.size_bytes == entry.version.size_bytes
        return held if present == entry.version or is_whole_copy else None

    def is_intact(self, checkpoint: CheckpointId) -> bool:
        local = self.parts[checkpoint]
        places = (local.locate(name) for name, entry in _list_saved(local.part).items() if not entry.version.link)
        return all(read_version(path) == version for path, version in places)

    def summarize(self, checkpoint: CheckpointId) -> PartSummary:
        return PartSummary(self._get(checkpoint).shard.record, persist=True)

    def read_range(self, checkpoint: CheckpointId, part: range) -> memoryview:
        return self._get(checkpoint).read_stream(part)

    def find_part(self, checkpoint: CheckpointId) -> LocalPart | None:
        return self.final_update if checkpoint == FINAL_UPDATE else self.parts.get(checkpoint)

    def _get(self, checkpoint: CheckpointId) -> LocalPart:
        if (local := self.find_part(checkpoint)) is None:
            raise SnapshotNotFoundError(f"checkpoint {checkpoint} is not in this pod")
        return local

    # --- Adding ---

    def hold(self, part: CheckpointPart, overwritten: Set[str]) -> bool:
        """Protect the files of the next part, and return whether its save is still intact.

        `overwritten` names need a copy.
        """
        self._next = part
        self.has_saved = True
        new = {}
        copied = []
        own_step = [item for item in part.files.items() if item[1].step == part.checkpoint.step]
        for name, entry in heapq.nlargest(MAX_STAGED_FILES, own_step, key=lambda item: item[1].version.size_bytes):
            path = part.get_path(name)
            size_bytes = entry.version.size_bytes
            if not size_bytes or self.find_copy(path, entry):
                continue
            new[path] = entry
            if name in overwritten or size_bytes <= MAX_SMALL_BYTES:
                copied.append(path)
        copy_bytes = sum(new[path].version.size_bytes for path in copied)
        if copied and not self._disk.has_room(copy_bytes, part.count_saved_bytes()):
            logger.info("checkpoint %s is not copied, because the script needs the space", part.checkpoint)
            copied = []
        for path in new.keys() - copied:
            self._create(path, new[path], ".link", os.link)
        for path in sorted(copied, key=lambda path: new[path].version.size_bytes):
            self._create(path, new[path], ".copy", copy_file)
        saved = {path: entry for path, entry in new.items() if entry.role is FileRole.SAVE}
        return all(self.find_copy(path, entry) or read_version(path) == entry.version for path, entry in saved.items())

    def hold_again(self, checkpoint: CheckpointId) -> None:
        """Protect a part after `release_duplicates`. The script may overwrite a save whose name lacks its step."""
        part = self.parts[checkpoint].part
        has_step = part.script_step in list_numbers([part.name])
        self.hold(part, set() if has_step else _list_saved(part).keys())
        self.has_saved = False

    def _create(self, path: str, entry: FileEntry, suffix: str, create: Callable[[Path, Path], object]) -> None:
        held = self._disk.get_own_dir(path) / "held" / f"{identify_file(path, entry)}{suffix}"
        with suppress(OSError):
            held.parent.mkdir(parents=True, exist_ok=True)
            create(Path(path), held)
            if read_version(path) == entry.version:
                self._held[held.stem] = held
                return
        with suppress(OSError):
            held.unlink()

    def hold_states(self, entries: Mapping[str, FileEntry]) -> dict[str, FileEntry]:
        """Link or copy the hook's files, and return the entries of those that are intact. The hook never edits one."""
        for name, entry in entries.items():
            source = states.get_path(self._disk, name)
            if self.find_copy(name, entry) is None:
                held = source.parent.with_name("held") / f"{identify_file(name, entry)}.copy"
                with suppress(OSError):
                    held.parent.mkdir(parents=True, exist_ok=True)
                    copy_file(source, held, may_link=True)
                    self._held[held.stem] = held
        self._states = {identify_file(name, entry) for name, entry in entries.items()}
        return {name: entry for name, entry in entries.items() if self.find_copy(name, entry)}

    def has_room(self, copy_bytes: int) -> bool:
        """Return whether a copy leaves the script enough space for its saves, or for as much as is copied."""
        save_bytes = self.parts[max(self.parts)].saved_bytes if self.parts else 0
        return self._disk.has_room(copy_bytes, max(save_bytes, copy_bytes))

    def add_backup(self, path: str, entry: FileEntry, backup: Path) -> None:
        """Take over a file that is read in place of this version of a database."""
        held = self._disk.get_own_dir(path) / "held" / f"{identify_file(path, entry)}.copy"
        move_file(backup, held)
        self._held[held.stem] = held
        self._backups = {*self._backups, held.stem}

    def keep_backups(self, keys: Set[str]) -> None:
        """Delete the other backups, unless a part needs them."""
        if keys != self._backups:
            self._backups = keys
            self._release_unneeded()

    def add(self, part: CheckpointPart, *, is_stored: bool = False) -> None:
        """Offer a part for uploads and restores, once all pods have theirs."""
        self._disk.write_record(f"{part.checkpoint}.part.json", msgspec.json.encode(part))
        if is_stored:
            self._record_upload(part)
        self.parts = self.parts | {part.checkpoint: self.view(part)}
        self._next = None
        kept = {*sorted(self.parts)[-MAX_PARTS:], self.uploading, max(self.stored, default=None)}
        self.discard(lambda checkpoint: checkpoint not in kept)

    def mark_uploaded(self, stored: CheckpointPart) -> None:
        if stored.checkpoint in self.parts:
            self._record_upload(stored)
            self._release_unneeded()

    def _record_upload(self, stored: CheckpointPart) -> None:
        self._disk.write_record(f"{stored.checkpoint}.stored.json", msgspec.json.encode(stored))
        self.stored = self.stored | {stored.checkpoint: stored}

    # --- Deleting. The script's own files are never affected. ---

    def discard(self, is_unwanted: Callable[[CheckpointId], bool]) -> None:
        unwanted = set(filter(is_unwanted, self.parts))
        self.parts = {checkpoint: local for checkpoint, local in self.parts.items() if checkpoint not in unwanted}
        self.stored = {checkpoint: part for checkpoint, part in self.stored.items() if checkpoint not in unwanted}
        for checkpoint in unwanted:
            for kind in ("part", "stored"):
                with suppress(OSError):
                    (self._disk.get_own_dir(self._disk.home) / f"{checkpoint}.{kind}.json").unlink()
        self._release_unneeded()

    def _release_unneeded(self) -> None:
        """Keep the files of the parts that the store lacks, and those of the newest one, to undo a torn overwrite."""
        keeps_older = not self._has_store and self._disk.host.holds_older_saves
        needed = self.parts.keys() if keeps_older else {*self.list_pending(), *self._list_newest()}
        parts = [self.parts[checkpoint].part for checkpoint in needed]
        if self._next is not None:
            parts.append(self._next)
        self.release(self._held.keys() - self._backups - {key for part in parts for key in _list_keys(part)})

    def _list_newest(self) -> list[CheckpointId]:
        """Return the newest part, and the one before it if the job may have to fall back to that."""
        newest = sorted(self.parts)[-2:]
        return newest if newest and self.parts[newest[-1]].part.may_be_torn else newest[-1:]

    def make_room(self) -> None:
        """Give up links and copies, those of older parts first, while the script's next save would not fit."""
        if not self.parts or not self._held:
            return
        newest = self.parts[max(self.parts)]
        if self._disk.measure_free_bytes() >= newest.saved_bytes:
            return
        occupying = {key for key, path in self._held.items() if path.exists() and path.stat().st_nlink == 1}
        occupying -= self._list_state_keys()
        for keys in (occupying - _list_keys(newest.part), occupying):
            if keys and self._disk.measure_free_bytes(is_exact=True) < newest.saved_bytes:
                logger.info(
                    "deleting %s links and copies of checkpoints, because the script needs the space", len(keys)
                )
                self.release(keys)

    def release_duplicates(self) -> None:
        """Keep only the files of the newest save that the script has since overwritten or deleted."""
        needed = set()
        for checkpoint in self._list_newest():
            part = self.parts[checkpoint].part
            for name, entry in _list_saved(part).items():
                if read_version(part.get_path(name)) != entry.version:
                    needed.add(identify_file(part.get_path(name), entry))
        self.release(self._held.keys() - needed)

    def _list_state_keys(self) -> Set[str]:
        """Return the keys of the hook's files. They have no lasting original, so they last as long as their part."""
        entries = (item for local in self.parts.values() for item in local.part.files.items())
        return self._states | {identify_file(name, entry) for name, entry in entries if entry.role is FileRole.STATE}

    def release(self, keys: Set[str]) -> None:
        keys = keys - self._list_state_keys()
        before = self._held
        self._held = {key: path for key, path in self._held.items() if key not in keys}
        for key in before.keys() & keys:
            with suppress(OSError):
                before[key].unlink()


def identify_file(path: str, entry: FileEntry) -> str:
    """Return the name, without a suffix, of the link or copy that holds this version of a file."""
    return hashlib.sha256(repr((path, tuple(entry.version), entry.step)).encode()).hexdigest()[:24]


def _list_keys(part: CheckpointPart) -> set[str]:
    return {identify_file(part.get_path(name), entry) for name, entry in part.files.items()}


def _list_saved(part: CheckpointPart) -> dict[str, FileEntry]:
    return {name: entry for name, entry in part.files.items() if entry.role.is_needed}
