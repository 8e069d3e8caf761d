"""Stores the files that `search.py` finds when a command has ended, whatever its exit code.

They go into chunks, with an index that no restore reads. A new pod therefore lacks the results of its predecessor, so
its index takes them over, under `attempt-N/` if it has their paths too. A slot's newest index then lists all results of
the run, and the chunks that it does not need are deleted.

The event loop calls all methods except `upload`. They touch only the agent's own directories.
"""

import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import UnprotectedSave
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.saves import exclusions
from ciuic_agent.saves.attempt import MAX_NAMED_FILES, Attempt, name_files
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.patterns import find_container
from ciuic_agent.saves.periods import Period, PeriodLog, is_early
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.results.search import MAX_BYTES, MAX_FILES, Findings, Place, Saves, Search, select_files
from ciuic_agent.saves.watch.unprotected import locate_save
from ciuic_api.names import AGENT_PATH
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import CheckpointUse
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.chunks import ChunkWriter
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.omissions import Cause, Omission, Omissions, StoredOmissions, describe_omission
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileEntry, FileRole, LocalPart, SaveKind
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.chunks import RESULT_MARK
from ciuic_store.repository.updates import UpdateKey
from ciuic_store.versions import is_model_file, name_earlier_version

logger = logging.getLogger(__name__)

_SYSTEM_PATHS = ("/proc", "/sys", "/dev", AGENT_PATH)
_TEMPORARY_PATH = "/tmp"


@dataclass
class _Command:
    """The command of one attempt."""

    attempt: Attempt
    directory: Path
    processes: ProcessObserver
    is_stored: bool = False
    has_results: bool = False
    omitted: str = ""


