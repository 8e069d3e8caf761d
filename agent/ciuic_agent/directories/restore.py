"""Puts a checkpoint into the script's directories, while no rank is running.

A restore takes each file from the first place that has it: the directory itself, the staged copy on the volume, or the
store. With an unchanged topology, a pod skips the files that only other ranks read, and fetches parts of those for which
an adapter can tell what it needs.

Only two kinds of files are moved aside: those of a save that was seen unfinished, and those of a newer save in the
checkpoint's own series. Every other file stays as the crash has left it, as it would in a plain Job. Even a newer save stays
unless `_must_rewind` has a reason, because it may be complete although the agent never saw it end.

A plan has the paths that the store has named. It must pass `confinement.confine_plan` before anything is written.
"""

import logging
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.protocol.units import format_bytes
from ciuic_agent.checkpoints.source import RestoreDelayedError
from ciuic_agent.directories.changes import MAIN_FILE_FRACTION
from ciuic_agent.directories.contents import FileReader, Kind
from ciuic_agent.directories.names import is_pointer, is_private, is_read_by_range, is_read_on_demand, is_within
from ciuic_agent.directories.series import Name, SeriesCatalog, get_template
from ciuic_agent.directories.volume import RestoreRecord, StagedPart, Volume, copy_file
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive, Finding
from ciuic_store.archive import FileVersion, Index, Part, Reference, SeriesEvidence, read_index, read_version
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ShardReader, Span
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.1
MIN_LINK_BYTES = 2**20
WITHDRAWN = "withdrawn"
"""An attempt has this record if its checkpoint was not put back, because the script had deleted it."""
_reader = FileReader()


@dataclass(frozen=True, kw_only=True)
class RestoredFile:
    version: FileVersion
    is_own: bool
    """Whether this pod's volume has contributed the file, and must carry it into later checkpoints."""
    is_carried: bool
    copy: Path | None = None
    stored: Reference | None = None
    is_needed: bool = True
    is_remote: bool = False
    """Whether a file that is not needed in advance is downloaded when a rank asks for it."""


@dataclass(frozen=True, kw_only=True)
class RestorePlan:
    """A checkpoint with the paths that it has in this pod."""

    part: Part
    """The description from slot 0. Its paths are those of the job that saved it."""
    parts: tuple[Part, ...]
    """The descriptions from all archives that the files come from."""
    root: str
    name: str
    stages: tuple[TrainingStage, ...]
    files: Mapping[str, RestoredFile]

    def list_saved(self) -> list[str]:
        return [path for path, file in self.files.items() if not file.is_carried]

    def is_required(self, path: str) -> bool:
        """Return whether a resume needs a file exactly as it was, unlike one that the checkpoint merely carries."""
        is_kept = any(is_within(path, str(Path(self.root, name))) for name in self.part.kept)
        return not self.files[path].is_carried or is_kept or is_pointer(path)

    def list_remote(self) -> list[str]:
        """Return the files of which ranks fetch only the parts that they need."""
        return [path for path, file in self.files.items() if file.is_remote]

    def check_room(self, free_bytes: int) -> tuple[Finding, ...]:
        """Return a warning if the files that are still missing need more than `free_bytes`."""
        needed_bytes = 0
        for path, file in self.files.items():
            if file.is_needed and not file.is_own and not os.path.lexists(path):
                needed_bytes += file.version.size_bytes
        if needed_bytes <= max(0, free_bytes):
            return ()
        cause = (
            f"A restart would fail for lack of space. A pod must download {format_bytes(needed_bytes)} that other pods"
            f" have saved, but {self.root} has only {format_bytes(max(0, free_bytes))} free."
        )
        return (Finding(cause, "Put that directory on a larger disk, or on a volume that all pods share."),)

    def skip_foreign_state(self) -> "RestorePlan":
        """Return the plan for a checkpoint that is not going to be loaded. It lacks the large files that other pods have saved."""
        files = dict(self.files)
        for path, file in files.items():
            if not file.is_own and not file.is_carried and file.version.size_bytes > BLOCK_BYTES:
                files[path] = replace(file, is_needed=False, is_remote=True)
        return replace(self, files=files)

    def list_checkpoint_paths(self) -> tuple[str, ...]:
        """Return the paths of the save and of the older ones that it keeps, unless they are the whole directory."""
        paths = (self.name, *(str(Path(self.root, name)) for name in self.part.kept))
        return tuple(path for path in paths if path != self.root)

    def find_deferrable_files(self) -> dict[str, RestoredFile]:
        """Return the large downloads that can follow the start of the ranks, if the checkpoint is not going to be loaded.

        A checkpoint that is a single file cannot, because a script could not see that it exists.
        """
        if len(self.part.slots) > 1:  # The pods that share a volume would take each other's downloads for a save.
            return {}
        directories, deferrable = tuple(f"{path}/" for path in self.list_checkpoint_paths()), {}
        for path, file in self.files.items():
            is_large_download = file.is_needed and file.copy is None and file.version.size_bytes > BLOCK_BYTES
            if is_large_download and path.startswith(directories) and not os.path.lexists(path):
                deferrable[path] = file
        return deferrable

    def list_other_roots(self) -> list[str]:
        """Return the directories of files that are neither below the root nor in the directory of a stage."""
        roots = [self.root, *(stage.directory for stage in self.stages if stage.directory)]
        outside = (path for path in self.files if not any(is_within(path, root) for root in roots))
        return sorted({path.rpartition("/")[0] for path in outside})


