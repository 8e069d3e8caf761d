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
from ciuic_cli.common.console import COMMAND_PREFIX, adapt_commands
from ciuic_cli.views.progress import ProgressReporter
from ciuic_operator.model.status import join_sentences
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.planner.recovery.local_restarts import (
    BELIEVED_TRAINING_SECONDS,
    Protection,
    allows_all_restarts,
    find_protection,
)

from . import messages
from .process_group import CommandGroup, using_terminal
from .relay import OutputRelay, list_inherited_descriptors
from .run import Run
from .runner import Runner
from .signals import SignalRouter

POLL_SECONDS = 0.2
SHOWN_LEVELS = ("WARNING", "ERROR")
UNSEEN_TRAINING_SECONDS = 60.0
"""Without a step or an option, the line about protection waits this long, because most programs are still loading."""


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
        self._is_attached = is_attached
        self._protection = ""
        """The last line about protection."""
        self._is_protection_final = self._relies_on_adapter = self._is_unprotected = False
        self._has_explained_end = False
        self._unresumed_attempt: int | None = None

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
        self._say(messages.describe_start(self._run.job, is_continued=self._run.is_continued))
        result = self._runner.start()
        try:
            while not result.done():
                self._router.run_once(POLL_SECONDS)
                self._show_log()
                self._show_protection()
                self._show_failures()
                self._show_missing_resume()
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
        self._show_missing_resume()
        self._show_failures()
        self._runner.raise_obstacle()
        self._report_end()
        return self._choose_exit_code()

    def _say(self, text: str) -> None:
        if self._is_attached:
            text = messages.name_options(text)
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

    def _show_protection(self) -> None:
        """Say whether the run is protected once it trains. If it shows no training, say that a little later."""
        runner = self._runner
        job = runner.job
        use = runner.checkpoint_use
        if self._relies_on_adapter and use.stage and not use.adapter:  # Only a save shows what a resume would lose.
            self._relies_on_adapter = False
            self._say(messages.NO_LONGER_PROTECTED)
        if use.adapter and self._is_unprotected:  # The first steps were those of a tuner or of another loop.
            self._is_protection_final = False
        if self._is_protection_final or job.status.state is not State.RUNNING:
            return
        self._is_protection_final = runner.trained_attempt is not None
        has_option = find_protection(job, use) is not Protection.NONE or allows_all_restarts(job)
        if self._is_protection_final or (has_option and use.running_seconds >= BELIEVED_TRAINING_SECONDS):
            line = messages.describe_protection(job, use, runner.shell_effect)
            self._relies_on_adapter = bool(use.adapter) and find_protection(job, use) is Protection.ADAPTER
            self._is_unprotected = not has_option
        elif use.running_seconds >= UNSEEN_TRAINING_SECONDS:
            line = messages.NOT_PROTECTED_YET
        else:
            return
        if line != self._protection:
            self._protection = line
            self._say(line)

    def _show_missing_resume(self) -> None:
        if (attempt := self._runner.unresumed_attempt) != self._unresumed_attempt:
            self._unresumed_attempt = attempt
            self._say(messages.describe_missing_resume(self._runner.job))

    def _show_failures(self) -> None:
        while not self._runner.failures.empty():
            world, status = self._runner.failures.get()
            self._has_explained_end = status.state is State.FAILED
            self._say(messages.describe_failure(world, status))

    def _show_changes(self) -> None:
        status = self._runner.job.status
        # With --resume-args, it does not matter that no checkpoint is known.
        if status is self._status or status.reason == Reason.NO_CHECKPOINT_YET:
            return
        self._status = status
        changes = self._reporter.describe_changes(self._run.summarize(status))
        if changes and self._runner.obstacle is None:
            self._say(changes)

    def _report_end(self) -> None:
        run = self._run
        job = self._runner.job
        status = job.status
        if status.state is State.COMPLETE:
            restarts = f" after {format_count(status.restarts.total, 'restart')}" if status.restarts.total else ""
            self._say(f"Run {run.name} completed{restarts}.")
            return
        if status.state is State.FAILED and not self._has_explained_end:
            problem = status.problem
            self._say(join_sentences(problem.cause, problem.remedy or "") if problem else status.message or "")
        outcome = "failed" if status.state is State.FAILED else "was stopped"
        has_failed_to_start = status.state is State.FAILED and self._runner.trained_attempt != status.attempt
        use = self._runner.checkpoint_use
        saved_work = messages.describe_saved_work(job, use, run.body, has_failed_to_start=has_failed_to_start)
        self._say(f"Run {run.name} {outcome}. {saved_work}")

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
