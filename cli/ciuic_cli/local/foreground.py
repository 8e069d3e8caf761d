"""Makes a local run behave like a command: its lock, its signals, its output and its exit code."""

import importlib.util
import os
import shutil
import signal
import sys
import time
from concurrent.futures import Future, wait
from datetime import UTC, datetime
from pathlib import Path

from rich.console import Group
from rich.live import Live
from rich.text import Text

from ciuic_agent.guest import remove_leftovers
from ciuic_api.plurals import format_count
from ciuic_api.pod_log import AGENT_PREFIX, parse_line
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.training.spec import EXPORT_DIRECTORY, Training
from ciuic_cli.common.console import err, out, print_hint, print_line
from ciuic_cli.views.progress import ProgressReporter
from ciuic_cli.views.status import render_progress_line
from ciuic_operator.planner.lifecycle.validation import find_spec_problem
from deepseekjob.cluster.job_summary import JobSummary, read_status, summarize_job
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import Machine, RunDirectory
from deepseekjob.errors import ClientError

from .alerts import read_senders
from .continuation import continue_or_begin, describe_inputs
from .manifest import LocalJob
from .runner import Runner, parse_job

REFRESH_SECONDS = 0.25
ECHO_SECONDS = 0.1
"""A wrapper such as `timeout` can deliver one signal twice within this time."""
LOCK_SECONDS = 3.0
"""Views take the lock for a moment, and the agent of a killed runner keeps it until the ranks are gone."""
STORE_REASONS = (Reason.WAITING_FOR_STORE, Reason.STORE_REFUSED)
STORE_REMEDY = "Check the bucket and your AWS credentials, or add --store DIRECTORY to keep the checkpoints on a disk."


def run_in_foreground(machine: Machine, job: LocalJob, alerts: Path | None, *, is_resume_forced: bool) -> int:
    """Run a job until it finishes or is stopped, and return the exit code of the command. Raises ClientError."""
    senders = read_senders(alerts) if alerts is not None else []
    run = machine.create_run(job.body["metadata"]["name"])
    lock_fd = lock_run(run)
    body = prepare_run(run, job.body, is_resume_forced=is_resume_forced)
    before = summarize_job(body)
    if before.state == State.COMPLETE:
        print_hint(f"Run {before.name} is already complete. To train again, add --name NEW_NAME.")
        _print_results(body)
        return 0
    _announce(run, body, before)

    runner = Runner(machine, body, job.environ, lock_fd, senders)
    signals = _handle_signals(runner)
    result = runner.start()
    try:
        _show_output(runner, result, body, signals)
    except (OSError, SystemExit):  # The terminal or the pipe was closed. Rich exits if it notices that first.
        _discard_output()
    finally:
        runner.stop()
        result.result()
    return _report_end(runner, body, signals)


def lock_run(run: RunDirectory) -> int:
    deadline = time.monotonic() + LOCK_SECONDS
    while (descriptor := run.try_lock()) is None:
        if time.monotonic() > deadline:
            name = run.path.name
            raise ClientError(
                f"run {name} is already running; follow it with `deepseekjob logs --local {name} --follow`, or add"
                " --name NEW_NAME to start another one"
            )
        time.sleep(REFRESH_SECONDS)
    return descriptor


def prepare_run(run: RunDirectory, job: Json, *, is_resume_forced: bool = False) -> Json:
    """Return the job to run, which has a status if it continues a run. Raises ClientError."""
    if "training" in job["spec"] and importlib.util.find_spec("deepspeed") is None:
        raise ClientError(
            f"the built-in trainer is not installed in {sys.prefix}; run `pip install '.[trainer]'` in the repository"
        )
    job = job | {"inputs": describe_inputs(job["spec"])}
    previous = run.read("job")
    body = continue_or_begin(job, previous, datetime.now(UTC), is_forced=is_resume_forced)
    if problem := find_spec_problem(parse_job(body)):
        raise ClientError(problem[1])
    if "status" not in body:
        if read_status(previous).state is State.COMPLETE:
            print_hint("This command has completed before. It runs again, as it would without deepseekjob.")
        remove_hidden_files(run)
        for path in (*run.path.glob("*.json"), run.log, run.rotated_log):
            path.unlink(missing_ok=True)
    return body