class Downloader:
    """Reads files from the archives of committed checkpoints."""

    def __init__(self, repository: CheckpointRepository | None, is_needed: Callable[[], bool]) -> None:
        self._repository = repository
        self.is_needed = is_needed
        self.readers: dict[CheckpointId, ShardReader] = {}
        self._indexes: dict[CheckpointId, list[Index]] = {}

    def open(self, checkpoint: CheckpointId) -> ShardReader:
        if checkpoint not in self.readers:
            self.readers[checkpoint] = self._create_reader(checkpoint)
        return self.readers[checkpoint]

    def _create_reader(self, checkpoint: CheckpointId) -> ShardReader:
        if self._repository is None:
            raise DamagedCheckpointError("it is no longer in the pods, and there is no checkpoint.path")
        return self._repository.open_reader(self._repository.get_manifest(checkpoint), self.is_needed)

    def read_indexes(self, checkpoint: CheckpointId) -> list[Index]:
        if checkpoint not in self._indexes:
            reader = self.open(checkpoint)
            self._indexes[checkpoint] = run_concurrently(partial(read_index, reader), range(reader.manifest.world_size))
        return self._indexes[checkpoint]

    def download(self, wanted: Iterable[tuple[Reference, range, Path]]) -> None:
        """Write byte ranges of stored files to the same offsets of existing local files."""
        spans: dict[CheckpointId, list[Span]] = {}
        for place, part, target in wanted:
            span = Span(place.slot, place.offset + part.start, len(part), target, part.start)
            spans.setdefault(place.checkpoint, []).append(span)
        for checkpoint, own in spans.items():
            self.open(checkpoint).copy_spans(own)


@dataclass(frozen=True)
class RestoredAutomaticSave:
    """An automatic save that is restored outside the script's directories."""

    plan: RestorePlan
    downloader: Downloader
    fetch: Callable[[], None]
    """Puts the files in place."""
    keeps_directories: bool = False
    """Whether the script's directories stay as they are, because its own checkpoint cannot be restored."""

    def build_on(self, base: RestorePlan | None) -> RestorePlan:
        """Return the plan with the checkpoints of the earlier stages, which are part of the script's own checkpoint."""
        known = {stage.identity: stage for stage in base.stages} if base else {}
        *earlier, current = (known.get(stage.identity, stage) for stage in self.plan.stages)
        current = replace(current, checkpoint=self.plan.name, step=self.plan.part.checkpoint.step)
        return replace(self.plan, stages=(*earlier, current))


