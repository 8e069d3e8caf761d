"""Works out which files of a checkpoint a pod needs and where they come from, and fetches them.

With an unchanged topology, a pod skips the older saves of other pods and the files that only other ranks read. It
fetches parts of those for which an adapter can tell what it needs. Outside the checkpoint directories, it gets only its
own files and those of pod 0.

A plan has the paths that the store has named. It must pass `confinement.confine_plan` before anything is written.
`preparer.py` then decides which of the files in the script's directories make way for it.
"""

import os
import shutil
import threading
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import msgspec

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import Digest, Seed, TrainingStage
from ciuic.ipc.state_files import parse_key
from ciuic.protocol.records import CheckpointId, Finding
from ciuic.protocol.units import format_bytes
from ciuic_agent.saves.disk import copy_file
from ciuic_agent.saves.patterns import (
    find_container,
    find_database,
    is_lock_file,
    is_private,
    is_read_by_range,
    is_read_on_demand,
    is_within,
    is_within_any,
)
from ciuic_agent.saves.restore.relocation import relocate_stored
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.locations import Download, Fetcher, Location, Opener
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.omissions import Cause
from ciuic_store.parts import (
    NO_CHECKPOINT,
    CheckpointPart,
    FileEntry,
    FileRole,
    SaveKind,
    SaveRecord,
    apply_version,
    list_older_numbered_saves,
)
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import watch_volume

MIN_LINK_BYTES = 2**20
AWAITED_LOOP_SAVES = 2
"""A loop that rejects its newest save must find the one before it."""


class RestoredFile(msgspec.Struct, frozen=True, kw_only=True):
    entry: FileEntry
    slot: int
    name: str
    """The file has this name in the part of that slot."""
    is_own: bool
    """Whether this pod's volume has contributed the file, and must carry it into later checkpoints."""
    copy: Path | None = None
    """An intact copy in this pod."""
    is_remote: bool = False
    """Whether the file is downloaded only when a rank asks for it."""
    is_older_loop_save: bool = False
    """Whether it is a large file such as `epoch-3.pt`, which several later saves of a plain loop have followed."""
    is_of_update: bool = False
    """Whether only an update of the checkpoint has this version."""
    is_outside: bool = False
    """See `CheckpointPart.is_outside`."""


