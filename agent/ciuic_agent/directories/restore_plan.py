"""Works out which files of a checkpoint a pod needs and where they come from, and fetches them.

A restore takes each file from the first place that has it: the directory itself, the staged copy on the volume, or the
store. With an unchanged topology, a pod skips the files that only other ranks read, and fetches parts of those for which
an adapter can tell what it needs.

A plan has the paths that the store has named. It must pass `confinement.confine_plan` before anything is written. `restore.py`
then decides which of the files in the script's directories make way for it.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.protocol.units import format_bytes
from ciuic_agent.directories.names import (
    is_pointer,
    is_private,
    is_read_by_range,
    is_read_on_demand,
    is_within,
    is_within_any,
)
from ciuic_agent.directories.volume import StagedPart, Volume, copy_file
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Finding
from ciuic_store.archive import FileVersion, Index, Part, Reference, read_index, read_version
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ShardReader, Span
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

MIN_LINK_BYTES = 2**20


@dataclass(frozen=True, kw_only=True)
class RestoredFile:
    version: FileVersion
    is_own: bool
    """Whether this pod's volume has contributed the file, and must carry it into later checkpoints."""
    is_carried: bool
    """Whether the file is older than the save, such as a configuration or the best checkpoint."""
    copy: Path | None = None
    """An intact copy in this pod, which is preferred to the place in an archive that `stored` gives."""
    stored: Reference | None = None
    is_remote: bool = False
    """Whether the file is downloaded only when a rank asks for it."""

    @property
    def is_needed(self) -> bool:
        """Whether the file must be in place before the ranks load the checkpoint."""
        return not self.is_remote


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

    @property
    def is_reported(self) -> bool:
        """Whether an adapter has reported the save, and will make the script load it."""
        return any(stage.checkpoint == self.name for stage in self.stages)

    @property
    def has_other_volumes(self) -> bool:
        """Whether the files of the checkpoint come from more than one volume."""
        return any(part.slots != self.part.slots for part in self.parts)

    def list_saved(self) -> list[str]:
        """Return the files that the save itself has written."""
        return [path for path, file in self.files.items() if not file.is_carried]

    def list_stage_directories(self) -> list[str]:
        return [stage.directory for stage in self.stages if stage.directory]

    def _list_kept(self) -> list[str]:
        return [str(Path(self.root, name)) for name in self.part.kept]

    def is_required(self, path: str) -> bool:
        """Return whether a resume needs a file exactly as it was, unlike one that the checkpoint merely carries."""
        return not self.files[path].is_carried or is_within_any(path, self._list_kept()) or is_pointer(path)

    def list_remote(self) -> list[str]:
        """Return the files of which ranks fetch only the parts that they need."""
        return [path for path, file in self.files.items() if file.is_remote]

    def check_room(self, free_bytes: int) -> tuple[Finding, ...]:
        """Return a warning if the files that are still missing need more than `free_bytes`."""
        needed_bytes = 0
        for path, file in self.files.items():
            if file.is_needed and not file.is_own and not os.path.lexists(path):
                needed_bytes += file.version.size_bytes
        free_bytes = max(0, free_bytes)
        if needed_bytes <= free_bytes:
            return ()
        cause = (
            f"A restart would fail for lack of space. A pod must download {format_bytes(needed_bytes)} that other pods"
            f" have saved, but {self.root} has only {format_bytes(free_bytes)} free."
        )
        return (Finding(cause, "Put that directory on a larger disk, or on a volume that all pods share."),)

    def skip_foreign_state(self) -> "RestorePlan":
        """Return the plan for a checkpoint that is not going to be loaded. It lacks the large files that other pods have saved."""
        files = dict(self.files)
        for path, file in files.items():
            if not file.is_own and not file.is_carried and file.version.size_bytes > BLOCK_BYTES:
                files[path] = replace(file, is_remote=True)
        return replace(self, files=files)

    def list_checkpoint_paths(self) -> tuple[str, ...]:
        """Return the paths of the save and of the older ones that it keeps, unless they are the whole directory."""
        return tuple(path for path in (self.name, *self._list_kept()) if path != self.root)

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
        roots = [self.root, *self.list_stage_directories()]
        return sorted({path.rpartition("/")[0] for path in self.files if not is_within_any(path, roots)})


