"""Chooses the output directory of a plain loop, to which the names of its files are relative.

The hook reports only what PyTorch saves. The *output directory* is the directory of those saves, widened to the
outermost one in which the command has created everything. No size has a say in that, so that a small trial and the real
training give the same names. `found_files.py` finds its other files.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from ciuic.ipc.checkpoint_directory import STATE_PREFIX, choose_directory
from ciuic_agent.saves.disk import Disk
from ciuic_agent.saves.patterns import is_within, list_ancestors
from ciuic_agent.saves.periods import is_written
from ciuic_agent.saves.watch.found_files import FoundFiles
from ciuic_api.wire.agent_config import AgentConfig


class Outputs:
    """The output directories of one attempt in one pod. The methods block on the disk."""

    def __init__(self, config: AgentConfig, disk: Disk, found: FoundFiles) -> None:
        self._config = config
        self._disk = disk
        self._found = found
        self._guesses: dict[str, str] = {}
        """The output directory that this pod has chosen for each reported directory."""

    def _may_own(self, path: str) -> bool:
        """Return whether a path is lost with the pod unless it is in an output directory."""
        disk = self._disk
        is_in_workspace = bool(disk.workspace) and is_within(path, disk.workspace)
        is_kept = is_in_workspace or disk.is_persistent(path) or not disk.is_discovered(path)
        return self._config.store is not None and not is_kept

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
        found = self._found
        if directory in found.named or directory in found.common:
            return True
        periods = found.periods.read()
        return any(
            listed.has_old_file or any(found.is_early(path, file, periods) for path, file in listed.files.items())
            for listed in found.walker.walk(directory)
        )

    def _widen(self, directory: str) -> str:
        """Return the outermost directory around this one in which the command has created everything."""
        found = self._found
        barriers = found.common | list_ancestors(found.named)
        periods = found.periods.read()
        for parent in Path(directory).parents:
            if str(parent) in barriers or directory in found.common or os.path.ismount(directory):
                break
            if not all(is_written(changed_ns, periods) for changed_ns in _list_change_times(parent)):
                break
            if any(listed.has_old_file for listed in found.walker.walk(str(parent))):
                break
            directory = str(parent)
        return directory

    def add_saves(self, saves: Iterable[str]) -> None:
        """Make the watched directories around some saves output directories. Any pod may have written them."""
        disk = self._disk
        roots = {root for save in saves if (root := disk.find_root(save)) and self._may_own(save)}
        disk.output_directories |= {root for root in roots if disk.journal.roots.get(root) is False}

    def list_new_directories(self, saves: Iterable[str], stored: Iterable[str]) -> set[str]:
        """Return the directories such as `step-20` that have one of some saves, and none of the `stored` files.

        Their other files are of no use without the save, so they are undone with it.
        """
        disk = self._disk
        parents = {save.rpartition("/")[0] for save in saves if disk.find_root(save) in disk.output_directories}
        parents -= {"", *disk.journal.roots}
        return parents - list_ancestors(stored) if parents else set()


def _list_change_times(directory: Path) -> Iterator[int]:
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                if not entry.name.startswith(STATE_PREFIX):
                    yield entry.stat(follow_symlinks=False).st_ctime_ns