@dataclass(frozen=True, kw_only=True)
class RestorePlan:
    """A checkpoint with the paths that it has in this pod."""

    part: CheckpointPart
    """The description from slot 0. Its paths are those of the job that saved it."""
    parts: Mapping[int, CheckpointPart]
    fetcher: Fetcher
    root: str
    name: str
    stages: tuple[TrainingStage, ...]
    files: Mapping[str, RestoredFile]
    saves: Mapping[str, SaveRecord]
    directories: Mapping[str, int]
    """The mode of each directory that this pod's volume or pod 0 had."""
    states: Mapping[str, RestoredFile]
    """The hook's files that this pod's ranks read, by their names in the index. See `states.py`."""
    held_back: Mapping[str, FileEntry]
    """This pod's files in directories whose data was left out. They stay in the store and in later checkpoints."""
    places: tuple[str, ...] = ()
    unsigned: tuple[str, ...] = ()
    """`confine_plan` sets these two: where found files may be written, and those that it has therefore left out."""
    workspace: str = ""
    has_deleted_save: bool = False
    """Whether an update shows that the script has deleted its save without a successor."""
    marks: tuple[str, ...] = ()
    """The marks of all pods, including those that have followed the save."""

    @property
    def checkpoint(self) -> CheckpointId | None:
        return None if self.part.token == NO_CHECKPOINT else self.part.checkpoint

    def add_marks(self, marks: tuple[str, ...]) -> "RestorePlan":
        return replace(self, marks=marks)

    def list_own_digests(self, slot: int) -> tuple[Digest, ...]:
        return self.parts[slot].digests if slot in self.parts else ()

    @property
    def is_reported(self) -> bool:
        """Whether an adapter has reported the save, and will make the script load it."""
        return any(stage.checkpoint == self.name for stage in self.stages)

    def list_own_states(self) -> dict[str, FileEntry]:
        return {name: file.entry for name, file in self.states.items() if file.is_own}

    def list_stage_directories(self) -> list[str]:
        return [stage.directory for stage in self.stages if stage.directory]

    def list_kept(self) -> list[str]:
        return [str(Path(self.root, name)) for name in self.part.kept]

    def is_required(self, path: str) -> bool:
        """Return whether a resume needs a file exactly as it was, unlike one that the checkpoint merely carries."""
        return self.files[path].entry.role is FileRole.SAVE or is_within_any(path, self.list_kept())

    def list_remote(self) -> list[str]:
        """Return the files of which ranks fetch only the parts that they need."""
        return [path for path, file in self.files.items() if file.is_remote]

    def list_on_demand(self, unfetched: Container[str]) -> list[str]:
        """Return the remote files, and the older saves that a loop may load before they have arrived."""
        older = (path for path, file in self.files.items() if file.is_older_loop_save and path in unfetched)
        return [*self.list_remote(), *older]

    def check_room(self, free_bytes: int) -> tuple[Finding, ...]:
        """Return a warning if the files that are still missing need more than `free_bytes`."""
        needed_bytes = 0
        for path, file in self.files.items():
            if not file.is_remote and not file.is_own and not os.path.lexists(path):
                needed_bytes += file.entry.version.size_bytes
        free_bytes = max(0, free_bytes)
        if needed_bytes <= free_bytes:
            return ()
        cause = (
            f"A restart would fail for lack of space. A pod must download {format_bytes(needed_bytes)} that other pods"
            f" have saved, but {self.root} has only {format_bytes(free_bytes)} free."
        )
        return (Finding(cause, "Put that directory on a larger disk, or on a volume that all pods share."),)

    def list_omitted(self, cause: Cause) -> list[str]:
        """Return the first paths that each pod has left out for a cause."""
        omitted = (omission for part in self.parts.values() if part.places for omission in part.places.omitted)
        return sorted({name for omission in omitted if omission.reason == cause for name in omission.names})

    def list_early_files(self) -> list[str]:
        """Return the early files if any data was left out, because one of them may then be its marker."""
        return (
            [path for path, file in self.files.items() if file.entry.is_early] if self.list_omitted(Cause.DATA) else []
        )

    def skip_foreign_state(self) -> "RestorePlan":
        """Return the plan for a checkpoint that is not going to be loaded.

        It lacks the large files that other pods have saved.
        """
        files = dict(self.files)
        for path, file in files.items():
            if not file.is_own and file.entry.role is FileRole.SAVE and file.entry.version.size_bytes > BLOCK_BYTES:
                files[path] = msgspec.structs.replace(file, is_remote=True)
        return replace(self, files=files)

    def list_checkpoint_paths(self) -> tuple[str, ...]:
        """Return the paths of the save and of the older ones that it keeps, unless they are the whole directory."""
        return tuple(path for path in (self.name, *self.list_kept()) if path not in ("", self.root))

    def is_deferrable(self, path: str) -> bool:
        """Return whether a download can follow the start of the ranks, if the checkpoint is not going to be loaded.

        A checkpoint that is a single file cannot, because a script could not see that it exists.
        """
        directories = tuple(f"{save}/" for save in self.list_checkpoint_paths())
        return self.files[path].entry.version.size_bytes > BLOCK_BYTES and path.startswith(directories)

    def is_large_older_save(self, path: str) -> bool:
        """Return whether a restart need not wait for a file, such as the optimizer in a Trainer's `checkpoint-100`."""
        if self.files[path].is_older_loop_save:
            return True
        save = find_container(path, self.saves)
        if save is None or self.saves[save].kind is not SaveKind.FRAMEWORK or self.is_required(path):
            return False
        return self.files[path].entry.version.size_bytes > BLOCK_BYTES

    def yield_to_upload(self, inputs: Mapping[str, str]) -> "RestorePlan":
        """Leave out the files that the user has changed since the upload over which the script wrote them.

        An edited `config.yaml` then takes effect, but an uploaded `last.pt` never replaces the save.
        """
        files = dict(self.files)
        for path in inputs.keys() & files.keys():
            if inputs[path] != self.parts[files[path].slot].replaced_inputs.get(path) and not self.is_required(path):
                del files[path]
        return replace(self, files=files)

    def separate_databases(self, written: Container[str]) -> "RestorePlan":
        """Leave out the journals of other pods' databases, unless this pod gets the database too.

        `written` are the files that the script has written on this disk. The checkpoint may lack them.
        """
        files = dict(self.files)
        for path, file in self.files.items():
            database = None if file.is_own else find_database(path)
            if database is None or database not in self.files:
                continue
            has_same_origin = self.files[database].slot in (file.slot, *self.parts[file.slot].slots)
            if database in written or not has_same_origin:
                del files[path]
        return replace(self, files=files)

    def build_on(self, base: "RestorePlan | None") -> "RestorePlan":
        """Return an automatic save with the checkpoints of the earlier stages, which are part of the script's own
        checkpoint."""
        known = {stage.identity: stage for stage in base.stages} if base else {}
        *earlier, current = (known.get(stage.identity, stage) for stage in self.stages)
        seeds = self.stages[-1].seeds
        current = replace(current, checkpoint=self.name, step=self.part.checkpoint.step, defect=None, seeds=seeds)
        return replace(self, stages=(*earlier, current))

    def list_other_roots(self) -> list[str]:
        """Return the directories of the files outside the root, the directories of the stages and the workspace."""
        roots = [self.root, *self.list_stage_directories(), *filter(None, [self.workspace])]
        paths = (path for path, file in self.files.items() if not file.is_outside and not is_within_any(path, roots))
        return sorted({path.rpartition("/")[0] or "/" for path in paths})