class ResultUpload:
    """The results of one pod, across all attempts."""

    def __init__(
        self, config: AgentConfig, repository: CheckpointRepository, periods: PeriodLog, own_directories: Sequence[Path]
    ) -> None:
        self._config = config
        self._repository = repository
        self._own_directories = [os.path.realpath(directory) for directory in own_directories]
        self.working_directory = os.path.realpath(config.working_directory or Path.cwd())
        self._periods = periods
        self._command: _Command | None = None
        self._saves: set[UnprotectedSave] = set()
        """The reported saves of earlier attempts."""
        self._writer = ChunkWriter(repository, RESULT_MARK)
        self._stored_names: set[str] = set()
        """The results that were on this disk. If one is absent later, the script has deleted it."""
        self._lost: Omissions | None = None
        """The files that earlier pods of the slot left out. It is None until this pod has stored an index."""

    def begin(self, attempt: Attempt, directory: Path) -> None:
        """Note that the command of an attempt is about to start. This cancels an upload for the previous one."""
        if self._command is not None and self._command.attempt is attempt:
            return
        assert attempt.watcher.processes is not None
        self._saves = self._list_saves(self._command) if self._command else set()
        self._command = _Command(attempt, directory, attempt.watcher.processes)

    @property
    def is_pending(self) -> bool:
        """Whether the command has ended, and its results have yet to be stored."""
        command = self._command
        if command is None or command.is_stored:
            return False
        return command.attempt.is_final or command.attempt.finished_token is not None

    def amend(self, use: CheckpointUse) -> CheckpointUse:
        """Add the outcome of the upload to a report."""
        if (command := self._command) is None:
            return use
        has_no_outputs = use.has_no_outputs and not command.has_results
        return replace(use, omitted_results=command.omitted, has_no_outputs=has_no_outputs)

    # --- The upload thread ---

    def upload(self, is_needed: Callable[[], bool]) -> None:
        """Store the pending results. Call it again after a StoreError or an OSError, and if they are still pending."""
        command = self._command
        assert command is not None
        with suppress(TransferCanceledError):
            self._store(command, lambda: command is self._command and is_needed())
            command.is_stored = True

    @property
    def _has_trained(self) -> bool:
        return any(period.stepped_ns for period in self._periods.read())

    def _store(self, command: _Command, is_needed: Callable[[], bool]) -> None:
        directive = command.attempt.restore.directive
        attempts = range(directive.run_start, directive.attempt + 1)
        selected = self._search(command, is_needed)
        key = self._repository.updates.find_results(attempts).get(directive.slot)
        if key is None and not selected.files and not selected.omitted.list_all():
            return
        earlier, earlier_omissions = self._read_earlier(key) if key else ({}, ())
        part = self._describe_part(command, selected.files)
        local = LocalPart(part, directive.slot, lambda name: (Path(part.root, name), part.files[name].version))
        stored = self._writer.upload(local, is_needed)
        selected.omitted.add(Cause.CHANGED, *(part.get_path(name) for name in self._writer.changed))

        lost = Omissions(_drop_rewritten(earlier_omissions) if self._lost is None else self._lost.list_all())
        foreign = {name: entry for name, entry in earlier.items() if name not in self._stored_names}
        inherited, excess = inherit_files(foreign, stored.files)
        lost.add(Cause.LIMIT, *map(part.get_path, excess))
        files = inherited | stored.files
        index = replace(stored, files=files)
        if not is_needed():
            raise TransferCanceledError
        omitted = StoredOmissions(selected.omitted.list_all(), lost.list_all())
        self._repository.updates.put_results(directive.attempt, directive.slot, index, omitted)
        self._stored_names = set(stored.files)
        self._lost = lost
        chunks = self._repository.chunks
        chunks.delete_chunks(chunks.list_result_chunks(directive.slot, attempts) - index.list_chunks().keys())
        command.has_results = bool(files)
        command.omitted = _describe_omissions(directive.slot, Omissions((*omitted.own, *omitted.inherited)))
        if stored.files:
            logger.info("stored the results %s", name_files(list(stored.files)))
        if command.omitted:
            logger.warning("%s", command.omitted)

    def _describe_part(self, command: _Command, files: dict[str, FileEntry]) -> CheckpointPart:
        watcher = command.attempt.watcher
        follows_step = self._has_trained or command.attempt.restore.directive.restore is not None
        return CheckpointPart(
            checkpoint=CheckpointId(0, watcher.attempt),
            token=NO_CHECKPOINT,
            kind=SaveKind.OBSERVED if follows_step else SaveKind.MIRRORED,
            root=self.working_directory,
            workspace=self.working_directory,
            name="",
            slots=(watcher.slot,),
            nodes=self._config.nodes,
            world_size=self._config.nodes * self._config.ranks_per_node,
            files={path.removeprefix(f"{self.working_directory}/"): entry for path, entry in files.items()},
            is_final=True,
        )

    def _read_earlier(self, key: UpdateKey) -> tuple[dict[str, FileEntry], Sequence[Omission]]:
        """Return the intact files of the slot's last index and what it lacks.

        Both are empty if a training has since shown that those files were its inputs.
        """
        try:
            part = self._repository.updates.read_update(key, lambda: True).part
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            logger.warning("the results of attempt %d cannot be read: %s", key.attempt, error)
            return {}, ()
        if part.kind is SaveKind.MIRRORED and self._has_trained:
            return {}, ()
        omitted = StoredOmissions()
        with suppress(DamagedCheckpointError):  # The files are still of use.
            omitted = self._repository.updates.read_omissions(key)
        missing = set(self._repository.chunks.find_missing_chunks(part.list_chunks()))
        files = part.files.items()
        intact = {name: entry for name, entry in files if all(extent.chunk not in missing for extent in entry.extents)}
        lacking = Omissions((*omitted.own, *omitted.inherited))
        lacking.add(Cause.DAMAGED, *map(part.get_path, sorted(part.files.keys() - intact.keys())))
        return intact, lacking.list_unexpected()

    # --- The search ---

    def _search(self, command: _Command, is_needed: Callable[[], bool]) -> Findings:
        """Return the files to store, and all that this pod leaves out, also from its directories."""
        disk = command.attempt.restore.disk
        with disk.access():
            listing = dict(command.attempt.watcher.tracker.scan.listing)
            directories = [root for root, is_whole in disk.journal.roots.items() if is_whole]
            covered = {*directories, disk.workspace, *listing, *disk.journal.copies}
            outputs = set(disk.output_directories)
            unlisted = {Cause.CROWDED: sorted(disk.skipped), Cause.ENCODING: sorted(disk.unreadable)}
        covered |= {*self._config.persistent_paths, *self._own_directories, *_SYSTEM_PATHS}
        periods = self._list_periods(command)
        located = [(str(path), save) for save in self._list_saves(command) if (path := locate_save(save))]
        located = [(path, save) for path, save in located if path != self.working_directory]
        saves = Saves(path for path, _ in located)
        # After a resume, a stage with no step left saves before the next one.
        early_saves = Saves(path for path, save in located if is_early(save.modified_ns, periods))
        # This attempt may have rewritten a result before its first step.
        stored = {str(Path(self.working_directory, name)) for name in self._stored_names}
        places = self._list_places(outputs, saves)
        search = Search(
            places=[place for place in places if find_container(place.path, covered) is None],
            periods=periods,
            covered=covered,
            later_files=(path for path, file in listing.items() if not is_early(file.modified_ns, periods)),
            excluded=self._config.excluded_paths,
            saves=saves,
            is_known_result=lambda path: path in stored or path in early_saves,
            is_needed=is_needed,
        )
        selected = select_files(search.find_files(), saves)
        for cause, paths in unlisted.items():
            selected.omitted.add(cause, *(path for path in paths if not disk.is_persistent(path)))
        return selected

    def _list_places(self, outputs: set[str], saves: Saves) -> list[Place]:
        """Return where to search. The directory of a saved file has its other files, such as `config.json`."""
        named = filter(os.path.exists, list_named_paths(self._config.command, self.working_directory))
        trees = {path for path in named if not exclusions.is_within_tool_directory(path)}
        trees |= {self.working_directory, *saves.paths, *(outputs - {_TEMPORARY_PATH})}
        flat = outputs | {str(path.parent) for path in map(Path, saves.paths) if not path.is_dir()}
        shared = (self.working_directory, _TEMPORARY_PATH)
        return [
            Place(path, is_recursive=path in trees, is_shared=path in shared)
            for path in trees | flat
            if path != "/" and find_container(path, self._config.persistent_paths) is None and not _is_read_only(path)
        ]

    def _list_periods(self, command: _Command) -> Sequence[Period]:
        """Return the periods that tell which files the command has written, and which of those are early.

        A PyTorch program that fails or is stopped before its first step has only downloaded its inputs.
        """
        *earlier, last = periods = self._periods.read()
        has_succeeded = command.attempt.watcher.ending is Ending.SUCCEEDED
        if last.stepped_ns or has_succeeded or not command.processes.count_forward_passes():
            return periods
        return *earlier, last._replace(stepped_ns=sys.maxsize)

    def _list_saves(self, command: _Command) -> set[UnprotectedSave]:
        return self._saves.union(*(record.unprotected_saves for record in command.processes.observations))


