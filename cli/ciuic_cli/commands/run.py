"""The `run` subcommand, which turns the current directory into a protected job and follows it.

1. The directory is packed into a snapshot, whose digest goes into an ordinary DeepSeekJob.
2. The job is created, and its pods start while the snapshot is uploaded. Their agents wait for it.
3. The command prints what the job waits for, its log and its result.

A job without its snapshot could never start, so the job is deleted if the upload fails or is interrupted. After the upload,
nothing that happens to this process affects the job. The job is created and never applied, so an existing one is never changed.

Standard output has only the job's log, or with --detach only its name.
"""

import os
import re
import secrets
import shlex
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Annotated

import typer
from rich.text import Text

from ciuic.protocol.units import format_bytes
from ciuic_api import KIND
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason, Severity
from ciuic_api.schema import without_nulls
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import apply_class, pin_class
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.status.job import State
from ciuic_api.status.problems import Problem
from ciuic_api.wire.agent_config import get_code_key
from ciuic_cli.client import kube
from ciuic_cli.client.installation import find_accelerator, list_devices
from ciuic_cli.client.job_summary import JobSummary
from ciuic_cli.client.kube import Cluster, Json
from ciuic_cli.client.liveness import OperatorMonitor, warn_unless_operator_runs
from ciuic_cli.client.location import RunLocation
from ciuic_cli.client.quota import requires_cpu_limit
from ciuic_cli.client.store import open_run_store
from ciuic_cli.common.console import err, print_hint, print_warning
from ciuic_cli.common.errors import ApiRejectedError, CliError
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.project.job import Options, build_job, generate_name, parse_variables
from ciuic_cli.project.snapshot import IGNORE_FILE, ProjectFiles, select_files, write_snapshot
from ciuic_cli.views.status import render_job

from . import logs, submit
from .options import (
    Context,
    Kubeconfig,
    Namespace,
    StoreEndpoint,
    StorePath,
    StoreSecret,
    build_store_settings,
    format_options,
    read_file,
)

DEFAULT_REQUIREMENTS = "requirements.txt"
MAX_LISTED_FILES = 5
DETACHED_EXIT_CODE = 130


