"""Finds the output directory of a plain loop, and owns what the command writes in it.

The hook reports only what PyTorch saves. The *output directory* is the directory of those saves, widened to the
outermost one in which the command has created everything. Its other files are stored and restored with the saves, but
never make a checkpoint themselves.

Nobody has named this directory, so the job leaves out mounts, hidden directories, caches, environments and secret
files. In a *common* directory, such as /tmp, it leaves out all subdirectories that have no save. The early files (see
`periods.py`) are kept all or none, so that a marker such as `data.done` never comes back without its data.

Only a disk that ends with the pod is searched. On a volume, a change says nothing about who has made it.
"""

import logging
import os
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from ciuic.ipc.checkpoint_directory import STATE_PREFIX, choose_directory
from ciuic.protocol.records import Finding
from ciuic.protocol.units import format_bytes
from ciuic_agent.saves import exclusions
from ciuic_agent.saves.disk import MAX_FILES, Disk
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.patterns import find_container, is_within, list_ancestors
from ciuic_agent.saves.periods import MAX_EARLY_BYTES, PeriodLog, is_early, is_written
from ciuic_api.wire.agent_config import AgentConfig

logger = logging.getLogger(__name__)

MAX_NAMED_FILES = 5
MAX_OLD_FILES = 10_000
"""A subdirectory with more files from the image is searched only at the first checkpoint and at the end."""


@dataclass
class _Survey:
    """A count of the files at or below one path, by the time at which they were written."""

    written: list[str] = field(default_factory=list)
    old_count: int = 0
    has_early_file: bool = False
    early_bytes: int = 0