def plan_locally(config: AgentConfig, volume: Volume, record: StagedPart) -> RestorePlan | None:
    """Plan a restore from a volume that all pods share. Returns None if a file is neither in place nor staged."""
    part, files = record.part, {}
    for name, version in part.files.items():
        path, copy = Path(part.root, name), volume.get_staged_path(part.checkpoint, name)
        has_copy = read_version(copy) == record.staged[name]
        if not (version.link or has_copy or read_version(path) == version):
            return None
        files[str(path)] = RestoredFile(
            version=version, is_own=True, is_carried=name in part.carried, copy=copy if has_copy else None
        )
    if len(part.slots) != config.nodes:
        return None
    name = str(Path(part.root, part.name))
    return RestorePlan(part=part, parts=(part,), root=part.root, name=name, stages=part.stages, files=files)


def plan_download(
    config: AgentConfig,
    downloader: Downloader,
    checkpoint: CheckpointId,
    slot: int,
    find_copy: Callable[..., Path | None],
    root: str | None = None,
) -> RestorePlan:
    """Plan a restore from archives. If several pods wrote a file of the same name, this pod's own file is preferred.

    Without `root`, the files return to the script's directory.
    """
    indexes, manifest = downloader.read_indexes(checkpoint), downloader.open(checkpoint).manifest
    first, world_size = indexes[0].part, config.nodes * config.ranks_per_node
    has_same_topology = len(indexes) == config.nodes and first.world_size == world_size
    root = root or _choose_root(config, indexes[slot if has_same_topology else 0].part.root, first)
    files: dict[str, RestoredFile] = {}
    for number, index in sorted(enumerate(indexes), key=lambda source: slot not in source[1].part.slots):
        required = manifest.shards[number].requires
        is_own = slot in index.part.slots if has_same_topology else slot == 0
        for name, version in index.part.files.items():
            place, path = index.locate(name, number), str(Path(root, name))
            if place.checkpoint != index.part.checkpoint and place.checkpoint not in required:
                logger.warning("%s is not restored, because a fork has only the files of the save itself", path)
                continue
            is_foreign = has_same_topology and not is_own
            is_remote = is_foreign and not version.link and _can_fetch_later(config, first, name)
            file = RestoredFile(
                version=version,
                is_own=is_own,
                is_carried=name in index.part.carried,
                copy=find_copy(path, version),
                stored=place,
                is_needed=not is_remote,
                is_remote=is_remote,
            )
            preferred = files.setdefault(path, file)
            if first.has_moving_workers and preferred.is_carried and not file.is_carried:
                files[path] = file  # The writer has moved, and this pod has only the version from before that.

    def move(path: str | None) -> str | None:
        return root + path.removeprefix(first.root) if path and is_within(path, first.root) else path

    # Pods with their own disks may use different paths, which are part of a stage's identity.
    own = indexes[slot].part if has_same_topology and len(indexes[slot].part.stages) == len(first.stages) else first
    stages = (
        replace(stage, identity=own_stage.identity, directory=move(stage.directory), checkpoint=move(stage.checkpoint))
        for stage, own_stage in zip(first.stages, own.stages, strict=True)
    )
    parts = tuple(index.part for index in indexes)
    return RestorePlan(
        part=first, parts=parts, root=root, name=str(Path(root, first.name)), stages=tuple(stages), files=files
    )


def _can_fetch_later(config: AgentConfig, part: Part, name: str) -> bool:
    """Return whether another pod's file can wait until a rank asks for it."""
    if is_private(name) and not part.has_moving_workers:
        return True
    if not config.startup_hook:
        return False
    # A name alone proves nothing: a fork without an adapter may look for the same files in another way.
    is_reported = any(stage.checkpoint == str(Path(part.root, part.name)) for stage in part.stages)
    if is_reported and not part.has_moving_workers and is_read_on_demand(name, config.disabled_adapters):
        return True
    return is_read_by_range(name, config.disabled_adapters)


def _choose_root(config: AgentConfig, saved_root: str, first: Part) -> str:
    if not config.checkpoint_directory or first.has_discovered_root:
        return saved_root
    directory = str(Path(config.checkpoint_directory).resolve())
    return saved_root if is_within(saved_root, directory) else directory


def plan_automatic_save(
    config: AgentConfig, downloader: Downloader, checkpoint: CheckpointId, slot: int, root: str
) -> RestorePlan:
    """Plan the restore of an automatic save to `root`. The directories of its stages are those of the pod in the same slot."""
    plan = plan_download(config, downloader, checkpoint, slot, lambda *_: None, root)
    indexes = downloader.read_indexes(checkpoint)
    *earlier, current = indexes[slot if slot < len(indexes) else 0].part.stages
    return replace(plan, stages=(*earlier, replace(current, checkpoint=plan.name)))