def run_project(
    command: Annotated[list[str] | None, typer.Argument(help="The command to run in each pod, after --.")] = None,
    *,
    nodes: Annotated[int | None, typer.Option(min=1, help="Number of pods (default: 1).")] = None,
    gpus: Annotated[
        int | None, typer.Option(min=0, help="GPUs per pod; 0 uses CPUs (default: 1, or 0 if the cluster has none).")
    ] = None,
    accelerator: Annotated[Accelerator | None, typer.Option(help="Vendor (default: what the cluster has).")] = None,
    name: Annotated[str | None, typer.Option(help="Name of the job (default: the directory's, with a suffix).")] = None,
    class_name: Annotated[
        str | None, typer.Option("--class", help="Job class; `kubectl get dsjc` lists them (default: the namespace's).")
    ] = None,
    image: Annotated[str | None, typer.Option(help="Image (default: that of the class, or the trainer image).")] = None,
    variables: Annotated[
        list[str] | None,
        typer.Option("--env", "-e", help="NAME=VALUE, or NAME to copy it from this shell. Repeatable."),
    ] = None,
    cpu: Annotated[
        str | None,
        typer.Option(help="CPU cores to request for each pod, such as 8. Also the limit, if a quota requires one."),
    ] = None,
    memory: Annotated[str | None, typer.Option(help="Memory of each pod, such as 64Gi.")] = None,
    checkpoint_directory: Annotated[
        str | None, typer.Option(help="Directory in which the script saves (default: detected for known frameworks).")
    ] = None,
    requirements: Annotated[
        Path | None, typer.Option(help="pip requirements file (default: requirements.txt, if it exists).")
    ] = None,
    no_requirements: Annotated[bool, typer.Option("--no-requirements", help="Install nothing.")] = False,
    queue: Annotated[
        str | None, typer.Option(help="Kueue queue, or the queue in Volcano or KAI if the job file selects one.")
    ] = None,
    store: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    file: Annotated[
        Path | None, typer.Option("--from", "-f", help="Job file to start from. Options override it.")
    ] = None,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Print the job's name instead of following it.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the files, and upload and create nothing.")] = False,
    output: Annotated[
        OutputFormat, typer.Option("--output", "-o", help="With --dry-run, print the job as yaml or json.")
    ] = OutputFormat.TABLE,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Run a command with the files of the current directory as a protected job.

    Prints the log, and exits with code 0 if the job completes. Ctrl+C detaches, and the job continues.
    """
    if output is not OutputFormat.TABLE and not dry_run:
        raise CliError(f"-o {output} prints the job instead of running it; add --dry-run")
    if requirements is not None and no_requirements:
        raise CliError("--requirements and --no-requirements cannot be combined; remove one of them")
    options = Options(
        command=command or (),
        nodes=nodes,
        gpus=gpus,
        accelerator=accelerator,
        class_name=class_name,
        image=image,
        variables=parse_variables(variables or (), os.environ),
        cpu=cpu,
        memory=memory,
        checkpoint_directory=checkpoint_directory,
        store=build_store_settings(store, store_secret, store_endpoint),
        queue=queue,
    )
    template, companions = _read_template(file) if file is not None else ({}, [])
    cluster = kube.connect(kubeconfig, context, namespace)
    for document in companions:
        submit.select_namespace(cluster, document, namespace)  # A wrong namespace fails before anything is created.
    if template:
        cluster = submit.select_namespace(cluster, template, namespace)
    name = name or generate_name(template.get("metadata", {}).get("name") or Path.cwd().name, secrets.token_hex(3))
    job_class = cluster.find_class(template.get("spec", {}).get("className") if class_name is None else class_name)
    selection = select_files(Path.cwd())
    with tempfile.TemporaryFile() as snapshot:
        code = {"digest": write_snapshot(selection, snapshot)}
        requested = requirements or template.get("spec", {}).get("code", {}).get("requirements")
        if not no_requirements and (path := _locate_requirements(selection, requested)):
            code["requirements"] = path
        is_chosen = gpus == 0 or accelerator or "accelerator" in job_class.settings
        offered = None if is_chosen else _read_accelerator(cluster)
        job = build_job(template, options, name, cluster.namespace, code, offered, job_class)
        if cpu and not _has_cpu_limit(apply_class(pin_class(job, job_class))) and requires_cpu_limit(cluster):
            job["spec"]["resources"].setdefault("limits", {})["cpu"] = cpu
        effective = apply_class(pin_class(job, job_class))
        location = _locate_run(cluster, effective)
        _warn_about_omissions(selection, [*job["spec"]["command"], *job["spec"].get("args", ())])
        if dry_run:
            _print_plan(effective if output is OutputFormat.TABLE else job, selection, output)
            return
        for document in companions:
            submit.select_namespace(cluster, document, namespace).apply(document)
        _launch(cluster, job, location, snapshot)
    print_hint(f"Created job {name} in namespace {cluster.namespace}: {_describe_job(effective, selection)}.")
    if detach:
        print(name)
        warn_unless_operator_runs(cluster)
        _print_commands(cluster, name, {"follow": "logs --follow", "stop": "stop"})
        return
    raise typer.Exit(_follow(cluster, name))


def _read_template(file: Path) -> tuple[Json, list[Json]]:
    """Return the job in a file, and the file's ConfigMaps and Secrets."""
    submission = submit.parse_submission(read_file(file), str(file))
    if len(submission.jobs) > 1:
        raise CliError(f"{file} contains {len(submission.jobs)} jobs; pass a file with one job")
    return without_nulls(submission.jobs[0]), [
        document for document in submission.documents if document["kind"] != KIND
    ]


def _locate_requirements(selection: ProjectFiles, requested: Path | str | None) -> str | None:
    if requested is None:
        return DEFAULT_REQUIREMENTS if selection.includes(DEFAULT_REQUIREMENTS) else None
    path = Path(os.path.relpath(requested, selection.root)).as_posix()
    if path not in selection.sizes and path not in selection.links:
        raise CliError(
            f"the requirements file {requested} is not among the uploaded files; it must be in this directory and not be ignored"
        )
    return path


def _read_accelerator(cluster: Cluster) -> Accelerator | None:
    with suppress(ApiRejectedError):  # Most tenants may not list nodes.
        return find_accelerator(list_devices(cluster, cluster.list_objects("/api/v1/nodes")))
    return None


def _has_cpu_limit(job: Json) -> bool:
    template = build_effective_template(job["spec"])
    owners = (find_trainer_container(template), template.get("spec", {}))
    return any("cpu" in owner.get("resources", {}).get("limits", {}) for owner in owners)


def _locate_run(cluster: Cluster, job: Json) -> RunLocation:
    """Validate a job that has the settings of its class, and locate its run."""
    location = RunLocation.from_job(job)
    if location is None:
        raise CliError(
            f"namespace {cluster.namespace} has no default store for the code and the results; add --store s3://BUCKET/PREFIX"
            " --store-secret NAME, or --store pvc://CLAIM/PREFIX. To set it once, see docs/guides/run.md"
        )
    for warning in submit.validate_job(job, "the job"):
        print_warning(warning)
    return location


def _warn_about_omissions(selection: ProjectFiles, command: Sequence[str]) -> None:
    if selection.credentials:
        print_hint(f"Not uploaded, because they may hold credentials: {_format_files(selection.credentials)}")
    if selection.outside_links:
        print_warning(
            f"links that lead out of this directory are not uploaded: {_format_files(selection.outside_links)}"
        )
    for word in command:
        path = Path(os.path.normpath(word.rpartition("=")[2]))
        with suppress(OSError, ValueError):  # Most words are not paths.
            if path.is_absolute() or not path.is_file() or selection.includes(path.as_posix()):
                continue
            remedy = (
                "run from a directory that contains it"
                if ".." in path.parts
                else f"add the line !{path} to {IGNORE_FILE}"
            )
            print_warning(f"the command names {path}, which is not uploaded; if the job needs it, {remedy}")


def _format_files(names: Sequence[str]) -> str:
    remainder = f" and {len(names) - MAX_LISTED_FILES} more" if len(names) > MAX_LISTED_FILES else ""
    return ", ".join(names[:MAX_LISTED_FILES]) + remainder


def _describe_job(job: Json, selection: ProjectFiles) -> str:
    spec = job["spec"]
    hardware = (
        "without GPUs"
        if spec.get("accelerator") == Accelerator.CPU
        else f"with {format_count(spec['ranksPerNode'], 'GPU')}"
    )
    files = format_count(len(selection.sizes) + len(selection.links), "file")
    if class_name := job["status"].get("className"):
        hardware += f", class {class_name}"
    return f"{format_count(spec['nodes'], 'pod')} {hardware}, {files} ({format_bytes(selection.size_bytes)})"


def _print_plan(job: Json, selection: ProjectFiles, output: OutputFormat) -> None:
    if output is not OutputFormat.TABLE:
        print_data(job, output)
        print_hint("The files were not uploaded. To start this job, use `kubectl deepseek run -f FILE`.")
        return
    for name in sorted([*selection.sizes, *selection.links]):
        print(f"{format_bytes(selection.sizes.get(name, 0)):>10}  {name}")
    print_hint(f"Would run `{shlex.join(job['spec']['command'])}`: {_describe_job(job, selection)}.")


def _launch(cluster: Cluster, job: Json, location: RunLocation, snapshot: IO[bytes]) -> None:
    """Create the job and upload its snapshot, or do neither. Raises CliError."""
    name, digest = job["metadata"]["name"], job["spec"]["code"]["digest"]
    # A temporary pod for the store comes first, because the job's pods may use up the cluster or the quota.
    with open_run_store(cluster, location) as store:
        try:
            cluster.create_job(job)
        except ApiRejectedError as error:
            if error.code == 409:
                raise CliError(
                    f"job {name} already exists; choose another --name, or omit it to generate one."
                    " To continue from its checkpoints with this code, delete the job and run this command again."
                ) from error
            raise CliError(submit.explain_rejection(error, job)) from error
        try:
            with err.status("Uploading the files"):
                store.upload(get_code_key(location.prefix, digest), snapshot)
        except BaseException:
            try:
                cluster.delete_job(name)
                print_hint(f"The upload did not finish, so job {name} was deleted.")
            except CliError as error:
                print_warning(f"the upload did not finish, and job {name} could not be deleted: {error}")
            raise


class ProgressReporter:
    """Describes a job's state and its warnings, once for each change."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def describe_changes(self, job: JobSummary) -> str | None:
        texts: dict[str, str] = {}
        # The state's message may name a failure so briefly that no poll sees it.
        failure = job.last_failure
        if failure is not None and not job.is_finished:
            texts[f"failure {failure.attempt}"] = f"Attempt {failure.attempt} ended: {_describe_problem(failure)}"
        is_explained = failure is not None and job.state == State.RESTARTING and job.reason == failure.reason
        if job.state == State.RUNNING:
            texts[job.state] = f"Running on {format_count(job.nodes, 'pod')}."
        elif job.reason and not job.is_finished and not is_explained:
            text = f"{job.state}: {_describe_problem(job.problem) if job.problem else job.message}"
            texts[re.sub(r"\d+", "", text)] = text  # Another count or pod is not worth a line.
        for warning in job.other_warnings:
            if Reason.parse(warning.reason).entry.severity is not Severity.INFO and job.state != State.FAILED:
                texts[warning.reason] = f"warning: {_describe_problem(warning)}"
        changes = [text for key, text in texts.items() if key not in self._reported]
        self._reported = set(texts)
        return "\n".join(changes) or None


def _describe_problem(problem: Problem) -> str:
    return f"{problem.cause} {problem.remedy or ''}".strip()


def _follow(cluster: Cluster, name: str) -> int:
    """Print the job's log and result, and return the exit code."""
    operator, reporter = OperatorMonitor(cluster), ProgressReporter()

    def report(job: JobSummary) -> str | None:
        operator.print_change()
        return reporter.describe_changes(job)

    try:
        job = logs.follow_job(cluster, name, on_poll=report)
    except KeyboardInterrupt:
        print_hint(f"\nDetached. Job {name} continues.")
        _print_commands(cluster, name, {"follow": "logs --follow", "stop": "stop"})
        return DETACHED_EXIT_CODE
    if job is None:
        raise CliError(f"job {name} was deleted before it finished")
    if job.state == State.FAILED:
        err.print(Text(), render_job(job, datetime.now(UTC), cluster.options), crop=False)
        return 1
    if job.state != State.COMPLETE:
        err.print(Text(f"Job {name} was stopped.", style="magenta"))
        _print_commands(cluster, name, {"continue": "resume", "download its outputs": "download"})
        return 1
    if warnings := reporter.describe_changes(job):
        print_hint(warnings)
    restarts = f" after {format_count(job.restarts.total, 'restart')}" if job.restarts.total else ""
    err.print(Text(f"Job {name} completed{restarts}.", style="green"))
    _print_commands(cluster, name, {"download its outputs": "download", "see its curves": "dashboard"})
    return 0


def _print_commands(cluster: Cluster, name: str, commands: dict[str, str]) -> None:
    width = max(map(len, commands)) + 1
    for purpose, command in commands.items():
        print_hint(f"To {purpose + ':':<{width}}  kubectl deepseek {command} {name}{format_options(cluster)}")