class Outputs:
    """The output directories of one attempt in one pod. The methods block on the disk."""

    def __init__(self, config: AgentConfig, disk: Disk, periods: PeriodLog) -> None:
        self._config = config
        self._disk = disk
        self._periods = periods
        self._guesses: dict[str, str] = {}
        """The output directory that this pod has chosen for each reported directory."""
        self._foreign_paths: Collection[str] = ()
        self._crowded: set[str] = set()
        self._left_out: dict[str, set[str]] = {}
        """For each output directory whose early files are not kept, the files and subdirectories that have them."""
        self.findings: tuple[Finding, ...] = ()
        """The warning for each of these directories. Other threads may read it."""
        working_directory = config.working_directory or str(Path.cwd())
        self._named = list_named_paths(config.command, working_directory)
        common = set(map(os.path.realpath, (working_directory, os.path.expanduser("~"), "/tmp", tempfile.gettempdir())))  # noqa: PTH111 - it never raises
        self._common = {"/", *common, *list_ancestors(common)}

    def _may_own(self, path: str) -> bool:
        """Return whether a path is lost with the pod unless it is in an output directory."""
        disk = self._disk
        is_in_workspace = bool(disk.workspace) and is_within(path, disk.workspace)
        is_kept = is_in_workspace or disk.is_persistent(path) or not disk.is_discovered(path)
        return self._config.store is not None and not is_kept

    # --- Choosing the directory ---

    def choose(self, reported: str, written: Iterable[str], agreed: str) -> str:
        """Return the directory to watch for one that the hook has reported. One that is watched already stays.

        `written` are the paths that the hook has reported. `agreed` is the directory of the first pod, if it is known.
        All pods must use that one, because they name their files relative to it.
        """
        disk = self._disk
        if not self._may_own(reported):
            return reported
        is_in_agreed = bool(agreed) and disk.slot > 0 and is_within(reported, agreed)
        if is_in_agreed and self._guesses.get(reported, agreed) != agreed and not disk.output_directories:
            disk.close(self._guesses[reported])
        if disk.find_root(reported) is not None:
            return reported
        directory = reported
        if any(str(Path(path).parent) == reported for path in written) and not self._is_lasting_directory(reported):
            directory = str(choose_directory(Path(reported, "save")))
        self._guesses[reported] = agreed if is_in_agreed else self._widen(directory)
        return self._guesses[reported]

    def _is_lasting_directory(self, directory: str) -> bool:
        """Return whether a directory is known to receive the later saves too, as `run-2` does and `step-20` not."""
        if directory in self._named or directory in self._common:
            return True
        survey = self._survey(directory, directory, ends_at_old_file=True)
        return survey.has_early_file or survey.old_count > 0

    def _widen(self, directory: str) -> str:
        """Return the outermost directory around this one in which the command has created everything."""
        barriers = self._common | list_ancestors(self._named)
        periods = self._periods.read()
        for parent in map(str, Path(directory).parents):
            if parent in barriers or directory in self._common or os.path.ismount(directory):
                break
            if not all(is_written(status.st_ctime_ns, periods) for _, status in _list_entries(parent)):
                break
            survey = self._survey(parent, parent, ends_at_old_file=True)
            if survey.old_count or survey.early_bytes > MAX_EARLY_BYTES:
                break
            directory = parent
        return directory

    # --- Owning its files ---

    def add_saves(self, saves: Iterable[str]) -> None:
        """Make the watched directories around some saves output directories. Any pod may have written them."""
        disk = self._disk
        roots = {root for save in saves if (root := disk.find_root(save)) and self._may_own(save)}
        disk.output_directories |= {root for root in roots if disk.journal.roots.get(root) is False}

    def collect(self, *, upcoming: Collection[str] = (), is_final: bool = False) -> None:
        """Own what the command has written in the output directories, except in the `upcoming` subdirectories."""
        disk = self._disk
        periods = self._periods.read()
        if not disk.output_directories or not periods or not periods[-1].stepped_ns:
            return  # Before the first step, a download that is under way would look like a small file.
        self._foreign_paths = exclusions.list_foreign_paths()
        disk.is_no_output = self._is_no_output
        disk.outputs = set(filter(os.path.lexists, disk.outputs))
        if is_final:
            self._crowded = set()
        with_saves = list_ancestors(disk.journal.written)
        for root in disk.output_directories:
            directories = {root, *(path for path in with_saves if disk.find_root(path) == root)}
            self._collect_directory(root, directories.difference(upcoming), directories)

    def _collect_directory(self, root: str, listed: Iterable[str], with_saves: Collection[str]) -> None:
        """Judge each file and subdirectory of the `listed` directories as a whole, unless it has a save."""
        left_out = self._left_out.get(root, set())
        early: dict[str, _Survey] = {}
        unsearched = []
        for directory in listed:
            for path, status in _list_entries(directory) if not self._is_owned(directory) else ():
                is_directory = stat.S_ISDIR(status.st_mode)
                is_judged = path in with_saves or path in self._crowded or (is_directory and path in left_out)
                if is_judged or self._is_owned(path) or self._is_skipped(root, path, is_directory):
                    continue
                if is_directory and directory in self._common:
                    unsearched.append(path)
                    continue
                survey = self._survey(root, path)
                if survey.has_early_file:
                    early[path] = survey
                else:
                    self._own(path, survey)
        if early and root not in self._left_out and (obstacle := self._find_obstacle(root, early, unsearched)):
            self._left_out[root] = left_out
            self._warn(root, early, obstacle)
        if root in self._left_out:
            left_out.update(early)
            return
        for path, survey in early.items():
            self._own(path, survey)

    def _find_obstacle(self, root: str, early: Mapping[str, _Survey], unsearched: Iterable[str]) -> str:
        """Return why the early files cannot all come back, or an empty string if they can."""
        if sum(survey.early_bytes for survey in early.values()) > MAX_EARLY_BYTES:
            largest = max(early, key=lambda path: early[path].early_bytes)
            return f"they exceed {format_bytes(MAX_EARLY_BYTES)}, and the largest is {largest}"
        for path in unsearched:
            if path not in self._disk.journal.roots and self._has_early_file(root, path):
                return f"{path} has such files too, and is not in the output directory"
        return ""

    def _warn(self, root: str, early: Mapping[str, _Survey], obstacle: str) -> None:
        # The small files are those that a script is least likely to create again.
        paths = sorted(early, key=lambda path: (early[path].early_bytes, path))
        names = [os.path.relpath(path, root) for path in paths]
        more = f" and {len(names) - MAX_NAMED_FILES} more" if len(names) > MAX_NAMED_FILES else ""
        cause = (
            f"A new pod would not get the files that the script wrote to {root} before its first step"
            f" ({', '.join(names[:MAX_NAMED_FILES])}{more}), because {obstacle}."
        )
        logger.warning("%s", cause)
        remedy = "If the script cannot create them again, give it an output directory without downloaded data."
        if self._disk.slot == 0:  # All pods run the same script, and each would repeat the warning with its own names.
            self.findings += (Finding(cause, remedy),)

    def _own(self, path: str, survey: _Survey) -> None:
        """Own a path as a whole, or only its new files if it also has some from the image."""
        self._disk.outputs.update(survey.written if survey.old_count else [path])
        if survey.old_count > MAX_OLD_FILES:
            self._crowded.add(path)

    def _is_owned(self, path: str) -> bool:
        return bool(find_container(path, self._disk.outputs) or find_container(path, self._disk.journal.written))

    def list_new_directories(self, saves: Iterable[str], stored: Iterable[str]) -> set[str]:
        """Return the directories such as `step-20` that have one of some saves, and none of the `stored` files.

        Their other files are of no use without the save, so they are undone with it.
        """
        disk = self._disk
        parents = {save.rpartition("/")[0] for save in saves if disk.find_root(save) in disk.output_directories}
        parents -= {"", *disk.journal.roots}
        return parents - list_ancestors(stored) if parents else set()

    # --- Reading the disk ---

    def _is_no_output(self, path: str, is_directory: bool) -> bool:
        if is_directory:
            return exclusions.is_skipped_directory(path, self._foreign_paths)
        return path in self._foreign_paths or exclusions.is_secret_file(path)

    def _is_skipped(self, root: str, path: str, is_directory: bool) -> bool:
        return self._disk.is_excluded(root, path) or self._is_no_output(path, is_directory)

    def _walk(self, root: str, top: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the files and links at or below a path that may be outputs."""
        pending = []
        with suppress(OSError):
            pending.append((top, os.lstat(top)))
        while pending:
            path, status = pending.pop()
            is_directory = stat.S_ISDIR(status.st_mode)
            if path != top and self._is_skipped(root, path, is_directory):
                continue
            if is_directory:
                pending += _list_entries(path)
            else:
                yield path, status

    def _survey(self, root: str, top: str, *, ends_at_old_file: bool = False) -> _Survey:
        """Count the files at or below a path, until it is clear that they are data or too many."""
        self._foreign_paths = self._foreign_paths or exclusions.list_foreign_paths()
        periods = self._periods.read()
        survey = _Survey()
        for path, status in islice(self._walk(root, top), MAX_FILES + 1):
            if not is_written(status.st_ctime_ns, periods):
                survey.old_count += 1
            else:
                survey.written.append(path)
                if self._is_early(status):
                    survey.has_early_file = True
                    survey.early_bytes += status.st_size
            if survey.early_bytes > MAX_EARLY_BYTES or (ends_at_old_file and survey.old_count):
                break
        return survey

    def _has_early_file(self, root: str, top: str) -> bool:
        return any(self._is_early(status) for _, status in self._walk(root, top))

    def _is_early(self, status: os.stat_result) -> bool:
        """Return whether a file is early. One from the clock tick of the first step counts, as it may be a marker."""
        periods = self._periods.read()
        return is_early(status.st_ctime_ns, periods) or any(status.st_ctime_ns == item.stepped_ns for item in periods)


def _list_entries(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in islice(entries, MAX_FILES + 1):
            with suppress(FileNotFoundError):
                if not entry.name.startswith(STATE_PREFIX):
                    yield entry.path, entry.stat(follow_symlinks=False)
