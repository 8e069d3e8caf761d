"""Tells the agent which saves are being written, and which one has finished last.

A save is *open* from `begin` to `finish`, and several may be open at once if they are asynchronous. The agent *secures*
a finished save by linking or copying its files. The next save waits for that, since it may overwrite or delete them.

A plain loop may write its state with several calls, so those of one step are combined into one save. The agent skips
those of its saves that follow each other closely, and nothing waits for these.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.ipc.checkpoint_directory import Save, Scope
from ciuic.protocol.records import AutomaticResume, Finding

from ...observations.directories import Directories
from ...observations.findings import CauseAndRemedy, Findings
from ...observations.paths import PathLike, resolve
from ...observations.record import MAX_ENTRIES, SAVE_TIMEOUT_SECONDS, Record
from ...observations.stages import Stages
from ...patching import guarded, is_capturing
from ...pending_files import pending_files
from ...resume.training_stages import IS_NOT_EXACT
from ...resume.verification import Verification
from .resume_files import ResumeFiles


class Reports:
    """The open saves of this process, and its last finished one."""

    def __init__(
        self, record: Record, stages: Stages, directories: Directories, findings: Findings, verification: Verification
    ) -> None:
        self._record = record
        self._stages = stages
        self._directories = directories
        self._findings = findings
        self._verification = verification
        self.reset()

    def reset(self) -> None:
        self._begun: dict[str, Save] = {}
        """The open saves of the training state, by path."""
        self._failed: list[str] = []
        self._step_at_last_save = 0
        self._has_unsecured_save = False
        """Whether the agent may have yet to link or copy the files of the last save."""
        self._resume_files = ResumeFiles()

    @property
    def last(self) -> Save | None:
        """The last finished save, or None if there was none since the stage or the process began."""
        return self._record.observations.save

    def has_saved_step(self, job_step: int) -> bool:
        """Return whether the framework has saved this step, or has begun an asynchronous save of it."""
        observations = self._record.observations
        save = observations.save
        is_writing = len(observations.open_saves) > len(self._failed)
        if is_writing and self._step_at_last_save == job_step:
            return True
        return save is not None and save.scope is not Scope.FILES and save.step == job_step

    def begin_stage(self) -> None:
        """Drop the wait for the last save, because the beginning of a stage waits for the agent anyway."""
        self._has_unsecured_save = False

    def wait_until_secured(self) -> None:
        """Wait until the agent has linked or copied the files of the last save."""
        if self._has_unsecured_save:
            self._record.wait_for_agent(SAVE_TIMEOUT_SECONDS)
            self._has_unsecured_save = False

    def wait_for_previous_save(self) -> None:
        """Wait until the last save is secured, unless the next file belongs to it or the agent skips it."""
        save = self.last
        if save is None or self._record.observations.open_saves:
            return
        is_same_step = self._stages.job_step == self._step_at_last_save
        if save.scope is not Scope.FILES or not (is_same_step or Fact.SKIPS_SAVES.read(get_attempt_dir())):
            self.wait_until_secured()

    # --- The beginning of a save ---

    def begin(self, path: str, *, names_directory: bool, content: object) -> None:
        """Open a save to a resolved path, if the agent watches it. See `checkpoints.begin_save`."""
        is_other_role = self._stages.is_follower and Fact.REPORTING_STAGE.read(get_attempt_dir())
        is_other_file = not names_directory and self._stages.reports_saves
        if is_other_role or is_other_file:
            self._directories.report_written(path)
            return
        self._stages.mark_replaced(path)
        is_background = self._stages.training_thread not in (None, threading.get_ident()) and not names_directory
        if names_directory:
            self._directories.discover(path)
        if not self._directories.is_watched(path):
            return
        if not is_background:
            self.wait_for_previous_save()
        pending_files.wait_for_own_save()  # This save may have to carry it, as the best one.
        self._verification.read_state(content)
        is_state = names_directory or self._verification.state.is_training_state(content)
        with self._record.lock:
            self._note_content(path, content if is_state else None, is_background=is_background)
            observations = self._record.observations
            if is_state or self._is_in_saved_step():
                step = self._stages.job_step or None
                self._begun[path] = Save(path, Scope.FILES, None, (), step, names_directory, (path,), is_background)
            self._record.update(
                open_saves=(*observations.open_saves, path)[-MAX_ENTRIES:],
                is_saving_state=is_state or observations.is_saving_state,
                background_step=self._find_background_step(),
                written=self._directories.list_written_with([path]),
            )
            self._step_at_last_save = self._stages.job_step

    @guarded
    def _note_content(self, path: str, content: object, *, is_background: bool) -> None:
        state = self._verification.state
        self._resume_files.begin_save(path, content, state, self._stages.job_step, is_background=is_background)

    def _is_in_saved_step(self) -> bool:
        """Return whether a plain loop has saved its state since its last step. Further files belong to that save."""
        save = self.last
        return save is not None and save.scope is Scope.FILES and save.observed_step == self._stages.job_step

    def _find_background_step(self) -> int | None:
        """Return the earliest step of the open saves of the state, if other threads write all of them."""
        saves = self._begun.values()
        if not all(save.is_background for save in saves):
            return None
        return min((save.observed_step or 0 for save in saves), default=None)

    # --- The end of a save ---

    def finish(
        self,
        path: str,
        scope: Scope,
        *,
        step: int | None,
        kept: Sequence[PathLike],
        defect: CauseAndRemedy | None,
        later_saves: int | None,
    ) -> None:
        """Close the save to a resolved path, and report it as the last one. See `checkpoints.finish_save`."""
        is_exact_only = self._record.briefing.automatic_resume is AutomaticResume.EXACT_ONLY
        if is_exact_only and self._stages.reports_saves and (defect := defect or self._findings.inexact_setting):
            self._findings.warn(f"{defect[0]} {IS_NOT_EXACT}", defect[1])
            scope = Scope.FILES  # The last exact save stays the job's checkpoint.
        elif defect:
            self._findings.warn(*defect)
        if self._stages.is_follower:  # Other roles may have yet to save.
            scope = Scope.FILES
            step = None
        with self._record.lock:
            if path not in self._record.observations.open_saves:
                return
            begun = self._begun.get(path)
            open_saves = self._close(path)
            self._resume_files.finish_save(path)
            still_open = {
                "open_saves": open_saves,
                "is_saving_state": bool(self._begun),
                "background_step": self._find_background_step(),
            }
            # If the framework reports its checkpoints, anything else is another file.
            if begun is None or (scope is Scope.FILES and self._stages.reports_saves):
                self._record.update(**still_open)
                return
            job_step = None if step is None else self._stages.to_job_step(step)
            save = replace(begun, scope=scope, step=job_step, kept=tuple(map(resolve, kept)), later_saves=later_saves)
            if scope is Scope.FILES and self.last is not None and self._is_in_saved_step():
                save = _combine_saves(self.last, save)
            save = self._resume_files.describe(save)
            save = replace(save, finished_at=time.monotonic(), defect=Finding(*defect) if defect else None)
            # If another save is open, the state has been read again for that one.
            digest = None if open_saves else self._verification.describe_state()
            self._record.update(**still_open, save=save, digest=digest)
            self._has_unsecured_save = True
        if open_saves and scope is not Scope.FILES:
            # A later asynchronous save is already running, and it will replace the pointer files of this one.
            self._record.wait_for_agent(SAVE_TIMEOUT_SECONDS)

    def rename_files(self, moved: Mapping[str, str | None]) -> None:
        """Give the files of a save that the next step has yet to end their new paths. None takes a file out of it."""
        with self._record.lock:
            save = self.last
            if save is None or not self._is_in_saved_step() or moved.keys().isdisjoint(save.paths):
                return
            if paths := tuple(filter(None, (moved.get(path, path) for path in save.paths))):
                self._record.update(save=replace(save, path=moved.get(save.path, save.path) or paths[0], paths=paths))
            else:
                self._record.update(save=None, digest=None)

    def rename_resume_files(self, source: str, target: str) -> None:
        """Follow the rename of a file or a directory, and report the new paths if the step of the save still lasts."""
        with self._record.lock:
            self._resume_files.rename(source, target)
            self._report_resume_files()

    @guarded
    def begin_update(self) -> None:
        """Report which file of the last save has the weights that an optimizer is about to train."""
        if self._resume_files.awaits_update and not is_capturing():
            with self._record.lock:
                self._resume_files.begin_update(self._verification.state)
                self._report_resume_files()

    def _report_resume_files(self) -> None:
        save = self.last
        if save is not None and self._is_in_saved_step() and self._resume_files.describe(save) != save:
            self._record.update(save=self._resume_files.describe(save))

    @guarded
    def note_failure(self, path: PathLike) -> None:
        """Keep a failed save open only until the next one finishes. A script may catch the error and continue."""
        path = resolve(path)
        with self._record.lock:
            if path in self._record.observations.open_saves:
                self._failed.append(path)

    def _close(self, path: str) -> tuple[str, ...]:
        """End the save to a path and those that have failed before, and return the saves that stay open."""
        open_saves = list(self._record.observations.open_saves)
        for ended in (path, *self._failed):
            with suppress(ValueError):
                open_saves.remove(ended)
        self._failed.clear()
        self._begun = {other: save for other, save in self._begun.items() if other in open_saves}
        return tuple(open_saves)


def _combine_saves(first: Save, second: Save) -> Save:
    """Return the save that two calls in one step make. The first declared path names it."""
    save = second if second.is_declared and not first.is_declared else first
    paths = tuple(dict.fromkeys((*first.paths, *second.paths)))[:MAX_ENTRIES]
    return replace(save, paths=paths)