def place_files(plan: RestorePlan, downloader: Downloader) -> None:
    """Put the files that this pod needs into an empty directory. Large local ones are linked."""
    needed = {Path(path): file for path, file in plan.files.items() if file.is_needed}
    for path in needed:
        path.parent.mkdir(parents=True, exist_ok=True)
    # A script may edit a small file, such as the trainer's state, which must not change the save.
    small = {path: file for path, file in needed.items() if file.copy and file.version.size_bytes < MIN_LINK_BYTES}
    create_files(small, downloader, may_link=False)
    create_files({path: file for path, file in needed.items() if path not in small}, downloader, may_link=True)


def require_commit(repository: CheckpointRepository | None, checkpoint: CheckpointId, *, is_staged: bool) -> None:
    """Raise an error unless the store has a checkpoint, or can be asked for one that is not on this volume."""
    if repository is None:
        raise DamagedCheckpointError("its files were changed or deleted, and there is no checkpoint.path")
    if is_staged and checkpoint not in repository.list_checkpoints():
        raise RestoreDelayedError("the pods are still uploading the files that they need from each other")


@dataclass(frozen=True, kw_only=True)
class DirectoryPreparer:
    """Prepares the directories of one attempt. Its methods raise the errors of `CheckpointSource.prepare`."""

    directive: Directive
    plan: RestorePlan | None
    downloader: Downloader | None
    is_needed: Callable[[], bool]
    keeps_files: bool = False
    deferred: frozenset[str] = frozenset()
    """The files that are fetched later."""

    def prepare(self, volumes: Sequence[Volume]) -> None:
        """Prepare each volume, or wait for the pod that was elected to prepare a shared one."""
        attempt, plan = self.directive.attempt, self.plan
        for volume in volumes:
            if plan is not None:
                volume.claim([plan.name, *plan.files] if plan.name != str(volume.root) else plan.files)
            if volume.join(attempt, self.directive.slot):
                with suppress(
                    OSError
                ):  # This comes first, because the previous attempt may have failed on a full volume.
                    volume.remove_old_attempts(plan.part.checkpoint.step if plan else -1)
                self.roll_back(volume)
                for checkpoint in volume.list_parts():
                    if not is_on_lineage(checkpoint, attempt, self.directive.lineage):
                        volume.discard(checkpoint)
                volume.write_record(attempt, "prepared", True)
                continue
            while not volume.has_record(attempt, "prepared"):
                if not self.is_needed():
                    raise TransferCanceledError
                time.sleep(POLL_SECONDS)
            if plan is not None and not volume.has_record(attempt, WITHDRAWN):
                # The preparer has skipped this pod's private files.
                missing = (path for path in self._list_needed(volume) if read_version(path) is None)
                self._write_files(volume, [path for path in missing if plan.is_required(path)])

    def roll_back(self, volume: Volume) -> None:
        """Move unfinished and newer saves aside, and put the checkpoint's files in place."""
        if self.keeps_files:
            return
        plan, listing, open_saves = self.plan, volume.list_files(), volume.read_unfinished()
        files = plan.files if plan else {}
        added = self._update_added_files(volume, listing)
        others = {path: listing[path] for path in volume.find_own_files(listing) - files.keys()}
        # A save that overwrites the checkpoint is undone by restoring that.
        new_saves = {item for item in open_saves if not any(is_within(path, item) for path in files)}
        unfinished = self._find_unfinished(others, new_saves)
        newer = _NewerSaves(volume, plan, others)
        torn = {path for path in files.keys() & listing.keys() if _is_torn(path, listing[path], files[path].version)}
        has_torn_save = bool(open_saves or unfinished & newer.files or any(map(plan.is_required, torn) if plan else ()))
        is_rewound = plan is not None and (has_torn_save or _must_rewind(plan, volume, listing, newer))

        save_bytes = sum(files[path].version.size_bytes for path in self._list_needed(volume))
        if not volume.has_room(0, max(save_bytes, sum(listing[path].size_bytes for path in unfinished))):
            for path in filter(_is_truncated, unfinished | torn):  # The script would have overwritten these.
                Path(path).unlink()
        volume.move_aside(self.directive.attempt, unfinished)
        volume.remove_empty_directories(lambda path: any(is_within(path, item) for item in new_saves), unfinished)
        # Without a sign of training, the files may be results that the script has already noted as done.
        if plan is not None and plan.part.is_training_state:
            if is_rewound:
                volume.move_aside(self.directive.attempt, newer.files, step=newer.highest_step)
            volume.remove_empty_directories(newer.is_in_newer_entry, newer.files)
        if plan is not None and not is_rewound and _is_withdrawn(plan, volume, newer):
            logger.warning("%s is not restored, because the script has deleted it", plan.name)
            volume.write_record(self.directive.attempt, WITHDRAWN, True)
        else:
            self._write_files(volume, self._list_outdated(volume, listing, torn, is_rewound=is_rewound))
        volume.record_unfinished(frozenset())
        volume.record_restore(RestoreRecord(plan.part.checkpoint if plan else None, added))

    def _update_added_files(self, volume: Volume, listing: Mapping[str, FileVersion]) -> frozenset[str]:
        """Return the files that are here only because of restores. Take them away if the job has given up its checkpoints."""
        if volume.list_parts():
            return frozenset()
        added, needed = volume.read_restore().added, self._list_needed(volume)
        if self.plan is None and self.directive.keep.pins.abandoned:
            volume.move_aside(self.directive.attempt, added)
            folders = {str(parent) for path in added for parent in Path(path).parents}
            volume.remove_empty_directories(folders.__contains__, added)
            return frozenset()
        return added.union(needed) if added or listing.keys().isdisjoint(needed) else frozenset()

    def _find_unfinished(self, others: Mapping[str, FileVersion], open_saves: Set[str]) -> set[str]:
        """Return the files of reported saves that never finished, and those that lack their end."""
        saved_ns = _get_saved_ns(self.plan)
        unfinished = set()
        for path, version in others.items():
            is_open = any(is_within(path, item) for item in open_saves)
            if is_open or (version.modified_ns > saved_ns and _is_truncated(path)):
                unfinished.add(path)
        return unfinished

    def _list_needed(self, volume: Volume) -> list[str]:
        files = self.plan.files if self.plan else {}
        return [path for path, file in files.items() if file.is_needed and is_within(path, str(volume.root))]

    def _list_outdated(
        self, volume: Volume, listing: Mapping[str, FileVersion], torn: Set[str], *, is_rewound: bool
    ) -> list[str]:
        """Return the files of the checkpoint that must be written."""
        needed, plan = self._list_needed(volume), self.plan
        if plan is None:
            return []
        is_volume_new = listing.keys().isdisjoint(needed)
        outdated = []
        for path in needed:
            file, present = plan.files[path], read_version(path)
            if present is None:  # Otherwise the script has deleted it on purpose.
                is_outdated = plan.is_required(path) or is_volume_new or not file.is_own
            else:
                is_older = not present.link and present.modified_ns < file.version.modified_ns
                is_undone = is_rewound and plan.is_required(path)
                is_outdated = present != file.version and (is_older or is_undone or path in torn)
            if is_outdated:
                outdated.append(path)
        return outdated

    def _write_files(self, volume: Volume, paths: Sequence[str]) -> None:
        files = self.plan.files if self.plan else {}
        for path in self.deferred.intersection(paths):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
        paths = [path for path in paths if path not in self.deferred]
        size_bytes = sum(files[path].version.size_bytes for path in paths)
        may_link = bool(paths) and not volume.has_room(size_bytes, size_bytes)
        written = {path: volume.create_temporary_path(self.directive.attempt) for path in paths}
        try:
            create_files({written[path]: files[path] for path in paths}, self.downloader, may_link=may_link)
            replaced = [path for path, temporary in written.items() if not _was_appended_to(path, temporary)]
            # The links come first, because a path that leads through one is not a file of this directory.
            volume.move_aside(self.directive.attempt, _find_links_above(replaced, volume.root))
            volume.move_aside(self.directive.attempt, replaced)
            for path in replaced:
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(written[path], path)
        finally:
            for temporary in written.values():
                temporary.unlink(missing_ok=True)


