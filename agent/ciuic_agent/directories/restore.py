"""Puts a checkpoint into the script's directories, while no rank is running.

On each volume, one pod is elected to roll the directory back, and the others wait for it. It compares the directory with the
checkpoint's plan (see `restore_plan.py`), moves aside what must make way, and writes the files that are missing or outdated.

Only two kinds of files are moved aside: those of a save that was seen unfinished, and those of a newer save in the
checkpoint's own series. Every other file stays as the crash has left it, as it would in a plain Job. Even a newer save stays
unless `_must_rewind` has a reason, because it may be complete although the agent never saw it end.
"""

import logging
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ciuic_agent.directories.changes import MAIN_FILE_FRACTION, Listing, pick_files
from ciuic_agent.directories.contents import FileReader, Kind
from ciuic_agent.directories.names import (
    is_pointer,
    is_within,
    is_within_any,
)
from ciuic_agent.directories.restore_plan import Downloader, RestoredFile, RestorePlan, create_files
from ciuic_agent.directories.series import Name, SeriesCatalog, get_template
from ciuic_agent.directories.volume import RestoreRecord, Volume, list_parents
from ciuic_api.wire.lineage import is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.archive import FileVersion, SeriesEvidence, read_version
from ciuic_store.backends.transfers import TransferCanceledError

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.1
WITHDRAWN = "withdrawn"
"""An attempt has this record if its checkpoint was not put back, because the script had deleted it."""
_reader = FileReader()


@dataclass(frozen=True, kw_only=True)
class _Leftovers:
    """The state in which the previous attempt has left a volume."""

    listing: Listing
    others: Listing
    """The job's files that are not part of the checkpoint."""
    has_open_save: bool
    new_saves: Set[str]
    """The reported saves that never finished, except for those that overwrite the checkpoint. Restoring it undoes these."""
    unfinished: Set[str]
    """Those of the other files that are in such a save or lack their end."""
    torn: Set[str]
    """The files of the checkpoint that the script had begun to overwrite."""


