"""Runs a local job in the foreground. The built-in trainer gets a progress bar here, and `command` runs a command."""

import os
import resource
import signal
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from pathlib import Path

from rich.console import Group
from rich.live import Live
from rich.text import Text

from ciuic_agent.reaper import Reaper
from ciuic_api.plurals import format_count
from ciuic_api.pod_log import AGENT_PREFIX, DETAIL_PREFIX, NOTICE_PREFIX, parse_line
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.training.spec import EXPORT_DIRECTORY, ExportFormat
from ciuic_cli.common.console import err, out, print_hint, print_line
from ciuic_cli.views.progress import ProgressReporter
from ciuic_cli.views.status import render_progress_line
from ciuic_operator.outputs.alerts.sender import AlertSender
from deepseekjob.cluster.machine import Machine

from .alerts import read_senders
from .command import ForegroundCommand
from .manifest import LocalJob
from .run import Run, open_run
from .runner import Runner
from .signals import ECHO_SECONDS, USER_SIGNALS

COMPLETED_EXIT_CODE = 99
"""A completed command does nothing. Nothing shows which files it reads, so its results may be those before an edit."""
REFRESH_SECONDS = 0.25
LOGGED_WARNINGS = (Reason.DATA_UNUSED, Reason.TRAINER_LIMITED, Reason.TRAINER_WARNING)
"""The status only repeats these from the trainer's output, which the terminal has shown."""


def run_in_foreground(machine: Machine, job: LocalJob, alerts: Path | None, reaper: Reaper) -> int:
    """Run a job until it finishes or is stopped, and return its exit code or die of its signal. Raises ClientError."""
    senders = read_senders(alerts) if alerts is not None else []
    run = open_run(machine, job)
    if run.job.status.state is State.COMPLETE:
        return _report_completed(run)
    if run.job.spec.command:
        code = ForegroundCommand(run, senders, reaper, is_attached=job.is_attached).run()
    else:
        code = _run_trainer(run, senders, reaper)
    if code < 0:
        _die_of_signal(-code)
        return 128 - code  # PID 1 cannot signal itself.
    return code


def _report_completed(run: Run) -> int:
    """Say that a run has nothing left to do, and return the exit code."""
    print_hint(f"Run {run.name} is already complete. To train again, use --name NEW_NAME.")
    if run.job.spec.command:
        print_hint(
            f"Nothing was run, so edits of its files have had no effect. To run it again with them, add --resume"
            f" {run.name}. To count this as a success, add `|| [ $? = {COMPLETED_EXIT_CODE} ]` after the command."
        )
    _print_results(run)
    return COMPLETED_EXIT_CODE if run.job.spec.command else 0


