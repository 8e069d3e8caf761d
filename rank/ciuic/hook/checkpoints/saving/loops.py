"""Has the agent store a plain loop's save where the script puts it, if that disk ends with the pod.

Scripts also use `torch.save` for caches and samples, in directories such as /tmp that hold anything. So only single
files are reported: a model or an optimizer, and what the script saves in the same step. A report follows its file
through a rename. The agent adds the other files of the output directory around it.

A job may already have a place for its checkpoints, such as `checkpoint.directory` or a volume to which the script moves
its saves. A file elsewhere is then usually temporary, and is reported only once the script has left an earlier one.

Saves on a volume are reported only if a restart needs the path of one. The agent then adds no other file.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.protocol.variables import DIRECTORY_ENV

from ...observations.directories import Directories
from ...observations.paths import is_below, resolve_parent
from ...observations.record import MAX_ENTRIES, Record
from ...observations.stages import Stages
from ...patching import get_argument, guarded, wrap
from ...resume.verification import Verification
from .reports import Reports
from .resume_files import has_optimizer


class LoopSaves:
    """Decides which of the files that this process saves outside all protected directories are its checkpoint."""

    def __init__(
        self, record: Record, stages: Stages, directories: Directories, verification: Verification, reports: Reports
    ) -> None:
        self._record = record
        self._stages = stages
        self._directories = directories
        self._verification = verification
        self._reports = reports
        self._follows_renames = False
        self.reset()

    def reset(self) -> None:
        self._step = -1
        self._has_reported_in_step = False
        self._unreported: list[str] = []
        """The files of this step that may yet turn out to belong to a save."""
        self._last_state: tuple[int, str] | None = None
        """The step and the path of the last training state that was not reported."""
        self._moves_to_volume = False

    def begin_save(self, path: str, content: object) -> None:
        """Report the resolved path of a file that is about to be saved, if it belongs to the loop's checkpoint."""
        briefing = self._record.briefing
        directories = self._directories
        if self._is_under_framework() or self._is_left_to_volume(path):
            return
        if is_below(path, directories.list_watched()):
            self._follow_renames()
            return
        if not briefing.has_store and not directories.is_persistent(path):
            return
        if self._step != self._stages.job_step:
            self._step = self._stages.job_step
            self._has_reported_in_step = False
            self._unreported = []
        is_known = self._has_reported_in_step or path in briefing.saved_steps or self._directories.is_watched(path)
        is_state = not is_known and self._is_state(content)
        if is_known or (is_state and self._is_place_of_checkpoints(path)):
            self._report(path)
            return
        self._unreported = [*self._unreported, path][-MAX_ENTRIES:]
        if is_state:
            self._last_state = self._step, path

    def _is_left_to_volume(self, path: str) -> bool:
        return not self._record.briefing.watches_volumes and self._directories.is_persistent(path)

    def _is_under_framework(self) -> bool:
        """Return whether a framework makes the job's checkpoints.

        A framework's checkpoints are the job's, and any other save is only a result.
        """
        return bool(self._record.observations.stages or self._record.briefing.stages) or self._stages.is_follower

    def _is_state(self, content: object) -> bool:
        """Return whether `content` holds the model or the optimizer's state. One rank's optimizer shard counts too."""
        state = self._verification.state
        return state.is_model(content) or (has_optimizer(content) and state.is_training_state(content))

    def _is_place_of_checkpoints(self, path: str) -> bool:
        """Return whether the script keeps its checkpoints at a path, and not in another place that the job has."""
        if not self._moves_to_volume and not self._directories.list_watched():
            return True
        is_on_volume = self._directories.is_persistent(path)
        other_places = self._directories.list_watched() if is_on_volume else self._directories.list_protected()
        last = self._reports.last
        if last is not None and is_below(last.path, other_places):
            return False
        if (directory := os.environ.get(DIRECTORY_ENV)) and any(Path(directory).glob("[!.]*")):
            return False
        restored_parents = {Path(file).parent for file in self._record.briefing.saved_steps}
        if is_on_volume or self._directories.has_reported_files or Path(path).parent in restored_parents:
            return True
        step, earlier = self._last_state or (self._step, "")
        return step != self._step and Path(earlier).exists()

    def _report(self, path: str) -> None:
        self._directories.report_files(path, *filter(os.path.exists, self._unreported))
        self._unreported = []
        self._has_reported_in_step = True
        self._follow_renames()

    def _follow_renames(self) -> None:
        if not self._follows_renames:
            self._follows_renames = True
            for owner, name in ((os, "rename"), (os, "replace"), (shutil, "move")):
                wrap(owner, name, self._rename)

    def _rename(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if not kwargs.keys() & {"src_dir_fd", "dst_dir_fd"}:
            # `shutil.move` returns the new path, because its destination may be the directory above that.
            self._follow_rename(get_argument(args, kwargs, 0, "src"), result or get_argument(args, kwargs, 1, "dst"))
        return result

    @guarded
    def _follow_rename(self, source: Any, target: Any) -> None:
        """Report the new path of a file, or of the files in a directory, unless that is left to a volume."""
        source, target = resolve_parent(os.fsdecode(source)), resolve_parent(os.fsdecode(target))
        self._reports.rename_resume_files(source, target)
        moved = {path: target + path.removeprefix(source) for path in self._directories.list_files_below(source)}
        if not moved:
            return
        if self._is_left_to_volume(target):
            self._moves_to_volume = True
            self._reports.rename_files(dict.fromkeys(moved))
            self._directories.report_files(released=moved)
        else:
            self._reports.rename_files(moved)
            self._directories.report_files(*moved.values(), released=moved)
