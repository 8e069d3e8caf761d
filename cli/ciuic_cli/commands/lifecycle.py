"""The `wait`, `stop`, `resume`, `restart` and `avoid-node` subcommands."""

import time
from datetime import UTC, datetime
from typing import Annotated

import msgspec
import typer
from rich.text import Text

from ciuic.protocol.records import CheckpointId
from ciuic_api.names import OBJECT_NAME, default_run
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.status.resume import ResumeOutcome, ResumeStatus
from ciuic_cli.common.console import out, print_hint, print_result
from ciuic_cli.local.continuation import build_continuation, can_continue
from ciuic_cli.views.status import RESUME_COLORS
from deepseekjob import Client, Job
from deepseekjob.cluster.checkpoints import CheckpointState, list_checkpoints, open_repository
from deepseekjob.cluster.job_summary import (
    JobSummary,
    describe_excluded_nodes,
    format_step,
    get_manual_exclusions,
    is_suspended,
    read_status,
    summarize_job,
)
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ApiRejectedError, ClientError
from deepseekjob.manifests.rejections import explain_rejection

from .options import (
    ClusterOptions,
    JobName,
    JobNames,
    Selector,
    apply_to_jobs,
    format_options,
    print_watch_hint,
    select_jobs,
)

SETTLE_SECONDS = 5.0
"""A doubtful resume is reported after it has stayed the same for this long, because more evidence may arrive."""


def wait_for_jobs(
    names: JobNames = None,
    selector: Selector = "",
    timeout_seconds: Annotated[
        int | None, typer.Option("--timeout", min=0, help="Seconds to wait for all jobs (default: no limit).")
    ] = None,
    *,
    cluster_options: ClusterOptions,
) -> None:
    jobs = select_jobs(cluster_options.create_client(), names, selector)
    started_at = time.monotonic()

    def wait(job: Job) -> None:
        if timeout_seconds is None:
            job.wait()
        else:
            job.wait(_get_remaining_seconds(timeout_seconds, started_at))
        out.print(f"Job {job.name} completed.")

    raise typer.Exit(int(apply_to_jobs(jobs, wait) != jobs))


def _get_remaining_seconds(timeout_seconds: int, started_at: float) -> float:
    return max(0.0, started_at + timeout_seconds - time.monotonic())


def stop_jobs(
    names: JobNames = None,
    selector: Selector = "",
    timeout_seconds: Annotated[int, typer.Option("--timeout", min=0, help="Seconds to wait; 0 does not wait.")] = 1800,
    *,
    cluster_options: ClusterOptions,
) -> None:
    jobs = _select_unfinished(cluster_options.create_client(), names, selector)
    stopping = apply_to_jobs(jobs, Job.stop)
    started_at = time.monotonic()  # All jobs save at the same time.

    def report(job: Job) -> None:
        if timeout_seconds:
            _report_stop(job, _wait_until_stopped(job, _get_remaining_seconds(timeout_seconds, started_at)))
            return
        out.print(f"Job {job.name} will stop gracefully and release its nodes.")
        print_watch_hint(job.cluster, job.name)

    raise typer.Exit(int(apply_to_jobs(stopping, report) != jobs))


def _select_unfinished(client: Client, names: list[str] | None, selector: str) -> list[Job]:
    jobs = select_jobs(client, names, selector)
    if selector:
        jobs = [job for job in jobs if not job.status().is_finished]
    if not jobs:
        out.print(f"All jobs that match {selector} have already finished.")
    return jobs


def _wait_until_stopped(job: Job, timeout_seconds: float) -> JobSummary:
    print_hint(f"Stopping {job.name}. Ctrl+C ends the wait, and the job still stops.")
    printed = None
    for body in job.poll(timeout_seconds, "stopped"):
        if not is_suspended(body):
            break
        status = summarize_job(body)
        if status.state == State.SUSPENDED or status.state in TERMINAL:
            return status
        if status.state == State.SUSPENDING and status.message != printed:
            printed = status.message
            print_hint(printed)
    raise ClientError(f"{job.name} was resumed before it had stopped")


def _report_stop(job: Job, status: JobSummary) -> None:
    if status.state != State.SUSPENDED:
        print_result(f"Job {job.name} finished before it was stopped ({status.state}: {status.message})")
        return
    position = f" at step {format_step(status)}" if status.step else ""
    print_result(f"Stopped {job.name}{position}. {describe_saved(status)}")
    if not job.cluster.is_local:
        print_hint(f"To continue:  {job.format_command('resume')}")
    elif can_continue(body := job.cluster.get_job(job.name)):
        print_hint(f"To continue:  {build_continuation(body)}")
    print_hint(f"To remove it:  {job.format_command('delete')}")