class _NewerSaves:
    """Finds the files on a volume that a script might load instead of a checkpoint."""

    def __init__(self, volume: Volume, plan: RestorePlan | None, others: Mapping[str, FileVersion]) -> None:
        self._prefix = f"{volume.root}/"
        self._catalog = SeriesCatalog(plan.part.series if plan else None)
        saved = [
            path.removeprefix(self._prefix)
            for path in (plan.list_saved() if plan else ())
            if path.startswith(self._prefix)
        ]
        saved_ns = _get_saved_ns(plan)
        later = {path for path, version in others.items() if version.modified_ns > saved_ns}
        self._learn_series(saved, later)
        self._numbers = {name.series: name.number for name in map(self._catalog.parse, saved) if name.evidence}
        self.files = {path for path in later if plan is not None and is_pointer(path)}
        self.highest_step = -1
        for path in others:
            name = self._parse(path)
            number = self._numbers.get(name.series, name.number)
            if name.number > number or (
                name.number < number and path in later and name.evidence > SeriesEvidence.PAUSE
            ):
                self.files.add(path)
                self.highest_step = max(self.highest_step, name.number)

    def _learn_series(self, saved: Sequence[str], later: Set[str]) -> None:
        """The second save of a run may be the unfinished one, and then nothing has compared it with the first."""
        by_template: dict[str, list[str]] = {}
        for path in saved:
            if (
                not self._catalog.parse(path).evidence
                and _reader.read_content(self._prefix + path).kind is not Kind.LINES
            ):
                by_template.setdefault(get_template(path), []).append(path)
        for path in sorted(later):
            relative = path.removeprefix(self._prefix)
            self._catalog.compare(relative, by_template.pop(get_template(relative), ()), SeriesEvidence.PAUSE)

    def is_numbered(self, path: str) -> bool:
        return self._parse(path).evidence > SeriesEvidence.NONE

    def are_complete(self, plan: RestorePlan, listing: Mapping[str, FileVersion]) -> bool:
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
        return all(count[pattern] >= len(sizes) for count in counts.values() for pattern, sizes in expected.items())

    def _parse(self, path: str) -> Name:
        return self._catalog.parse(path.removeprefix(self._prefix))

    def is_in_newer_entry(self, path: str) -> bool:
        name = self._parse(path)
        return name.number > self._numbers.get(name.series, name.number)