def remove_hidden_files(run: RunDirectory) -> None:
    """Delete what the agents of a run that will not continue have left outside its directory."""
    remove_leftovers(run.path)
    if job := run.read("job"):
        saves = job["spec"]["checkpoint"].get("directory") or summarize_job(job).discovered_directory
        if saves:
            from ciuic_agent.saves.disk import find_state_dir  # Most starts do not need this slow import.

            shutil.rmtree(find_state_dir(saves, job["metadata"]["uid"]) / "0", ignore_errors=True)


def _announce(run: RunDirectory, body: Json, job: JobSummary) -> None:
    verb = "Continuing" if "status" in body else "Starting"
    hardware = " on the CPU" if body["spec"].get("accelerator") == "cpu" else ""
    err.print(Text(f"{verb} run {job.name}{hardware}. Ctrl+C saves and stops it.", "bold"), soft_wrap=True)
    print_hint(f"State and log: {run.path}")
    location = RunLocation.from_job(body)
    print_hint(f"Checkpoints and results: {location.uri if location else 'where the command writes them'}")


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

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # This is how nohup works.
            signal.signal(number, stop)
    return received


def _discard_output() -> None:
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def _summarize(runner: Runner, body: Json) -> JobSummary:
    return summarize_job(body | {"status": runner.job.status.to_json()})


def _show_output(runner: Runner, result: Future[None], body: Json, signals: list[int]) -> None:
    """Print the output of the ranks and the changes of the job above a progress bar, until the runner has ended."""
    job = summarize_job(body)
    reporter = ProgressReporter("Ctrl+C", first_attempt=job.attempt + 1, shows_states=False)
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
                if not line.is_unfinished and not line.text.startswith(AGENT_PREFIX):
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
                job = _summarize(runner, body)
                if (changes := reporter.describe_changes(job)) and runner.obstacle is None:
                    print_hint(changes, style="yellow")
            live.update(Group(*unfinished, render_progress_line(job)), refresh=True)


def _report_end(runner: Runner, body: Json, signals: list[int]) -> int:
    job = _summarize(runner, body)
    if (obstacle := runner.obstacle) is not None:
        remedy = STORE_REMEDY if obstacle.reason in STORE_REASONS else obstacle.remedy
        raise ClientError(f"{obstacle.cause} {remedy or ''}")
    if job.state == State.COMPLETE:
        restarts = f" after {format_count(job.restarts.total, 'restart')}" if job.restarts.total else ""
        print_hint(f"Run {job.name} completed{restarts}.", style="green")
        _print_results(body)
        return 0
    next_time = "It has no checkpoint, so the same command starts it again."
    if job.last_committed or job.last_checkpoint:
        next_time = "The same command continues it from its newest checkpoint."
    elif "command" in body["spec"] and not body["spec"].get("checkpoint", {}).get("directory"):
        next_time = "No checkpoint is known. If your own loop saves one, name its place with --checkpoint-directory."
    if job.state != State.FAILED:
        print_hint(f"Run {job.name} was stopped. {next_time}", style="magenta")
        return 128 + (signals[0] if signals else signal.SIGTERM)
    print_hint(f"Run {job.name} failed. {job.problem.cause if job.problem else job.message}", style="bold red")
    if job.problem is not None and job.problem.remedy:
        print_hint(job.problem.remedy)
    if job.has_trained:
        print_hint(next_time)
    return runner.exit_code


def _print_results(body: Json) -> None:
    export = Training.read_leniently(body["spec"].get("training", {})).get_export()
    if export is not None and (location := RunLocation.from_job(body)):
        print_hint(f"The model is in {export.path or f'{location.uri}/{EXPORT_DIRECTORY}'}", style="none")
    print_hint(f"To see its curves:  deepseekjob dashboard --local {body['metadata']['name']}")
