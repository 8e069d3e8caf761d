"""The `run` subcommand, which builds a task from its options, starts it and follows the job.

Standard output has only the job's log, or with --detach only its name.
"""

import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from pydantic import ValidationError
from rich.text import Text

from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_api.spec.job import Accelerator
from ciuic_api.status.job import State
from ciuic_cli.common.console import err, print_hint
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.progress import ProgressReporter
from ciuic_cli.views.status import render_job
from deepseekjob import Job, Task
from deepseekjob.cluster.job_summary import JobSummary, is_suspended, may_have_outputs, read_status
from deepseekjob.cluster.kube import merge_class
from deepseekjob.cluster.liveness import OperatorMonitor, warn_unless_operator_runs
from deepseekjob.cluster.machine import Machine, find_root, require_linux
from deepseekjob.errors import ClientError, NotFoundError
from deepseekjob.project.launch import JobPlan
from deepseekjob.project.values import describe_variable, parse_gpus

from .logs import LinePrinter
from .options import ClusterOptions, Detach, DryRunOutput, StoreEndpoint, StorePath, StoreSecret
from .preview import preview_local_training, preview_training

DETACHED_EXIT_CODE = 130
DETACHED_COMMANDS = {"follow": "logs --follow", "stop": "stop"}


def run_project(
    command: Annotated[list[str] | None, typer.Argument(help="The command to run in each pod, after --.")] = None,
    *,
    nodes: Annotated[int | None, typer.Option(help="Number of pods (default: 1).")] = None,
    gpus: Annotated[
        int | None,
        typer.Option(
            "--gpus",
            "--gpus-per-node",
            parser=parse_gpus,
            metavar="<int>",
            help="GPUs per pod; 0 uses CPUs (default: 1, or 0 if the class or the nodes that you may list have none).",
        ),
    ] = None,
    accelerator: Annotated[
        Accelerator | None,
        typer.Option(metavar="VENDOR", help=f"One of {', '.join(Accelerator)} (default: what the cluster has)."),
    ] = None,
    name: Annotated[str | None, typer.Option(help="Name of the job (default: the directory's, with a suffix).")] = None,
    class_name: Annotated[
        str | None, typer.Option("--class", help="Job class; `kubectl get dsjc` lists them (default: the namespace's).")
    ] = None,
    image: Annotated[str | None, typer.Option(help="Image (default: that of the class, or the trainer image).")] = None,
    variables: Annotated[
        list[str] | None,
        typer.Option(
            "--env", "-e", metavar="NAME[=VALUE]", help="Variable; NAME alone copies it from this shell. Repeatable."
        ),
    ] = None,
    secrets: Annotated[
        list[str] | None,
        typer.Option(
            "--secret", metavar="NAME[=VALUE]", help="Like --env, but kept in a Secret of the job and masked in logs."
        ),
    ] = None,
    labels: Annotated[
        list[str] | None,
        typer.Option("--label", "-l", metavar="KEY=VALUE", help="Label to select the job by. Repeatable."),
    ] = None,
    cpu: Annotated[
        str | None,
        typer.Option(help="CPU cores to request for each pod, such as 8. Also the limit, if a quota requires one."),
    ] = None,
    memory: Annotated[str | None, typer.Option(help="Memory of each pod, such as 64Gi.")] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SOURCE[:PATH]",
            help="Dataset for every pod: a local path, which is uploaded once, or s3://BUCKET/PREFIX. Repeatable.",
        ),
    ] = None,
    mounts: Annotated[
        list[str] | None,
        typer.Option(
            "--mount", metavar="CLAIM:PATH", help="PersistentVolumeClaim to mount; add :ro for read-only. Repeatable."
        ),
    ] = None,
    checkpoint_directory: Annotated[
        str | None, typer.Option(help="Directory in which the script saves (default: detected for known frameworks).")
    ] = None,
    checkpoint_pattern: Annotated[
        str | None,
        typer.Option(metavar="GLOB", help="Names of the checkpoints in that directory, such as 'step-*' or last.pt."),
    ] = None,
    checkpoint_exclude: Annotated[
        list[str] | None,
        typer.Option(metavar="GLOB", help="Files of the script that are never stored, such as data. Repeatable."),
    ] = None,
    requirements: Annotated[
        Path | None, typer.Option(help="pip requirements file, pyproject.toml or setup.py (default: detected).")
    ] = None,
    extras: Annotated[
        list[str] | None,
        typer.Option("--extra", metavar="NAME", help="Extra or dependency group to install. Repeatable."),
    ] = None,
    no_requirements: Annotated[bool, typer.Option("--no-requirements", help="Install nothing.")] = False,
    time_limit: Annotated[
        str | None,
        typer.Option("--time", help="Save and fail after 90m, 12h, 2d or H:MM:SS. Queued time does not count."),
    ] = None,
    max_restarts: Annotated[
        int | None, typer.Option(help="Most restarts after failures without a newer checkpoint (default: 6).")
    ] = None,
    resume: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Start from a copy of this job's newest checkpoint."),
    ] = None,
    resume_args: Annotated[
        str | None, typer.Option(help="Arguments to append after a restore, such as '--load $(CIUIC_RESUME_FROM)'.")
    ] = None,
    queue: Annotated[
        str | None, typer.Option(help="Kueue queue, or the queue in Volcano if the job file selects it.")
    ] = None,
    store: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    file: Annotated[
        Path | None, typer.Option("--file", "-f", help="Job file, or - for standard input. Options override it.")
    ] = None,
    alerts: Annotated[Path | None, typer.Option(metavar="FILE", help="YAML file that lists alerts.receivers.")] = None,
    force_conflicts: Annotated[
        bool, typer.Option("--force-conflicts", help="Let the job file overwrite fields that another client has set.")
    ] = False,
    detach: Detach = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the files or preview the training, and create nothing.")
    ] = False,
    output: DryRunOutput = OutputFormat.TABLE,
    cluster_options: ClusterOptions,
) -> None:
    task = Task(
        command=command or (),
        file=file,
        name=name,
        nodes=nodes,
        gpus=gpus,
        accelerator=accelerator,
        class_name=class_name,
        image=image,
        env=_parse_variables("--env", variables or ()),
        secrets=_parse_variables("--secret", secrets or ()),
        labels=_parse_labels(labels or ()),
        cpu=cpu,
        memory=memory,
        data=data or (),
        mounts=mounts or (),
        checkpoint_directory=checkpoint_directory,
        checkpoint_pattern=checkpoint_pattern,
        checkpoint_exclude=checkpoint_exclude or (),
        requirements=requirements,
        extras=extras or (),
        no_requirements=no_requirements,
        time_limit=time_limit,
        max_restarts=max_restarts,
        resume=resume,
        resume_args=resume_args or (),
        queue=queue,
        store=store,
        store_secret=store_secret,
        store_endpoint=store_endpoint,
        force_conflicts=force_conflicts,
    )
    raise typer.Exit(start_task(task, cluster_options, alerts=alerts, detach=detach, dry_run=dry_run, output=output))