@dataclass(frozen=True, kw_only=True)
class DirectoryPreparer:
    """Prepares the directories of one attempt. Its methods raise the errors of `CheckpointSource.prepare`."""

    directive: Directive
    plan: RestorePlan | None
    """The checkpoint to put back, or None if the attempt starts without one."""
    downloader: Downloader
    keeps_files: bool = False
    deferred: frozenset[str] = frozenset()
    """The files that are fetched later."""

    @property
    def _files(self) -> Mapping[str, RestoredFile]:
        return self.plan.files if self.plan else {}

    def prepare(self, volumes: Sequence[Volume]) -> None:
        """Prepare each volume, or wait for the pod that was elected to prepare a shared one."""
        for volume in volumes:
            if self.plan is not None:
                volume.claim({self.plan.name, *self.plan.files} - {str(volume.root)})
            if volume.join(self.directive.attempt, self.directive.slot):
                self._prepare_for_all_pods(volume)
            else:
                self._follow_preparer(volume)

    def _prepare_for_all_pods(self, volume: Volume) -> None:
        """Do the work of the elected pod, and then let the ranks of all pods on the volume start."""
        attempt = self.directive.attempt
        restored_step = self.plan.part.checkpoint.step if self.plan else -1
        with suppress(OSError):  # This comes first, because the previous attempt may have failed on a full volume.
            volume.remove_old_attempts(restored_step)
        self.roll_back(volume)
        for checkpoint in volume.list_parts():
            if not is_on_lineage(checkpoint, attempt, self.directive.lineage):
                volume.discard(checkpoint)
        volume.write_record(attempt, "prepared", True)

    def _follow_preparer(self, volume: Volume) -> None:
        """Wait for the elected pod, and then add this pod's private files, which it has skipped."""
        while not volume.has_record(self.directive.attempt, "prepared"):
            if not self.downloader.is_needed():
                raise TransferCanceledError
            time.sleep(POLL_SECONDS)
        if self.plan is not None and not volume.has_record(self.directive.attempt, WITHDRAWN):
            missing = [path for path in self._list_needed(volume) if read_version(path) is None]
            self._write_files(volume, [path for path in missing if self.plan.is_required(path)])

    def roll_back(self, volume: Volume) -> None:
        """Move unfinished and newer saves aside, and put the checkpoint's files in place."""
        if self.keeps_files:
            return
        listing = volume.list_files()
        added = self._update_added_files(volume, listing)
        leftovers = self._inspect(volume, listing)
        if self.plan is None:
            restored = None
            self._move_unfinished(volume, leftovers)
        else:
            restored = self.plan.part.checkpoint
            self._return_to_checkpoint(volume, self.plan, leftovers)
        volume.record_unfinished(frozenset())
        volume.record_restore(RestoreRecord(restored, added))

    def _update_added_files(self, volume: Volume, listing: Listing) -> frozenset[str]:
        """Return the files that are here only because of restores. Take them away if the job has given up its checkpoints."""
        if volume.list_parts():
            return frozenset()
        added, needed = volume.read_restore().added, self._list_needed(volume)
        if self.plan is None and self.directive.keep.pins.abandoned:
            volume.move_aside(self.directive.attempt, added)
            volume.remove_empty_directories(list_parents(added).__contains__, added)
            return frozenset()
        if added or listing.keys().isdisjoint(needed):
            return added.union(needed)
        return frozenset()

    def _inspect(self, volume: Volume, listing: Listing) -> _Leftovers:
        """Find the files that the end of the previous attempt has cut off. This changes nothing."""
        files, open_saves = self._files, volume.read_unfinished()
        others = pick_files(listing, volume.find_own_files(listing) - files.keys())
        new_saves = {save for save in open_saves if not any(is_within(path, save) for path in files)}
        saved_ns = _get_saved_ns(self.plan) if self.plan else 0
        unfinished = set()
        for path, version in others.items():
            if is_within_any(path, new_saves) or (version.modified_ns > saved_ns and _is_truncated(path)):
                unfinished.add(path)
        return _Leftovers(
            listing=listing,
            others=others,
            has_open_save=bool(open_saves),
            new_saves=new_saves,
            unfinished=unfinished,
            torn={path for path in files.keys() & listing.keys() if _is_torn(path, listing[path], files[path].version)},
        )

    def _move_unfinished(self, volume: Volume, leftovers: _Leftovers) -> None:
        """Move unfinished saves aside. If space is short, the files that lack their end are deleted instead."""
        checkpoint_bytes = sum(self._files[path].version.size_bytes for path in self._list_needed(volume))
        unfinished_bytes = sum(leftovers.listing[path].size_bytes for path in leftovers.unfinished)
        if not volume.has_room(0, max(checkpoint_bytes, unfinished_bytes)):
            for path in filter(_is_truncated, leftovers.unfinished | leftovers.torn):
                Path(path).unlink()  # The script would have overwritten it.
        volume.move_aside(self.directive.attempt, leftovers.unfinished)
        volume.remove_empty_directories(lambda path: is_within_any(path, leftovers.new_saves), leftovers.unfinished)

    def _return_to_checkpoint(self, volume: Volume, plan: RestorePlan, leftovers: _Leftovers) -> None:
        """Move unfinished saves aside, and newer ones if necessary. Then write the checkpoint's missing and outdated files."""
        newer = _NewerSaves(volume, plan, leftovers.others)
        is_rewound = _must_rewind(plan, volume, leftovers, newer)
        self._move_unfinished(volume, leftovers)
        # Without a sign of training, the files may be results that the script has already noted as done.
        if plan.part.is_training_state:
            if is_rewound:
                volume.move_aside(self.directive.attempt, newer.files, step=newer.highest_step)
            volume.remove_empty_directories(newer.is_in_newer_entry, newer.files)
        if not is_rewound and _is_withdrawn(plan, volume, newer):
            logger.warning("%s is not restored, because the script has deleted it", plan.name)
            volume.write_record(self.directive.attempt, WITHDRAWN, True)
        else:
            self._write_files(volume, self._list_outdated(volume, plan, leftovers, is_rewound=is_rewound))

    def _list_needed(self, volume: Volume) -> list[str]:
        """Return the files of the checkpoint that this pod needs on a volume."""
        return [path for path, file in self._files.items() if file.is_needed and is_within(path, str(volume.root))]

    def _list_outdated(
        self, volume: Volume, plan: RestorePlan, leftovers: _Leftovers, *, is_rewound: bool
    ) -> list[str]:
        """Return the files of the checkpoint that must be written."""
        needed = self._list_needed(volume)
        is_volume_new = leftovers.listing.keys().isdisjoint(needed)
        outdated = []
        for path in needed:
            file, present = plan.files[path], read_version(path)
            if present is None:  # Otherwise the script has deleted it on purpose.
                is_outdated = plan.is_required(path) or is_volume_new or not file.is_own
            else:
                is_older = not present.link and present.modified_ns < file.version.modified_ns
                is_undone = is_rewound and plan.is_required(path)
                is_outdated = present != file.version and (is_older or is_undone or path in leftovers.torn)
            if is_outdated:
                outdated.append(path)
        return outdated

    def _write_files(self, volume: Volume, paths: Sequence[str]) -> None:
        """Fetch files under temporary names, and rename them only once all are complete. What they replace is moved aside."""
        for path in self.deferred.intersection(paths):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
        attempt, files = self.directive.attempt, self._files
        fetched = {path: volume.create_temporary_path(attempt) for path in paths if path not in self.deferred}
        size_bytes = sum(files[path].version.size_bytes for path in fetched)
        may_link = bool(fetched) and not volume.has_room(size_bytes, size_bytes)
        try:
            create_files({fetched[path]: files[path] for path in fetched}, self.downloader, may_link=may_link)
            replaced = [path for path in fetched if not _was_appended_to(path, fetched[path])]
            # The links come first, because a path that leads through one is not a file of this directory.
            volume.move_aside(attempt, _find_links_above(replaced, volume.root))
            volume.move_aside(attempt, replaced)
            for path in replaced:
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(fetched[path], path)
        finally:
            for temporary in fetched.values():
                temporary.unlink(missing_ok=True)