def describe_saved(job: JobSummary) -> str:
    if not job.capabilities.has_store and job.last_checkpoint is not None:
        return f"Its newest checkpoint is {job.last_checkpoint.step:,}, where its command has saved it."
    if job.last_committed is None:
        return "No checkpoint of it is known to be in the store."
    return f"Its newest known checkpoint in the store is from step {job.last_committed.trained_step:,}."


def resume_jobs(names: JobNames = None, selector: Selector = "", *, cluster_options: ClusterOptions) -> None:
    jobs = _select_unfinished(cluster_options.create_client(), names, selector)

    def resume(job: Job) -> None:
        if not job.resume():
            out.print(f"Job {job.name} is not suspended.")
            return
        out.print(f"Resuming job {job.name}.")
        print_watch_hint(job.cluster, job.name)

    raise typer.Exit(int(apply_to_jobs(jobs, resume) != jobs))


def restart_job(
    name: JobName,
    force: Annotated[bool, typer.Option("--force", help="Kill the ranks at once, without a save.")] = False,
    from_step: Annotated[
        int | None, typer.Option(min=0, max=10**14, help="Return to the checkpoint of this step, without a save.")
    ] = None,
    rehearse: Annotated[
        bool,
        typer.Option("--rehearse", help="Wait for the resume and report it. The exit code is 1 if it is in doubt."),
    ] = False,
    timeout_seconds: Annotated[int, typer.Option("--timeout", min=1, help="Seconds that --rehearse waits.")] = 3600,
    new_run: Annotated[bool, typer.Option("--new-run", help="After RunHasOtherSettings: start from step 0.")] = False,
    same_run: Annotated[bool, typer.Option("--same-run", help="Resume despite other settings or data.")] = False,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Save a checkpoint and restart all ranks in their pods, or retry a failed job.

    Ranks that hang are not asked to save. This does not count toward the restart limit and also works without the
    watchdog. A job that waits for another job's results starts without them.
    """
    cluster = cluster_options.connect()
    body = cluster.get_job(name)
    job = summarize_job(body)
    if new_run and (force or rehearse or from_step is not None):
        raise ClientError("--new-run cannot be combined with --force, --from-step or --rehearse")
    if new_run or same_run or job.reason == Reason.RUN_HAS_OTHER_SETTINGS:
        _check_run_choice(job, new_run=new_run, same_run=same_run)
        if job.capabilities.has_managed_loop:
            if force or rehearse or from_step is not None:
                raise ClientError("with the built-in trainer, --same-run cannot be combined with other options")
            _name_run(cluster, body, new_run=new_run)
            return
    if new_run:
        cluster.restart(body, RestartOptions(is_new_run=True))
        kept = " The old checkpoints are kept in the store." if job.capabilities.has_store else ""
        out.print(f"Starting {name} from step 0.{kept}")
        print_watch_hint(cluster, name)
        return
    if job.reason in (Reason.WAITING_FOR_JOB, Reason.EARLIER_JOB_BLOCKED):
        if force or rehearse or from_step is not None:
            raise ClientError(f"{name} waits for another job and has no ranks; to end the wait, use no option")
        cluster.restart(body, RestartOptions())
        out.print(f"Ending the wait of {name}. It reads what is at its inputs now, which can be from an earlier run.")
        print_watch_hint(cluster, name)
        return
    is_retry = (job.state == State.FAILED or job.retry_time is not None) and not is_suspended(body)
    if not is_retry:
        _check_restartable(cluster, job, needs_ranks=from_step is None)
    if rehearse:
        _check_rehearsable(job, may_save=not force)
    options = RestartOptions(force)
    if from_step is not None:
        options = _choose_checkpoint(cluster, body, job, from_step)
    cluster.restart(body, msgspec.structs.replace(options, is_same_run=same_run))
    if is_retry:
        out.print(
            f"Retrying job {name}{'' if cluster.is_local else ' in new pods'}. Its history and checkpoints are kept."
        )
    else:
        print_result(f"Restarting the ranks of {name}. {_describe_save(job, options)}".rstrip())
    if options.attempt is not None:
        out.print(f"It continues from checkpoint {from_step}.")
        print_hint("Newer checkpoints are deleted after 24 hours, unless you pin them with `checkpoints pin`.")
    elif from_step is not None:
        out.print(f"It continues from its newest checkpoint up to step {from_step}, or else from its oldest one.")
    if rehearse:
        _report_resume(cluster, name, _wait_for_resume(cluster, job, timeout_seconds))
    else:
        print_watch_hint(cluster, name)


def _check_restartable(cluster: Cluster, job: JobSummary, *, needs_ranks: bool) -> None:
    name = job.name
    if job.state == State.COMPLETE:
        raise ClientError(f"{name} has finished ({job.state}); there is nothing to restart")
    if job.reason in (Reason.QUEUED, Reason.REQUEUING):
        raise ClientError(f"{name} is waiting for its scheduler ({job.reason}); its ranks start when it is admitted")
    if job.reason == Reason.UPDATING:
        raise ClientError(f"{name} is being updated, which restarts its ranks")
    if job.state in (State.SUSPENDING, State.SUSPENDED, State.FAILED):
        if cluster.is_local:
            raise ClientError(f"run {name} is stopped; to continue it, repeat its command")
        raise ClientError(f"{name} is suspended; `kubectl deepseek resume {name}{format_options(cluster)}` starts it")
    has_nothing_to_restart = not job.ranks_started and job.next_start_time is None
    if has_nothing_to_restart and (needs_ranks or not job.attempt):
        raise ClientError(
            f"the ranks of {name} have not started yet ({job.state}: {job.reason}); there is nothing to restart"
        )


def _check_rehearsable(job: JobSummary, *, may_save: bool) -> None:
    if job.state != State.RUNNING:
        raise ClientError(f"{job.name} is not training ({job.state}: {job.reason}); --rehearse needs a running job")
    if job.last_checkpoint is not None or (may_save and job.saves_on_request):
        return
    if not job.capabilities.has_store and not job.capabilities.has_checkpoint_directory:
        raise ClientError(f"{job.name} has no resume to rehearse; set spec.checkpoint")
    raise ClientError(f"{job.name} has no checkpoint yet and would lose its progress; try again after its first save")


def _describe_save(job: JobSummary, options: RestartOptions) -> str:
    if options.step is not None or not job.ranks_started:
        return ""
    if options.is_forced or any(warning.reason == Reason.NO_PROGRESS for warning in job.warnings):
        plan = "They are killed without a save."
    elif job.saves_on_request:
        return "They save their last step first."
    else:
        plan = "They cannot be asked to save, so they only get SIGTERM."
    if job.unsaved_steps:
        plan += f" The job may repeat {format_count(job.unsaved_steps, 'step')}."
    return plan


def _choose_checkpoint(cluster: Cluster, body: Json, job: JobSummary, step: int) -> RestartOptions:
    """Find the checkpoint of a step before any rank is stopped.

    Without a store, only the pods know their checkpoints.
    """
    location = RunLocation.from_job(body)
    newest = job.last_checkpoint
    if newest is not None and newest.step == step:
        return RestartOptions(step=step, attempt=newest.attempt)
    if location is None:
        if newest is None:
            raise ClientError(f"{job.name} has no checkpoint of step {step}; it has none")
        if newest.step < step:
            raise ClientError(f"{job.name} has no checkpoint of step {step}; its newest is {newest.step}")
        return RestartOptions(step=step)
    with open_repository(cluster, location) as repository:
        entries, _ = list_checkpoints(repository)
    usable = [entry for entry in entries if entry.state is CheckpointState.AVAILABLE]
    usable += [entry for entry in entries if entry.state is CheckpointState.ABANDONED]
    for entry in usable:
        if entry.step == step and (checkpoint := CheckpointId.parse(entry.checkpoint)):
            return RestartOptions(step=step, attempt=checkpoint.attempt)
    known = "its store has none"
    if steps := sorted({entry.step for entry in usable}):
        known = f"choose one of {', '.join(map(str, steps[-20:]))}"
    raise ClientError(f"{job.name} has no usable checkpoint of step {step}; {known}")


def _wait_for_resume(cluster: Cluster, before: JobSummary, timeout_seconds: int) -> ResumeStatus:
    """Return the result of the first resume after `before`.

    Raises ClientError if its attempt fails or does not begin.
    """
    print_hint("Waiting for the resume. Ctrl+C ends the wait, and the job still restarts.")
    jobs = Job(cluster, before.name).poll(timeout_seconds, "resumed")
    printed = before.message
    resume = before.resume
    since = 0.0
    while True:
        job = summarize_job(next(jobs))
        for failure in job.failure_history:
            if failure.attempt > before.attempt:
                raise ClientError(f"{job.name} failed after the restart ({failure.reason}). {failure.cause}")
        if job.resume != resume:
            resume = job.resume
            since = time.monotonic()
        has_ended = job.is_finished or job.state == State.SUSPENDED
        if resume is not None and resume.attempt > before.attempt and resume.outcome is not ResumeOutcome.PENDING:
            is_final = has_ended or resume.outcome is ResumeOutcome.VERIFIED
            if is_final or time.monotonic() - since >= SETTLE_SECONDS:
                return resume
        if has_ended:
            raise ClientError(f"{job.name} has not resumed ({job.state}: {job.message})")
        if job.message != printed and job.reason != Reason.TRAINING:
            printed = job.message
            print_hint(printed)


def _report_resume(cluster: Cluster, name: str, resume: ResumeStatus) -> None:
    print_result(Text.assemble((resume.outcome, RESUME_COLORS[resume.outcome]), f": {resume.cause}"))
    if resume.remedy is not None:
        print_result(resume.remedy)
    if resume.outcome in (ResumeOutcome.VERIFIED, ResumeOutcome.LOADED) and resume.remedy is None:
        return
    if resume.checkpoint is not None:
        command = f"kubectl deepseek restart {name}{format_options(cluster)} --from-step {resume.checkpoint.step}"
        print_hint(f"To return to that checkpoint after a correction:  {command}")
    raise typer.Exit(1)


def _check_run_choice(job: JobSummary, *, new_run: bool, same_run: bool) -> None:
    """Raise ClientError unless exactly one option is given and applies. A script may get --same-run at any time."""
    is_refused = job.reason == Reason.RUN_HAS_OTHER_SETTINGS
    if not is_refused and (new_run or job.capabilities.has_managed_loop):
        raise ClientError(
            f"{'--new-run' if new_run else '--same-run'} applies only to a job that has stopped with"
            f" {Reason.RUN_HAS_OTHER_SETTINGS}; to give {job.name} another run, delete it and start it with another"
            " checkpoint.run"
        )
    if new_run == same_run:
        raise ClientError(
            f"the checkpoints of {job.name} were saved with other settings;"
            " pass either --new-run to start from step 0, or --same-run to resume"
        )


def _name_run(cluster: Cluster, job: Json, *, new_run: bool) -> None:
    """Name the run of a built-in trainer that has found another experiment's checkpoints. A named run resumes."""
    metadata = job["metadata"]
    name = metadata["name"]
    run = default_run(metadata["namespace"], name)
    if new_run:
        run += f"-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    try:
        cluster.set_run(job, run)
    except ApiRejectedError as error:
        raise ClientError(explain_rejection(error, job)) from error
    if new_run:
        out.print(f"Starting {name} from step 0. The old checkpoints are kept.")
        print_hint(f"To resume it with a later job, set spec.checkpoint.run to {run} in the manifest.")
    else:
        out.print(f"Resuming {name}.")
    print_watch_hint(cluster, name)


def avoid_node(
    name: JobName,
    node: Annotated[str, typer.Argument(help="Name of the node.")],
    undo: Annotated[bool, typer.Option("--undo", help="Allow pods on the node again.")] = False,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Move a job's pods off a node, and keep new ones away from it.

    Training continues until the replacement pods are ready. Without free capacity, the watchdog or checkpoint.path,
    pods move at the next restart.
    """
    cluster = cluster_options.connect()
    job = cluster.get_job(name)
    summary = summarize_job(job, cluster.list_pods(job))
    if summary.state == State.COMPLETE:
        raise ClientError(f"{name} has finished ({summary.state}); it will not create new pods")
    if not OBJECT_NAME.fullmatch(node):
        raise ClientError(f"{node!r} is not a valid node name; `kubectl get nodes` lists the nodes")
    if undo:
        _allow_node(cluster, job, node)
        return
    nodes = get_manual_exclusions(job)
    if node in nodes:
        out.print(f"Node {node} is already excluded for {name}.")
        return
    if cluster.lacks_node(node):
        raise ClientError(f"there is no node {node}; `kubectl get nodes` lists the nodes")
    cluster.set_excluded_nodes(job, [*nodes, node])
    out.print(f"New pods of {name} will not run on {node}.")
    if pods := ", ".join(pod.name for pod in summary.pods if pod.node == node):
        print_hint(
            "With the watchdog and checkpoint.path, running pods move as soon as their replacements are ready."
            f" Otherwise, {pods} will stay on the node until the next restart."
            f" To restart now:  kubectl deepseek restart {name}{format_options(cluster)}"
        )


def _allow_node(cluster: Cluster, job: Json, node: str) -> None:
    """Remove the user's exclusion of a node, and report if the operator still excludes it."""
    name = job["metadata"]["name"]
    nodes = get_manual_exclusions(job)
    automatic = describe_excluded_nodes(read_status(job)).get(node)
    if node in nodes:
        cluster.set_excluded_nodes(job, [other for other in nodes if other != node])
        out.print(f"Removed the manual exclusion of {node} for {name}.")
    elif not automatic:
        out.print(f"Node {node} is not excluded for {name}.")
    if automatic:
        print_result(f"--undo does not remove the operator's automatic exclusion: {automatic}")