def start_task(
    task: Task,
    cluster_options: ClusterOptions,
    *,
    detach: bool,
    dry_run: bool,
    output: OutputFormat,
    alerts: Path | None = None,
    continues_stopped: bool = False,
) -> int:
    """Run or preview a task in the place that the options select, and return the exit code. Raises ClientError."""
    if output is not OutputFormat.TABLE and not dry_run:
        raise ClientError(f"-o {output} prints the job instead of running it; add --dry-run")
    if cluster_options.local:
        if detach:
            raise ClientError("a local run stays in the foreground; instead of --detach, use `nohup COMMAND &` or tmux")
        return _run_locally(task, alerts, output if dry_run else None)
    if alerts is not None:
        raise ClientError("--alerts is for local runs; in a cluster, the chart value alerts.receivers lists them")
    client = cluster_options.create_client()
    with client.plan(task) as plans:
        if dry_run:
            return max([_print_plan(plan, output) for plan in plans])
        follows = len(plans) == 1 and not detach
        first_attempt = _find_first_attempt(plans[0]) if follows else 0
        with err.status("Starting the job"):
            jobs = [client.start(plan) for plan in plans]
    for job in jobs if continues_stopped else ():
        if is_suspended(job.cluster.get_job(job.name)):
            job.resume()
    if follows:
        return _follow(jobs[0], first_attempt)
    warn_unless_operator_runs(client.cluster)
    for job in jobs:
        print(job.name)
        _print_commands(job, DETACHED_COMMANDS)
    return 0


def _run_locally(task: Task, alerts: Path | None, dry_run_format: OutputFormat | None) -> int:
    require_linux()
    machine = Machine(find_root())
    if dry_run_format is None:
        from ciuic_cli.local.start import start_local_run  # Importing the agent would slow down other commands.

        return start_local_run(machine, task, alerts)
    from ciuic_cli.local.manifest import build_local_job
    from ciuic_cli.local.run import predict_start

    job = build_local_job(task, machine.root)
    prediction = predict_start(machine, job)
    if dry_run_format is not OutputFormat.TABLE:
        print_data(job.body, dry_run_format)
    elif code := preview_local_training(job.body, job.environ):
        return code
    print_hint(prediction)
    return 0