class _NewerSaves:
    """Finds the files on a volume that a script might load instead of a checkpoint."""

    def __init__(self, volume: Volume, plan: RestorePlan, others: Listing) -> None:
        self._prefix = f"{volume.root}/"
        self._catalog = SeriesCatalog(plan.part.series)
        saved = [path.removeprefix(self._prefix) for path in plan.list_saved() if path.startswith(self._prefix)]
        saved_ns = _get_saved_ns(plan)
        later = {path for path, version in others.items() if version.modified_ns > saved_ns}
        self._learn_series(saved, later)
        self._numbers = {name.series: name.number for name in map(self._catalog.parse, saved) if name.evidence}
        """The checkpoint's number in each of its series."""
        self.files = set(filter(is_pointer, later))
        self.highest_step = -1
        for path in others:
            name = self._parse(path)
            saved_number = self._numbers.get(name.series, name.number)
            has_counted_again = name.number < saved_number and path in later and name.evidence > SeriesEvidence.PAUSE
            if name.number > saved_number or has_counted_again:
                self.files.add(path)
                self.highest_step = max(self.highest_step, name.number)

    def _learn_series(self, saved: Sequence[str], later: Set[str]) -> None:
        """The second save of a run may be the unfinished one, and then nothing has compared it with the first."""
        by_template: dict[str, list[str]] = {}
        for path in saved:
            is_numbered = self._catalog.parse(path).evidence > SeriesEvidence.NONE
            if not is_numbered and _reader.read_content(self._prefix + path).kind is not Kind.LINES:
                by_template.setdefault(get_template(path), []).append(path)
        for path in sorted(later):
            relative = path.removeprefix(self._prefix)
            self._catalog.compare(relative, by_template.pop(get_template(relative), ()), SeriesEvidence.PAUSE)

    def is_numbered(self, path: str) -> bool:
        return self._parse(path).evidence > SeriesEvidence.NONE

    def are_complete(self, plan: RestorePlan, listing: Listing) -> bool:
        """Return whether each newer save has all files of the checkpoint, and each file has its end or its usual size."""
        expected: dict[str, list[int]] = {}
        for path in filter(self.is_numbered, plan.list_saved()):
            expected.setdefault(self._parse(path).pattern, []).append(plan.files[path].version.size_bytes)
        counts: dict[int, Counter[str]] = {}
        for path in filter(self.is_numbered, self.files):
            name = self._parse(path)
            counts.setdefault(name.number, Counter())[name.pattern] += 1
            is_smaller = listing[path].size_bytes < max(expected.get(name.pattern, [0]))
            has_end = _reader.check_end(path)
            if has_end is False or (is_smaller and has_end is None):
                return False
        expected_counts = Counter({pattern: len(sizes) for pattern, sizes in expected.items()})
        return all(count >= expected_counts for count in counts.values())

    def _parse(self, path: str) -> Name:
        return self._catalog.parse(path.removeprefix(self._prefix))

    def is_in_newer_entry(self, path: str) -> bool:
        name = self._parse(path)
        return name.number > self._numbers.get(name.series, name.number)


