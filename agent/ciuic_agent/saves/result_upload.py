"""Stores the files that `result_search.py` finds when a command has ended, whatever its exit code.

They go into chunks, with an index that no restore reads. A new pod therefore lacks the results of its predecessor, so
its index takes over those whose paths it does not have. A slot's newest index then lists all results of the run, and
the chunks that it does not need are deleted.

The event loop calls all methods except `upload`. They touch only the agent's own directories.
"""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import UnprotectedSave
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.ranks.unprotected_saves import locate_save
from ciuic_agent.saves import result_filter, result_search
from ciuic_agent.saves.attempt import Attempt, name_files
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.patterns import find_container
from ciuic_agent.saves.periods import Period, PeriodLog
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.result_search import Findings, Place
from ciuic_api.names import AGENT_PATH
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import CheckpointUse
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.chunks import ChunkWriter
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileEntry, FileRole, LocalPart, SaveKind
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.chunks import RESULT_MARK
from ciuic_store.repository.updates import UpdateKey

logger = logging.getLogger(__name__)

_SYSTEM_PATHS = ("/proc", "/sys", "/dev", AGENT_PATH)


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
        found = self._search(command)
        key = self._repository.updates.find_results(attempts).get(directive.slot)
        if key is None and not found.files and not found.omitted:
            return
        earlier = self._read_earlier(key) if key else {}
        for name in self._stored_names & earlier.keys():  # This attempt may have rewritten one before its first step.
            with suppress(OSError):
                result_search.add_file(found, str(Path(self.working_directory, name)))
        selected = result_search.select_files(found)
        part = self._describe_part(command, selected.files)
        local = LocalPart(part, directive.slot, lambda name: (Path(part.root, name), part.files[name].version))
        stored = self._writer.upload(local, is_needed)
        selected.omitted |= dict.fromkeys(self._writer.changed, "it changed during its upload")

        inherited = sorted(earlier.keys() - stored.files.keys() - self._stored_names)
        inherited = inherited[: result_search.MAX_FILES]
        files = {name: replace(earlier[name], role=FileRole.OLDER_SAVE) for name in inherited} | stored.files
        index = replace(stored, files=files)
        if not is_needed():
            raise TransferCanceledError
        self._repository.updates.put_results(directive.attempt, directive.slot, index)
        self._stored_names = set(stored.files)
        chunks = self._repository.chunks
        chunks.delete_chunks(chunks.list_result_chunks(directive.slot, attempts) - index.list_chunks().keys())
        command.has_results = bool(files)
        command.omitted = _describe_omissions(directive.slot, selected.omitted)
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

    def _read_earlier(self, key: UpdateKey) -> dict[str, FileEntry]:
        """Return the intact files of the slot's last index, unless a training has shown that they were its inputs."""
        try:
            part = self._repository.updates.read_update(key, lambda: True).part
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            logger.warning("the results of attempt %d cannot be read: %s", key.attempt, error)
            return {}
        if part.kind is SaveKind.MIRRORED and self._has_trained:
            return {}
        missing = set(self._repository.chunks.find_missing_chunks(part.list_chunks()))
        files = part.files.items()
        return {name: entry for name, entry in files if all(extent.chunk not in missing for extent in entry.extents)}

    # --- The search ---

    def _search(self, command: _Command) -> Findings:
        disk = command.attempt.restore.disk
        with disk.access():
            directories = [root for root, is_whole in disk.journal.roots.items() if is_whole]
            covered = {*directories, disk.workspace, *command.attempt.watcher.tracker.scan.listing}
            covered |= disk.journal.copies.keys()
        covered |= {*self._config.persistent_paths, *self._own_directories, *_SYSTEM_PATHS}

        def is_covered(path: str) -> bool:
            return find_container(path, covered) is not None

        named = filter(os.path.exists, list_named_paths(self._config.command, self.working_directory))
        places = {Place(path) for path in named if not result_filter.is_within_tool_directory(path)}
        places.add(Place(self.working_directory))
        periods = self._list_periods(command)
        for save in self._list_saves(command):
            places.update(self._list_places(save, periods))
        writable = [place for place in places if place.path != "/" and not is_covered(place.path)]
        writable = [place for place in writable if not _is_read_only(place.path)]
        return result_search.search_places(writable, periods, is_covered, self._config.excluded_paths)

    def _list_periods(self, command: _Command) -> Sequence[Period]:
        """A PyTorch program that fails or is stopped before its first step has only downloaded its inputs."""
        *earlier, last = periods = self._periods.read()
        has_succeeded = command.attempt.watcher.ending is Ending.SUCCEEDED
        if last.stepped_ns or has_succeeded or not command.processes.count_forward_passes():
            return periods
        return *earlier, last._replace(stepped_ns=sys.maxsize)

    def _list_saves(self, command: _Command) -> set[UnprotectedSave]:
        return self._saves.union(*(record.unprotected_saves for record in command.processes.observations))

    def _list_places(self, save: UnprotectedSave, periods: Sequence[Period]) -> list[Place]:
        """Return a reported save and the directory of its other files, such as further shards or `config.json`.

        A save counts even before the first step: after a resume, a stage with no step left saves before the next one.
        """
        path = locate_save(save)
        if path is None or str(path) == self.working_directory:
            return []
        places = [Place(str(path), includes_startup=not result_search.is_result_time(save.modified_ns, periods))]
        if not path.is_dir():
            places.append(Place(str(path.parent), is_recursive=False))
        return places


def create_result_upload(
    config: AgentConfig, repository: CheckpointRepository | None, launcher: Launcher, periods: PeriodLog
) -> ResultUpload | None:
    """Return None without a store, and on a machine, whose whole disk outlives the run."""
    if repository is None or "/" in config.persistent_paths:
        return None
    own_directories = (launcher.memory_dir, launcher.disk_dir, launcher.scratch_dir)
    return ResultUpload(config, repository, periods, own_directories)


def _is_read_only(path: str) -> bool:
    """The kubelet updates the files of a Secret or a ConfigMap, but the command cannot have written them."""
    with suppress(OSError):
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    return True


def _describe_omissions(slot: int, omitted: dict[str, str]) -> str:
    paths: dict[str, list[str]] = {}
    for path, reason in omitted.items():
        paths.setdefault(reason, []).append(path)
    return " ".join(f"Pod {slot} has not stored {name_files(paths[reason])}: {reason}." for reason in paths)