def _must_rewind(plan: RestorePlan, volume: Volume, listing: Mapping[str, FileVersion], newer: _NewerSaves) -> bool:
    """Return whether later saves must make way for a checkpoint although none of them was seen unfinished."""
    chosen, known = plan.part.checkpoint, filter(None, (*volume.list_parts(), volume.read_restore().checkpoint))
    if any(checkpoint > chosen or checkpoint.attempt > chosen.attempt for checkpoint in known):
        return True  # The operator has passed over a newer checkpoint.
    if not plan.part.is_training_state:
        return False  # The files may be results, whose sizes and numbers vary.
    is_loaded_by_adapter = any(stage.checkpoint == plan.name for stage in plan.stages)
    has_other_volumes = any(part.slots != plan.part.slots for part in plan.parts)  # A save may be torn only there.
    sizes = {path: plan.files[path].version.size_bytes for path in plan.list_saved() if path in listing}
    main = [path for path, size_bytes in sizes.items() if size_bytes >= MAIN_FILE_FRACTION * max(sizes.values())]
    is_overwritten = [listing[path] != plan.files[path].version for path in main if not newer.is_numbered(path)]
    is_half_overwritten = any(is_overwritten) and not all(is_overwritten)
    return is_loaded_by_adapter or has_other_volumes or is_half_overwritten or not newer.are_complete(plan, listing)


def _is_withdrawn(plan: RestorePlan, volume: Volume, newer: _NewerSaves) -> bool:
    """Return whether the script has deleted a checkpoint without a successor, as a sweep does before its next run."""
    has_survived = plan.root == str(volume.root) and plan.part.checkpoint in volume.list_parts()
    is_only_volume = all(part.slots == plan.part.slots for part in plan.parts)
    is_replaced = any(map(newer.is_in_newer_entry, newer.files))
    return has_survived and is_only_volume and not (plan.stages or is_replaced or os.path.lexists(plan.name))