def _parse_variables(option: str, arguments: Sequence[str]) -> dict[str, str]:
    """Parse `NAME=VALUE` arguments. A bare `NAME` takes its value from this shell. Raises ClientError."""
    variables = {}
    for argument in arguments:
        name, has_value, value = argument.partition("=")
        if has_value:
            variables[name] = value
        elif name in os.environ:
            variables[name] = os.environ[name]
        else:
            raise ClientError(
                f"{describe_variable(option, name)} copies a variable that is not set in this shell;"
                f" export it, or write {option} NAME=VALUE"
            )
    return variables


def _parse_labels(arguments: Sequence[str]) -> dict[str, str]:
    labels = {}
    for argument in arguments:
        for label in argument.split(","):
            key, has_value, value = label.partition("=")
            if not has_value:
                raise ClientError(f"--label {label} has no value; write KEY=VALUE, such as sweep=lr")
            labels[key] = value
    return labels


def _print_plan(plan: JobPlan, output: OutputFormat) -> int:
    """Print what a plan would do, and return the exit code of its preview."""
    if output is not OutputFormat.TABLE:
        print_data(plan.job, output)
        print_hint("Nothing was uploaded or created. To start this job, use `kubectl deepseek run -f FILE`.")
        return 0
    for dataset in plan.datasets.local:
        print(f"{format_bytes(dataset.manifest.size_bytes):>10}  {dataset.source} (dataset)")
    if plan.upload is None:
        with suppress(ValidationError):  # The plan has already warned about unknown fields.
            if code := preview_training(merge_class(plan.job, plan.job_class), plan.datasets.local):
                return code
        print_hint(f"Would apply job {plan.name}: {plan.describe()}.")
        return 0
    files = plan.upload.files
    for name in sorted(files.names):
        print(f"{format_bytes(files.sizes.get(name, 0)):>10}  {name}")
    print_hint(f"Would run `{shlex.join(plan.job['spec']['command'])}`: {plan.describe()}.")
    return 0


def _find_first_attempt(plan: JobPlan) -> int:
    """Return the first attempt to show. The old errors of a corrected job would look as if the fix had failed."""
    status = read_status(plan.cluster.find_job(plan.name) or {})
    if status.superseded_attempt > status.attempt:
        return status.superseded_attempt + 1
    return status.attempt + 1 if status.state == State.FAILED else status.attempt


def _follow(job: Job, first_attempt: int) -> int:
    """Print the job's log and the changes of its state until it ends or the user detaches. Returns the exit code."""
    operator = OperatorMonitor(job.cluster)
    reporter = ProgressReporter(job.format_command("stop"), first_attempt=first_attempt)
    printer = LinePrinter()

    def report(status: JobSummary) -> None:
        operator.report_change()
        if text := reporter.describe_changes(status):
            printer.print_message(text)

    try:
        lines = job.logs(follow=True, on_poll=report)
        printer.print_lines(line for line in lines if line.attempt is None or line.attempt >= first_attempt)
        status = job.status()
    except KeyboardInterrupt:
        print_hint(f"\nDetached. Job {job.name} continues.")
        _print_commands(job, DETACHED_COMMANDS)
        return DETACHED_EXIT_CODE
    except NotFoundError as error:
        raise ClientError(f"job {job.name} was deleted before it finished") from error
    if status.state == State.FAILED:
        err.print(Text(), render_job(status, datetime.now(UTC), job.cluster.options), crop=False)
        if status.last_committed is not None:
            print_hint(f"To continue from its checkpoint with corrected code, add to run:  --resume {job.name}")
        return 1
    if status.state != State.COMPLETE:
        err.print(Text(f"Job {job.name} was stopped.", style="magenta"))
        _print_commands(job, {"continue": "resume", "download its results": "download"})
        return 1
    if warnings := reporter.describe_changes(status):
        print_hint(warnings)
    _report_completion(job, status)
    return 0


def _report_completion(job: Job, status: JobSummary) -> None:
    result = f"Job {job.name} completed"
    if status.restarts.total:
        result += f" after {format_count(status.restarts.total, 'restart')}"
    err.print(Text(f"{result}.", style="green"))
    commands = {}
    if may_have_outputs(status):
        commands["download its results"] = "download"
    commands["see its curves"] = "dashboard"
    _print_commands(job, commands)


def _print_commands(job: Job, commands: dict[str, str]) -> None:
    width = max(map(len, commands)) + 1
    for purpose, command in commands.items():
        print_hint(f"To {purpose + ':':<{width}}  {job.format_command(command)}")