class Downloader:
    """Reads files from the archives of committed checkpoints."""

    def __init__(self, repository: CheckpointRepository | None, is_needed: Callable[[], bool]) -> None:
        self._repository = repository
        self.is_needed = is_needed
        self.readers: dict[CheckpointId, ShardReader] = {}
        self._indexes: dict[CheckpointId, list[Index]] = {}

    def open(self, checkpoint: CheckpointId) -> ShardReader:
        if checkpoint not in self.readers:
            if self._repository is None:
                raise DamagedCheckpointError("it is no longer in the pods, and there is no checkpoint.path")
            manifest = self._repository.get_manifest(checkpoint)
            self.readers[checkpoint] = self._repository.open_reader(manifest, self.is_needed)
        return self.readers[checkpoint]

    def read_indexes(self, checkpoint: CheckpointId) -> list[Index]:
        """Return the index of each pod's archive, in slot order."""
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
    find_copy: Callable[[str, FileVersion], Path | None] = lambda path, version: None,
    root: str | None = None,
) -> RestorePlan:
    """Plan a restore from archives. If several pods wrote a file of the same name, this pod's own file is preferred.

    `find_copy` returns a local copy of a file, which saves its download. Without `root`, the files return to the script's
    directory. After a change of the topology, every pod needs all files, and slot 0 carries them into later checkpoints.
    """
    indexes, manifest = downloader.read_indexes(checkpoint), downloader.open(checkpoint).manifest
    first = indexes[0].part
    has_same_topology = len(indexes) == config.nodes and first.world_size == config.nodes * config.ranks_per_node
    own_part = indexes[slot].part if has_same_topology else first
    root = root or _choose_root(config, own_part.root, first)

    files: dict[str, RestoredFile] = {}
    own_volume_first = sorted(range(len(indexes)), key=lambda writer: slot not in indexes[writer].part.slots)
    for writer in own_volume_first:
        index = indexes[writer]
        is_own = slot in index.part.slots if has_same_topology else slot == 0
        for name, version in index.part.files.items():
            place, path = index.locate(name, writer), str(Path(root, name))
            if place.checkpoint not in (index.part.checkpoint, *manifest.shards[writer].requires):
                logger.warning("%s is not restored, because a fork has only the files of the save itself", path)
                continue
            is_remote = has_same_topology and not is_own and not version.link and _can_fetch_later(config, first, name)
            file = RestoredFile(
                version=version,
                is_own=is_own,
                is_carried=name in index.part.carried,
                copy=find_copy(path, version),
                stored=place,
                is_remote=is_remote,
            )
            preferred = files.setdefault(path, file)
            if first.has_moving_workers and preferred.is_carried and not file.is_carried:
                files[path] = file  # The writer has moved, and this pod has only the version from before that.

    return RestorePlan(
        part=first,
        parts=tuple(index.part for index in indexes),
        root=root,
        name=str(Path(root, first.name)),
        stages=_relocate_stages(first, own_part, root),
        files=files,
    )


def _relocate_stages(first: Part, own: Part, root: str) -> tuple[TrainingStage, ...]:
    """Return the training stages of slot 0 with the paths that they have below `root`, and this pod's identities."""

    def relocate(path: str | None) -> str | None:
        if path and is_within(path, first.root):
            return root + path.removeprefix(first.root)
        return path

    # Pods with their own disks may use different paths, which are part of a stage's identity.
    own_stages = own.stages if len(own.stages) == len(first.stages) else first.stages
    stages = []
    for stage, own_stage in zip(first.stages, own_stages, strict=True):
        directory, checkpoint = relocate(stage.directory), relocate(stage.checkpoint)
        stages.append(replace(stage, identity=own_stage.identity, directory=directory, checkpoint=checkpoint))
    return tuple(stages)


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
    """Return the directory that a checkpoint was saved in, unless `checkpoint.directory` has changed since."""
    if not config.checkpoint_directory or first.has_discovered_root:
        return saved_root
    directory = str(Path(config.checkpoint_directory).resolve())
    if is_within(saved_root, directory):
        return saved_root
    return directory


def plan_automatic_save(
    config: AgentConfig, downloader: Downloader, checkpoint: CheckpointId, slot: int, root: str
) -> RestorePlan:
    """Plan the restore of an automatic save to `root`. The directories of its stages are those of the pod in the same slot."""
    plan = plan_download(config, downloader, checkpoint, slot, root=root)
    own_part = plan.parts[slot] if slot < len(plan.parts) else plan.part
    *earlier, current = own_part.stages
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


def create_files(files: Mapping[Path, RestoredFile], downloader: Downloader, *, may_link: bool) -> None:
    """Create each file from its local copy, or else from its archive."""
    copies, downloads = {}, []
    for target, file in files.items():
        if file.version.link:
            target.symlink_to(file.version.link)
        elif file.copy is not None:
            copies[target] = file.copy
        elif file.stored is not None:
            target.write_bytes(b"")
            downloads.append((file.stored, range(file.version.size_bytes), target))
        else:
            raise DamagedCheckpointError("one of its files has changed during the restore")

    def copy(target: Path) -> None:
        with watch_volume(target):
            copy_file(copies[target], target, may_link=may_link)

    run_concurrently(copy, copies)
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
            shutil.rmtree((earlier or self)._directory, ignore_errors=True)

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