def create_result_upload(
    config: AgentConfig, repository: CheckpointRepository | None, launcher: Launcher, periods: PeriodLog
) -> ResultUpload | None:
    """Return the object that stores a pod's results.

    It is None without a store, and on a machine, whose whole disk outlives the run.
    """
    if repository is None or "/" in config.persistent_paths:
        return None
    own_directories = (launcher.memory_dir, launcher.disk_dir, launcher.scratch_dir)
    return ResultUpload(config, repository, periods, own_directories)


def _is_read_only(path: str) -> bool:
    """Return whether a path is on a read-only mount, or cannot be examined.

    The kubelet updates the files of a Secret or a ConfigMap, but the command cannot have written them.
    """
    with suppress(OSError):
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    return True


def inherit_files(
    earlier: Mapping[str, FileEntry], own: Mapping[str, FileEntry]
) -> tuple[dict[str, FileEntry], list[str]]:
    """Return the stored files of earlier pods that stay beside a pod's own, and the names of those above the limits.

    Models come first and have no limit in bytes, because they may be reported saves. Then come the newest files.
    """
    files = {name: entry for name, entry in earlier.items() if name not in own}
    for name in sorted(earlier.keys() & own.keys()):
        entry = earlier[name]
        if (entry.version.size_bytes, entry.crc32s) == (own[name].version.size_bytes, own[name].crc32s):
            continue
        kept_name = name_earlier_version(name, entry)
        while kept_name is not None and (kept_name in files or kept_name in own):
            kept_name = name_earlier_version(kept_name, entry)
        if kept_name is not None:
            files[kept_name] = entry

    inherited: dict[str, FileEntry] = {}
    excess = []
    free_bytes = MAX_BYTES
    for name in sorted(files, key=lambda name: (not is_model_file(name), -files[name].version.modified_ns)):
        size_bytes = 0 if is_model_file(name) else files[name].version.size_bytes
        if len(inherited) < MAX_FILES and size_bytes <= free_bytes:
            inherited[name] = replace(files[name], role=FileRole.OLDER_SAVE)
            free_bytes -= size_bytes
        else:
            excess.append(name)
    return inherited, excess


def _drop_rewritten(omissions: Sequence[Omission]) -> list[Omission]:
    """Return an earlier pod's omissions without the paths that this pod has, because its own search judges those."""
    remaining = []
    for omission in omissions:
        names = tuple(name for name in omission.names if not os.path.lexists(name))
        if names:  # If all examples are back, the files that were only counted are probably back too.
            remaining.append(replace(omission, names=names, count=omission.count - len(omission.names) + len(names)))
    return remaining


def _describe_omissions(slot: int, omitted: Omissions) -> str:
    texts = (describe_omission(omission, MAX_NAMED_FILES) for omission in omitted.list_unexpected())
    return " ".join(f"Pod {slot} has not stored {text}." for text in texts)