def _die_of_signal(number: int) -> None:
    """A calling shell script stops at Ctrl+C only if its child has died of that signal. An exit code does not do."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # Our core dump would replace that of the command.
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


def _run_trainer(run: Run, senders: Sequence[AlertSender], reaper: Reaper) -> int:
    _announce(run)
    runner = Runner(run, senders, reaper=reaper)
    signals = _handle_signals(runner)
    result = runner.start()
    try:
        _show_output(runner, result, run, signals)
    except (OSError, SystemExit):  # The terminal or the pipe was closed. Rich exits if it notices that first.
        _discard_output()
    finally:
        runner.stop()
        result.result()
    return _report_end(runner, run, signals)


def _announce(run: Run) -> None:
    verb = "Continuing" if run.is_continued else "Starting"
    spec = run.job.spec
    hardware = "the CPU" if spec.accelerator == "cpu" else format_count(spec.ranks_per_node, "GPU")
    err.print(Text(f"{verb} run {run.name} on {hardware}. Ctrl+C saves and stops it.", "bold"), soft_wrap=True)
    place = f"Checkpoints and results: {run.location.uri}  " if run.location is not None else ""
    print_hint(f"{place}Details: deepseekjob logs {run.name}")


def _handle_signals(runner: Runner) -> list[int]:
    """Make the usual signals stop the run, and return a list that collects them."""
    received: list[int] = []
    times: list[float] = []

    def stop(number: int, _frame: object) -> None:
        times.append(time.monotonic())
        # A closing terminal sends several signals, so only Ctrl+C can skip the save.
        runner.stop(at_once=number == signal.SIGINT and times[-1] - times[0] > ECHO_SECONDS)
        received.append(number)
        if number == signal.SIGHUP:
            _discard_output()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *USER_SIGNALS):
        if signal.getsignal(number) is not signal.SIG_IGN:  # This is how nohup works.
            signal.signal(number, stop)
    return received


def _discard_output() -> None:
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def _show_output(runner: Runner, result: Future[None], run: Run, signals: list[int]) -> None:
    """Print the output of the ranks and the changes of the job above a progress bar, until the runner has ended."""
    job = run.summarize(run.job.status)
    reporter = ProgressReporter(
        "Ctrl+C", first_attempt=job.attempt + 1, shows_states=False, hidden_warnings=LOGGED_WARNINGS
    )
    status = None
    unfinished: list[Text] = []
    is_stopping = is_done = False
    with Live(console=err, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False) as live:
        while not is_done:
            is_done = bool(wait([result], REFRESH_SECONDS).done)
            texts = []
            for _ in range(runner.lines.qsize()):
                line = parse_line(runner.lines.get(), 0.0, None, 0, None)
                if line.rank == 0:
                    unfinished = [Text.from_ansi(line.text, no_wrap=True)] if line.is_unfinished else []
                if not line.is_unfinished and not line.text.startswith((AGENT_PREFIX, DETAIL_PREFIX, NOTICE_PREFIX)):
                    texts.append(f"[rank {line.rank}] {line.text}" if line.rank else line.text)
            if texts and out.is_terminal and err.is_terminal:
                err.print(Text.from_ansi("\n".join(texts)), soft_wrap=True)
            elif texts:
                print_line("\n".join(texts))

            if signals and not is_stopping:
                is_stopping = True
                print_hint("Saving and stopping. Press Ctrl+C again to stop at once.")
            if runner.job.status is not status:
                status = runner.job.status
                job = run.summarize(runner.job.status)
                if (changes := reporter.describe_changes(job)) and runner.obstacle is None:
                    print_hint(changes, style="yellow")
            live.update(Group(*unfinished, render_progress_line(job)), refresh=True)


def _report_end(runner: Runner, run: Run, signals: list[int]) -> int:
    job = run.summarize(runner.job.status)
    runner.raise_obstacle()
    if job.state == State.COMPLETE:
        restarts = f" after {format_count(job.restarts.total, 'restart')}" if job.restarts.total else ""
        print_hint(f"Run {job.name} completed{restarts}.", style="green")
        _print_results(run)
        return 0
    next_time = "It has no checkpoint, so the same command starts it again."
    if job.last_committed is not None:
        next_time = f"Step {job.last_committed.trained_step} is saved. To continue, repeat the command."
    if job.state != State.FAILED:
        print_hint(f"Run {job.name} was stopped. {next_time}", style="magenta")
        return -signals[0] if signals else 128 + signal.SIGTERM
    print_hint(f"Run {job.name} failed. {job.problem.cause if job.problem else job.message}", style="bold red")
    if job.problem is not None and job.problem.remedy:
        print_hint(job.problem.remedy)
    if job.has_trained:
        print_hint(next_time)
    return runner.exit_code


def _print_results(run: Run) -> None:
    training = run.job.spec.training
    export = training.get_export() if training is not None else None
    if export is not None and (location := run.location):
        is_adapter = export.format is ExportFormat.ADAPTER
        path = export.path or f"{location.uri}/{EXPORT_DIRECTORY}"
        print_hint(f"The {'adapter' if is_adapter else 'model'} is in {path}", style="none")
        if "://" not in path:
            print_hint(f"To talk to it:      deepseekjob chat {run.name}", style="none")
        if is_adapter:
            print_hint(f"To merge it:        deepseekjob checkpoints export {run.name} DIRECTORY")
    print_hint(f"To see its curves:  deepseekjob dashboard {run.name}")