def open_stored(
    repository: CheckpointRepository | None, checkpoint: CheckpointId, is_needed: Callable[[], bool], project: str = ""
) -> list[Opener]:
    """Return the store as a place of a checkpoint, if the job has one. It is contacted only when a part is opened."""
    if repository is None:
        return []
    open_reader = cache(lambda: repository.reader.open_reader(repository.catalog.get_manifest(checkpoint), is_needed))
    lock = threading.Lock()

    def locate(slot: int) -> Location:
        with lock:
            reader = open_reader()
        if slot >= reader.manifest.world_size:
            raise DamagedCheckpointError(f"it has no part of pod {slot}")
        return relocate_stored(Location(reader, slot), project)

    return [locate]


def build_plan(
    config: AgentConfig,
    fetcher: Fetcher,
    parts: Mapping[int, CheckpointPart],
    slot: int,
    *,
    members: Sequence[int] = (),
    root: str | None = None,
    updates: Mapping[int, CheckpointPart] = {},
) -> RestorePlan:
    """Plan a restore for the pods that share a volume, or for one slot.

    Of several files with one name, their own is used. Without `root`, the files return to the script's directory. After
    a change of the topology, every pod needs all files, and slot 0 carries them into later checkpoints.
    """
    saved_parts = parts
    parts = {**parts, **updates}
    first = parts[min(parts)]
    volume = {slot, *members}
    has_same_topology = (first.nodes, first.world_size) == (config.nodes, config.nodes * config.ranks_per_node)
    own_part = parts.get(slot, first) if has_same_topology else first
    root = root or _choose_root(config, own_part.root if own_part.has_directory else first.root, first)

    files: dict[str, RestoredFile] = {}
    directories: dict[str, int] = {}
    held_back = {}
    for writer, part in sorted(parts.items(), key=lambda item: (volume.isdisjoint(item[1].slots), item[0])):
        is_on_volume = not volume.isdisjoint(part.slots) if has_same_topology else 0 in volume
        older = {name: save for name, save in part.saves.items() if save.kind >= SaveKind.DECLARED}
        older_loop_saves = _list_older_loop_saves(config, part)
        incomplete = set(part.places.incomplete if part.places else ())
        if is_on_volume or writer == 0:
            directories = _relocate_directories(part, root, with_saves=is_on_volume) | directories
        for name, entry in part.script_files.items():
            is_outside = has_same_topology and _is_outside_directories(part, name)
            is_own = writer == slot if is_outside else is_on_volume
            is_stale_lock = part.is_outside(name) and is_lock_file(name)
            if entry.is_found and (is_stale_lock or find_container(part.get_path(name), incomplete)):
                if is_own and entry.extents:
                    held_back[part.get_path(name)] = entry
                continue
            is_only_for_writer = (is_outside and writer != 0) or is_lock_file(name)
            if not is_own and (is_only_for_writer or _is_in_older_save(part, older, name)):
                continue
            is_foreign = has_same_topology and not is_own and not entry.version.link
            is_older = name in older_loop_saves and entry.version.size_bytes > BLOCK_BYTES
            is_remote = (is_older and not is_own) or (is_foreign and _can_fetch_later(config, first, name))
            path = os.path.normpath(os.path.join(root, name))  # noqa: PTH118 - `Path` is too slow for many files
            is_newer = path in files and first.prefers_newest and entry.step > files[path].entry.step
            if path not in files or is_newer or (is_outside and is_own):
                saved = saved_parts[writer].files.get(name) if writer in saved_parts else None
                is_of_update = saved is None or saved.version != entry.version or saved.crc32s not in ((), entry.crc32s)
                files[path] = RestoredFile(
                    entry=entry,
                    slot=writer,
                    name=name,
                    is_own=is_own,
                    is_remote=is_remote,
                    is_older_loop_save=is_older,
                    is_of_update=is_of_update,
                    is_outside=part.is_outside(name),
                )

    stages = _relocate_stages(first, own_part, root)
    name = first.name and str(Path(root, first.name))
    if first.is_automatic:  # The directories of its stages are those of the pod in the same slot.
        stages = (*own_part.stages[:-1], *(replace(stage, checkpoint=name) for stage in own_part.stages[-1:]))
    stages = tuple(replace(stage, seeds=_collect_seeds(config, parts, slot, stage.identity)) for stage in stages)
    saves = {str(Path(root, path)): save for path, save in own_part.saves.items()}
    return RestorePlan(
        part=first,
        parts=parts,
        fetcher=fetcher,
        root=root,
        name=name,
        stages=stages,
        files=files,
        saves=saves,
        directories=directories,
        held_back=held_back,
        states=_collect_states(config, saved_parts, slot),
        workspace=first.workspace if config.working_directory else "",
    )


