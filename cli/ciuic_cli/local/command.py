"""Runs a person's command in the foreground, so that its caller sees what it would see of the bare command.

`relay` passes on the output, and `signals` the signals. This module adds our few lines to standard error, and returns
the command's own exit status. `tests/component/local/test_transparency.py` lists the differences that remain.
"""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ciuic_agent.command_state import get_output_copy
from ciuic_agent.reaper import Reaper
from ciuic_api.plurals import format_count
from ciuic_api.pod_log import AGENT_PREFIX, parse_line
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.terminal import remove_controls
from ciuic_api.wire.agent_config import Attachment
from ciuic_api.wire.messages import CheckpointUse
from ciuic_cli.common.console import COMMAND_PREFIX, adapt_commands
from ciuic_cli.views.progress import ProgressReporter
from ciuic_operator.model.world import Job, find_saved_checkpoint
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.planner.recovery.local_restarts import (
    RESUME_ADVICE,
    Protection,
    allows_all_restarts,
    find_protection,
)

from .process_group import CommandGroup, using_terminal
from .relay import OutputRelay, list_inherited_descriptors
from .run import Run
from .runner import Runner
from .signals import SignalRouter

POLL_SECONDS = 0.2
SHOWN_LEVELS = ("WARNING", "ERROR")


def describe_start(job: Job, *, is_continued: bool) -> str:
    status = job.status
    if not is_continued:
        return f"Starting run {job.name}."
    has_checkpoint = status.last_checkpoint is not None or status.last_committed is not None
    if (
        status.has_trained
        and not has_checkpoint
        and find_protection(job, CheckpointUse()) is not Protection.RESUME_ARGS
    ):
        return f"Starting run {job.name} again. No checkpoint is known, so it starts over unless it resumes by itself."
    return f"Continuing run {job.name}."


def describe_protection(job: Job, use: CheckpointUse) -> str:
    """Return the line that says, at the first step, what would happen after a crash or a hang."""
    protection = find_protection(job, use)
    if job.watchdog_config.restarts.max == 0:
        return "Not protected: --max-restarts is 0, so a crash or a hang ends the run."
    if protection is Protection.RESUME_ARGS:
        return "Protected: after a crash or a hang, the command starts again with its --resume-args."
    if protection is Protection.ADAPTER:
        return f"Protected from the first checkpoint on: after a crash or a hang, {use.adapter} resumes from it."
    if protection is Protection.DECLARED_CHECKPOINT:
        return "Protected from the first checkpoint on, if the command loads it when it starts again."
    if allows_all_restarts(job):
        return "Protected only if the command resumes by itself: after a crash or a hang, it starts again unchanged."
    return f"Not protected: after a crash or a hang, the command is not restarted. {RESUME_ADVICE}"


def describe_saved_work(job: Job, use: CheckpointUse, continuation: str) -> str:
    """Say which step of an unfinished run is saved, and how to continue. `continuation` is an imperative clause."""
    status = job.status
    protection = find_protection(job, use)
    newest = use.newest
    if newest is not None and not newest.is_mirrored:
        saved_step = newest.step
        if saved_step is None:
            saved = "A checkpoint is saved, but its step is unknown."
        elif (status.step or 0) > saved_step:
            saved = f"Step {saved_step} is saved, and the steps after it are not saved."
        else:
            saved = f"Step {saved_step} is saved."
    elif (earlier := find_saved_checkpoint(job, status)) is not None and not use.running_seconds:
        return f"Checkpoint {earlier.step} is saved. To continue, {continuation}."  # The command was not started.
    elif not status.has_trained:
        return "No step or save was seen."
    elif use.adapter and protection is Protection.ADAPTER:
        return "Its steps are not saved, so the next start begins again."
    else:
        saved = "No save was seen, but the command may have its own. If it has none, begin a run with a new name."
    if protection is Protection.NONE or use.has_ignored_checkpoint:
        return f"{saved} To continue, {continuation}, and pass its option to resume in --resume-args."
    return f"{saved} To continue, {continuation}."