def _get_saved_ns(plan: RestorePlan | None) -> int:
    return max((plan.files[path].version.modified_ns for path in plan.list_saved()), default=0) if plan else 0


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
    has_same_start = _reader.read_sample(path, version.size_bytes) == _reader.read_sample(
        str(saved), version.size_bytes
    )
    return has_same_start and _reader.read_content(path).kind is not Kind.VALUE


def _find_links_above(paths: Iterable[str], root: Path) -> set[str]:
    """Return the first link on the way from `root` to each path."""
    links = set()
    for folder in {Path(path).relative_to(root).parent for path in paths}:
        way = (root / name for name in reversed((folder, *folder.parents)))
        if (link := next(filter(Path.is_symlink, way), None)) is not None:
            links.add(str(link))
    return links


def create_files(files: Mapping[Path, RestoredFile], downloader: Downloader | None, *, may_link: bool) -> None:
    """Create each file from its local copy, or else from its archive."""
    copies, downloads = {}, []
    for target, file in files.items():
        if file.version.link:
            target.symlink_to(file.version.link)
        elif file.copy is not None:
            copies[target] = file.copy
        elif file.stored is not None and downloader is not None:
            target.write_bytes(b"")
            downloads.append((file.stored, range(file.version.size_bytes), target))
        else:
            raise DamagedCheckpointError("one of its files has changed during the restore")

    def copy(target: Path) -> None:
        with watch_volume(target):
            copy_file(copies[target], target, may_link=may_link)

    run_concurrently(copy, copies)
    if downloader is not None:
        downloader.download(downloads)
    for target, file in files.items():
        if not file.version.link:
            with suppress(OSError):  # Without the time, the file is only written again by the next restore.
                os.utime(target, ns=(file.version.modified_ns, file.version.modified_ns))


class RangeServer:
    """Answers the requests of `checkpoints.fetch_ranges` with sparse files, which are kept for the next restart."""

    def __init__(self, plan: RestorePlan, downloader: Downloader, directory: Path) -> None:
        self._plan = plan
        self._downloader = downloader
        self._directory = directory
        self._fetched: dict[str, set[tuple[int, int]]] = {}

    def reuse(self, earlier: "RangeServer | None") -> None:
        """Take over the ranges that an earlier attempt has fetched, or delete them if they are of another checkpoint."""
        part = self._plan.part  # The files of an automatic save are deleted once they have been loaded.
        if earlier is not None and earlier._plan.part.checkpoint == part.checkpoint and not part.is_automatic:
            self._directory, self._fetched = earlier._directory, earlier._fetched
        else:
            shutil.rmtree(earlier._directory if earlier else self._directory, ignore_errors=True)

    def serve(self, attempt_dir: Path) -> None:
        """Answer all open requests. Raises StoreError if the store is unavailable, so that they are tried again."""
        for record in processes.select_waiting(attempt_dir, processes.read_records(attempt_dir)):
            if not (wanted := record.request.ranges):
                continue
            try:
                processes.answer(attempt_dir, record, files=self._fetch(wanted))
            except (ValueError, KeyError, OSError, DamagedCheckpointError, ObjectNotFoundError) as error:
                processes.answer(attempt_dir, record, error=str(error) or repr(error))

    def _fetch(self, wanted: Mapping[str, Sequence[tuple[int, int]]]) -> dict[str, str]:
        """Download offsets and lengths by path, and return the local file of each path."""
        targets, downloads = {}, []
        for path, spans in wanted.items():
            file, target = self._plan.files[path], self._directory / path.lstrip("/")
            assert file.stored is not None
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
            os.truncate(target, file.version.size_bytes)
            for offset, length in set(spans) - self._fetched.setdefault(path, set()):
                part = range(max(0, offset), min(offset + length, file.version.size_bytes))
                downloads.append((file.stored, part, target))
            targets[path] = str(target)
        self._downloader.download(downloads)
        for path, spans in wanted.items():
            self._fetched[path].update(spans)
        return targets