def _must_rewind(plan: RestorePlan, volume: Volume, leftovers: _Leftovers, newer: _NewerSaves) -> bool:
    """Return whether later saves must make way for a checkpoint. Otherwise the script may find and load one of them."""
    if leftovers.has_open_save or leftovers.unfinished & newer.files or any(map(plan.is_required, leftovers.torn)):
        return True  # A later save was seen unfinished.
    chosen, known = plan.part.checkpoint, filter(None, (*volume.list_parts(), volume.read_restore().checkpoint))
    if any(checkpoint > chosen or checkpoint.attempt > chosen.attempt for checkpoint in known):
        return True  # The operator has passed over a newer checkpoint.
    if not plan.part.is_training_state:
        return False  # The files may be results, whose sizes and numbers vary.
    if plan.is_reported or plan.has_other_volumes:
        return True  # An adapter loads the checkpoint anyway, or a later save may be torn only on another volume.
    return _is_half_overwritten(plan, leftovers.listing, newer) or not newer.are_complete(plan, leftovers.listing)


def _is_half_overwritten(plan: RestorePlan, listing: Listing, newer: _NewerSaves) -> bool:
    """Return whether a later save has replaced some of the checkpoint's main files, but not all."""
    saved = {path: plan.files[path].version for path in plan.list_saved() if path in listing}
    largest_bytes = max((version.size_bytes for version in saved.values()), default=0)
    main = [path for path, version in saved.items() if version.size_bytes >= MAIN_FILE_FRACTION * largest_bytes]
    are_overwritten = [listing[path] != saved[path] for path in main if not newer.is_numbered(path)]
    return any(are_overwritten) and not all(are_overwritten)


def _is_withdrawn(plan: RestorePlan, volume: Volume, newer: _NewerSaves) -> bool:
    """Return whether the script has deleted a checkpoint without a successor, as a sweep does before its next run."""
    has_survived = plan.root == str(volume.root) and plan.part.checkpoint in volume.list_parts()
    if not has_survived or plan.has_other_volumes or plan.stages:
        return False
    return not os.path.lexists(plan.name) and not any(map(newer.is_in_newer_entry, newer.files))


def _get_saved_ns(plan: RestorePlan) -> int:
    """Return the time at which the last file of a checkpoint's save was written."""
    return max((plan.files[path].version.modified_ns for path in plan.list_saved()), default=0)


def _is_truncated(path: str) -> bool:
    """Return whether a file is useless, because its format needs an end that it lacks."""
    return _reader.read_content(path).kind is Kind.BINARY and _reader.check_end(path) is False


def _is_torn(path: str, present: FileVersion, saved: FileVersion) -> bool:
    """Return whether the script has begun to overwrite a file of a checkpoint, and has not finished."""
    if present == saved or present.link or saved.link:
        return False
    has_end = _reader.check_end(path)
    if has_end is not None:
        return not has_end
    return present.size_bytes < saved.size_bytes and _reader.read_content(path).kind in (Kind.BINARY, Kind.VALUE)


def _was_appended_to(path: str, saved: Path) -> bool:
    """Return whether a file is a longer version of its `saved` copy. A pointer from 10 to 100 only looks like one."""
    present, version = read_version(path), read_version(saved)
    if present is None or version is None or present.link or version.link or present.size_bytes <= version.size_bytes:
        return False
    size_bytes = version.size_bytes
    has_same_start = _reader.read_sample(path, size_bytes) == _reader.read_sample(str(saved), size_bytes)
    return has_same_start and _reader.read_content(path).kind is not Kind.VALUE


def _find_links_above(paths: Iterable[str], root: Path) -> set[str]:
    """Return the first link on the way from `root` to each path."""
    links = set()
    for folder in {Path(path).relative_to(root).parent for path in paths}:
        for ancestor in reversed((folder, *folder.parents)):
            if (root / ancestor).is_symlink():
                links.add(str(root / ancestor))
                break
    return links