class ForegroundCommand:
    """Use this in the main thread. A command that is not attached has ranks of ours, whose lines come from the log."""

    def __init__(self, run: Run, senders: Sequence[AlertSender], reaper: Reaper, *, is_attached: bool) -> None:
        self._run = run
        self._group = CommandGroup(run.job.spec.full_command)
        self._relays: list[OutputRelay] = []
        self._runner = Runner(run, senders, self._attach() if is_attached else None, reaper)
        self._router = SignalRouter(self._runner, self._group, self._relays, self._say)
        self._reporter = ProgressReporter(None, first_attempt=run.job.status.attempt + 1, shows_states=False)
        self._status = run.job.status
        self._has_shown_protection = False

    def _attach(self) -> Attachment:
        for target in (2,) if os.path.sameopenfile(1, 2) else (1, 2):
            self._relays.append(OutputRelay(target, self._find_copy, lambda: self._runner.has_requested_save))
        # If the caller has closed standard input, that number belongs to one of our own files.
        stdin = os.dup(0) if os.get_inheritable(0) else os.open(os.devnull, os.O_RDONLY)
        return Attachment(
            streams=(stdin, self._relays[0].writer, self._relays[-1].writer),
            descriptors=list_inherited_descriptors(),
            process_group=self._group.id,
        )

    def _find_copy(self) -> Path | None:
        agent = self._runner.agent
        return None if agent is None else get_output_copy(agent.scratch_dir)

    def run(self) -> int:
        """Return the command's exit code, or the negated number of its fatal signal. Raises ClientError."""
        self._say(describe_start(self._run.job, is_continued=self._run.is_continued))
        result = self._runner.start()
        try:
            while not result.done():
                self._router.run_once(POLL_SECONDS)
                self._show_log()
                self._show_changes()
        finally:
            self._runner.stop()
            try:
                result.result()
            finally:
                self._group.close()
                self._router.close()
        for relay in self._relays:
            relay.close()
        self._show_log()
        self._runner.raise_obstacle()
        self._report_end()
        return self._choose_exit_code()

    def _say(self, text: str) -> None:
        lines = "".join(f"{COMMAND_PREFIX}{remove_controls(line)}\n" for line in adapt_commands(text).splitlines())
        if self._relays and not self._relays[-1].is_at_line_start:
            self._relays[-1].is_at_line_start = True
            lines = f"\n{lines}"
        _write(2, lines)

    def _show_log(self) -> None:
        for _ in range(self._runner.lines.qsize()):
            raw = self._runner.lines.get()
            if raw.startswith(AGENT_PREFIX):
                level, _, message = raw.removeprefix(AGENT_PREFIX).partition(" ")
                if level in SHOWN_LEVELS:
                    self._say(f"{level.lower()}: {message}")
            elif not self._relays:
                line = parse_line(raw, 0.0, None, 0, None)
                if not line.is_unfinished:
                    _write(1, f"[rank {line.rank}] {line.text}\n" if line.rank else f"{line.text}\n")

    def _show_changes(self) -> None:
        runner = self._runner
        job = runner.job
        if runner.trained_attempt is not None and not self._has_shown_protection and job.status.state is State.RUNNING:
            self._has_shown_protection = True
            self._say(describe_protection(job, runner.checkpoint_use))
        status = job.status
        # With --resume-args, it does not matter that no checkpoint is known.
        if status is self._status or status.reason == Reason.NO_CHECKPOINT_YET:
            return
        changes = self._reporter.describe_changes(self._run.summarize(status))
        if changes and runner.obstacle is None:
            self._say(changes)
        if status.restarts.total > self._status.restarts.total:
            self._say("The command restarts. To stop it, press Ctrl+C.")
        self._status = status

    def _report_end(self) -> None:
        run = self._run
        job = self._runner.job
        status = job.status
        if status.state is State.COMPLETE:
            restarts = f" after {format_count(status.restarts.total, 'restart')}" if status.restarts.total else ""
            self._say(f"Run {run.name} completed{restarts}.")
            return
        outcome = "was stopped"
        if status.state is State.FAILED:
            outcome = "failed"
            problem = status.problem
            self._say(problem.cause if problem else status.message or "")
            # A command that has failed at its start has said why. The remedies for that are about images and pods.
            has_failed_at_start = status.reason == Reason.RANK_FAILED and self._runner.trained_attempt is None
            if problem and problem.remedy and not has_failed_at_start:
                self._say(problem.remedy)
        continuation = "repeat the command" if run.is_named else f"repeat the command with --name {run.name}"
        self._say(f"Run {run.name} {outcome}. {describe_saved_work(job, self._runner.checkpoint_use, continuation)}")

    def _choose_exit_code(self) -> int:
        state = self._runner.read_command_state()
        if self._router.unpassed is not None:
            return -self._router.unpassed
        if state.exit_code is not None and state.has_ended_by_itself:
            return state.exit_code
        if self._runner.job.status.state is State.FAILED:
            return self._runner.exit_code
        return 128 + signal.SIGTERM


def _write(descriptor: int, text: str) -> None:
    """A closed terminal or pipe is for the command to notice."""
    with suppress(OSError), using_terminal():
        os.write(descriptor, text.encode(errors="replace"))