def _relocate_directories(part: CheckpointPart, root: str, *, with_saves: bool) -> dict[str, int]:
    """Return the directories of a part below `root`. Those of another pod's saves come only with their files."""
    saves = set() if with_saves else {part.get_path(name) for name in part.saves}
    directories = {}
    for path, mode in part.directories.items():
        if find_container(path, saves) is None:
            directories[root + path.removeprefix(part.root) if is_within(path, part.root) else path] = mode
    return directories


def _is_outside_directories(part: CheckpointPart, name: str) -> bool:
    is_in_workspace = bool(part.workspace) and is_within(name, part.workspace)
    return part.is_outside(name) or (is_in_workspace and find_container(name, part.signed_directories) is None)


def _is_in_older_save(part: CheckpointPart, saves: Mapping[str, SaveRecord], name: str) -> bool:
    """Return whether a file belongs to a save that is neither the newest nor a kept one.

    A single file counts only if a framework has saved it, because a pattern such as `*.pt` matches `best.pt` too.
    """
    save = find_container(name, saves)
    if save is None or save in part.kept or part.files[name].role is FileRole.SAVE:
        return False
    return save != name or saves[save].kind is SaveKind.FRAMEWORK


def _list_older_loop_saves(config: AgentConfig, part: CheckpointPart) -> set[str]:
    """Return the numbered files that a restart need not wait for, of a loop that saves to its pod's own disk."""
    if not part.has_discovered_root or not config.startup_hook or is_within_any(part.root, config.persistent_paths):
        return set()
    observed = {name: save for name, save in part.saves.items() if save.kind is SaveKind.OBSERVED}
    older = list_older_numbered_saves(observed, AWAITED_LOOP_SAVES).difference(part.kept)
    return {name for name in older & part.files.keys() if not _is_outside_directories(part, name)}


def _relocate_stages(first: CheckpointPart, own: CheckpointPart, root: str) -> tuple[TrainingStage, ...]:
    """Return the training stages of slot 0 with the paths that they have below `root`, and this pod's identities."""

    def relocate(path: str | None) -> str | None:
        if path and is_within(path, first.root):
            return root + path.removeprefix(first.root)
        return path

    # Pods with their own disks may use different paths, which are part of a stage's identity.
    own_stages = own.stages if len(own.stages) == len(first.stages) else first.stages
    stages = []
    for stage, own_stage in zip(first.stages, own_stages, strict=True):
        directory = relocate(stage.directory)
        checkpoint = relocate(stage.checkpoint)
        stages.append(replace(stage, identity=own_stage.identity, directory=directory, checkpoint=checkpoint))
    return tuple(stages)


def _collect_seeds(
    config: AgentConfig, parts: Mapping[int, CheckpointPart], slot: int, identity: str
) -> tuple[Seed, ...]:
    """Return a stage's seeds for the ranks of one pod. With another topology, those ranks were in other pods."""
    stages = (stage for part in parts.values() for stage in part.stages if stage.identity == identity)
    seeds = {seed.rank: seed for stage in stages for seed in stage.seeds}
    # A single pod has as many ranks as it starts workers.
    return tuple(seed for rank, seed in seeds.items() if config.nodes == 1 or rank // config.ranks_per_node == slot)


def _collect_states(config: AgentConfig, parts: Mapping[int, CheckpointPart], slot: int) -> dict[str, RestoredFile]:
    """Return the hook's files of one pod's ranks and of rank 0. If several pods have one name, the pod's own counts."""
    states = {}
    for writer, part in sorted(parts.items(), key=lambda item: item[0] == slot):
        for name, entry in part.files.items():
            if entry.role is not FileRole.STATE:
                continue
            if (key := parse_key(name)) is None or entry.version.link:
                raise DamagedCheckpointError(f"its file {name} has no valid name")
            is_own = writer == slot or config.nodes == 1 or key.rank // config.ranks_per_node == slot
            if is_own or key.rank == 0:
                states[name] = RestoredFile(
                    entry=FileEntry(entry.version, entry.role), slot=writer, name=name, is_own=is_own
                )
    return states


def _can_fetch_later(config: AgentConfig, part: CheckpointPart, name: str) -> bool:
    """Return whether another pod's file can wait until a rank asks for it."""
    if is_private(name) and not part.prefers_newest:
        return True
    if not config.startup_hook:
        return False
    # A name alone proves nothing: a fork without an adapter may look for the same files in another way.
    is_reported = any(stage.checkpoint == str(Path(part.root, part.name)) for stage in part.stages)
    if is_reported and not part.prefers_newest and is_read_on_demand(name, config.disabled_adapters):
        return True
    return is_read_by_range(name, config.disabled_adapters)


def _choose_root(config: AgentConfig, saved_root: str, first: CheckpointPart) -> str:
    """Return the directory that a checkpoint was saved in, unless `checkpoint.directory` has changed since."""
    if not config.checkpoint_directory or first.has_discovered_root:
        return saved_root
    directory = str(Path(config.checkpoint_directory).resolve())
    if is_within(saved_root, directory):
        return saved_root
    return directory


def place_files(plan: RestorePlan) -> None:
    """Put the files that this pod needs into a directory of the agent. Large local ones are linked."""
    needed = {Path(path): file for path, file in plan.files.items() if not file.is_remote}
    # A script may edit a small file, such as the trainer's state, which must not change the save.
    small = {
        path: file for path, file in needed.items() if file.copy and file.entry.version.size_bytes < MIN_LINK_BYTES
    }
    create_files(small, plan.fetcher, may_link=False)
    create_files({path: file for path, file in needed.items() if path not in small}, plan.fetcher, may_link=True)


def create_files(files: Mapping[Path, RestoredFile], fetcher: Fetcher, *, may_link: bool) -> None:
    """Create each file from its local copy, or else download what it still lacks."""
    copies = {}
    downloads = []
    fetcher.forget(target for target in files if not target.exists())
    for target, file in files.items():
        target.parent.mkdir(parents=True, exist_ok=True)
        if file.entry.version.link:
            target.unlink(missing_ok=True)
            target.symlink_to(file.entry.version.link)
        elif file.copy is not None:
            copies[target] = file.copy
        else:
            target.open("ab").close()
            downloads.append(
                Download(file.slot, file.name, range(file.entry.version.size_bytes), target, file.is_of_update)
            )

    def copy(target: Path) -> None:
        with watch_volume(target):
            copy_file(copies[target], target, may_link=may_link)

    run_concurrently(copy, copies)
    fetcher.download(downloads)
    for target, file in files.items():
        if not file.entry.version.link:
            with suppress(OSError):  # Without its time, the file is only uploaded again.
                apply_version(target, file.entry.version)


class RangeServer:
    """Answers the requests of `restored.fetch_ranges` with sparse files, which are kept for the next restart."""

    def __init__(self, plans: Sequence[RestorePlan], directory: Path, unfetched: Container[str] = ()) -> None:
        """Prepare to fetch the files of some plans on demand. The script loads the last of `plans`."""
        self._part = plans[-1].part
        self._directory = directory
        self.files = {path: plan for plan in plans for path in plan.list_on_demand(unfetched)}
        self._fetched: dict[str, set[tuple[int, int]]] = {}

    def reuse(self, earlier: "RangeServer | None") -> None:
        """Take over the ranges that an earlier attempt has fetched, or delete them if they are of another
        checkpoint."""
        # The files of an automatic save are deleted once they have been loaded.
        if earlier is not None and earlier._part.token == self._part.token and not self._part.is_automatic:
            self._directory = earlier._directory
            self._fetched = earlier._fetched
            return
        for server in filter(None, (earlier, self)):
            shutil.rmtree(server._directory, ignore_errors=True)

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
        targets = {}
        downloads = dict[Fetcher, list[Download]]()
        for path, spans in wanted.items():
            plan = self.files[path]
            target = self._directory / path.lstrip("/")
            file = plan.files[path]
            if not target.exists():
                plan.fetcher.forget([target])
                self._fetched[path] = set()
                target.parent.mkdir(parents=True, exist_ok=True)
                target.touch()
                os.truncate(target, file.entry.version.size_bytes)
            for offset, length in set(spans) - self._fetched.setdefault(path, set()):
                download = Download(file.slot, file.name, range(max(0, offset), max(0, offset + length)), target)
                downloads.setdefault(plan.fetcher, []).append(download)
            targets[path] = str(target)
        for fetcher, own in downloads.items():
            fetcher.download(own)
        for path, spans in wanted.items():
            self._fetched[path].update(spans)
        return targets
