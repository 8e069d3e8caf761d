"""The `checkpoints` subcommands, which save, list, verify, export, fork, pin and prune the checkpoints of a job's run."""

import getpass
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

import typer

from ciuic.protocol.records import CheckpointId
from ciuic_api import names
from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME, RetentionPolicy
from ciuic_api.status.saves import SaveOutcome, SaveRequest
from ciuic_api.training.spec import ExportDtype
from ciuic_cli.client import kube
from ciuic_cli.client.job_summary import read_status
from ciuic_cli.client.kube import Cluster, Json
from ciuic_cli.client.liveness import OperatorMonitor
from ciuic_cli.client.store import RunLocation
from ciuic_cli.client.store_pod import query_store, run_store_command
from ciuic_cli.common.console import out, print_hint
from ciuic_cli.common.errors import CliError
from ciuic_cli.common.output import OutputFormat, print_data

from .options import Context, JobName, Kubeconfig, Namespace, Output, format_options, parse_checkpoint

EXPORT_MOUNT_PATH = "/ciuic-export"
POLL_SECONDS = 0.5

app = typer.Typer(help="Save, list, verify, export, fork, pin and prune a job's checkpoints.", no_args_is_help=True)

Run = Annotated[str | None, typer.Option(help="Use another run under the job's checkpoint.path, such as team/old-job.")]
Step = Annotated[
    str | None,
    typer.Option("--step", "--checkpoint", help="A step, a checkpoint such as 1000.a2, best or latest (the default)."),
]


@app.command("save")
def save_checkpoint(
    name: JobName,
    timeout_seconds: Annotated[int, typer.Option("--timeout", min=0, help="Seconds to wait; 0 does not wait.")] = 1800,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Save a checkpoint now, and wait until it is stored. Training continues."""
    cluster = kube.connect(kubeconfig, context, namespace)
    request_id = cluster.request_save(cluster.get_job(name))
    print_hint(f"Requested a checkpoint of {name}.")
    if not timeout_seconds:
        return
    request = _wait_for_save(cluster, name, request_id, timeout_seconds)
    if request.limitation is not None:
        raise CliError(f"{name} was not saved. {request.limitation.cause} {request.limitation.remedy or ''}".strip())
    out.print(f"Saved {name} at step {request.step}.")


def _wait_for_save(cluster: Cluster, name: str, request_id: str, timeout_seconds: int) -> SaveRequest:
    """Return a request once it has ended. A later one from another user replaces it, and serves the same purpose."""
    deadline, operator = time.monotonic() + timeout_seconds, OperatorMonitor(cluster)
    while time.monotonic() < deadline:
        operator.print_change()
        job = cluster.get_job(name)
        latest_id = (job["metadata"].get("annotations") or {}).get(names.ANNOTATION_SAVE, request_id)
        request = read_status(job).save_request
        if request is not None and request.id == latest_id and request.outcome is not SaveOutcome.PENDING:
            return request
        time.sleep(POLL_SECONDS)
    raise CliError(
        f"the checkpoint of {name} was not stored within {timeout_seconds} s; the request remains, and"
        f" `kubectl deepseek status {name}{format_options(cluster)}` shows the newest checkpoint"
    )


@app.command("list")
def list_checkpoints(
    name: JobName,
    run: Run = None,
    output: Output = OutputFormat.TABLE,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """List the committed checkpoints, newest first."""
    cluster = kube.connect(kubeconfig, context, namespace)
    job = cluster.get_job(name)
    if output is OutputFormat.TABLE:
        _run_action(cluster, job, "list", run, [])
        return
    listings = query_store(cluster, job, "list", _locate_run(job, run), ["--json"], "CheckpointList")
    if not listings:
        raise CliError("the pod that lists the checkpoints printed no result; run the command without -o")
    print_data(listings[0], output)


@app.command("verify")
def verify_checkpoints(
    name: JobName,
    step: Step = None,
    verify_all: Annotated[bool, typer.Option("--all", help="Verify every checkpoint.")] = False,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Read a whole checkpoint and compare its checksums. The exit code is 1 if it is damaged."""
    if verify_all and step is not None:
        raise CliError("--all and --step cannot be combined; remove one of them")
    cluster = kube.connect(kubeconfig, context, namespace)
    _run_action(cluster, cluster.get_job(name), "verify", run, ["--all"] if verify_all else _build_selection(step))


@app.command("export")
def export_checkpoint(
    name: JobName,
    destination: Annotated[
        str, typer.Argument(help="pvc://CLAIM/DIRECTORY or s3://BUCKET/PREFIX. It must not exist yet.")
    ],
    step: Step = None,
    dtype: Annotated[
        ExportDtype | None, typer.Option(help="Data type of the weights (default: as pretrained, or bf16).")
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            help="Directory in the pod with tokenizer.json (default: the pretrained model or the job's data)."
        ),
    ] = None,
    pretrained: Annotated[
        str | None, typer.Option(help="New location of the pretrained model's files, if they have moved.")
    ] = None,
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Export only the LoRA adapters, not the merged model.")
    ] = False,
    tokenizer: Annotated[bool, typer.Option(help="Include the tokenizer.")] = True,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Export a checkpoint as a Hugging Face model or, for a custom script, as the files that it saved."""
    volume, _, directory = destination.partition("://")[2].partition("/")
    if not re.fullmatch(CHECKPOINT_URI_PATTERN, destination) or not _is_relative_path(directory.rstrip("/")):
        raise CliError(f"the destination is {destination!r}; use pvc://CLAIM/DIRECTORY or s3://BUCKET/PREFIX")
    claims = {EXPORT_MOUNT_PATH: volume} if destination.startswith(PVC_SCHEME) else {}
    arguments = [f"{EXPORT_MOUNT_PATH}/{directory}" if claims else destination, *_build_selection(step)]
    arguments += [
        f"--{option}={value}"
        for option, value in (("dtype", dtype), ("data", data), ("pretrained", pretrained))
        if value
    ]
    if adapter:
        arguments.append("--adapter")
    if not tokenizer:
        arguments.append("--no-tokenizer")
    cluster = kube.connect(kubeconfig, context, namespace)
    _run_action(cluster, cluster.get_job(name), "export", run, arguments, claims)
    print_hint(f"The export is in {destination}.")


@app.command("fork")
def fork_run(
    name: JobName,
    new_run: Annotated[str, typer.Argument(help="Name of the new run, such as team/lower-lr.")],
    step: Step = None,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Start a new run from a checkpoint by copying it. The checkpoint is pinned during the copy."""
    cluster = kube.connect(kubeconfig, context, namespace)
    job = cluster.get_job(name)
    _run_action(cluster, job, "fork", run, [_locate_run(job, new_run), *_build_selection(step)])
    print_hint(f"To continue from it, apply a job with the same checkpoint.path and with checkpoint.run: {new_run}")


@app.command("pin")
def pin_checkpoint(
    name: JobName,
    step: Step = None,
    reason: Annotated[str | None, typer.Option(help="Why the checkpoint is needed. `list` shows this.")] = None,
    days: Annotated[
        int | None, typer.Option(min=1, help="Remove the pin after this many days (default: never).")
    ] = None,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Keep a checkpoint, whatever checkpoint.keep says."""
    arguments = _build_selection(step)
    arguments += [f"--{option}={value}" for option, value in (("reason", reason), ("days", days)) if value]
    with suppress(KeyError, OSError):  # A user in a container may have no name.
        arguments.append(f"--user={getpass.getuser()}")
    cluster = kube.connect(kubeconfig, context, namespace)
    _run_action(cluster, cluster.get_job(name), "pin", run, arguments)


@app.command("unpin")
def unpin_checkpoint(
    name: JobName,
    step: Annotated[str, typer.Option("--step", "--checkpoint", help="A step, or a checkpoint such as 1000.a2.")],
    remove_all: Annotated[bool, typer.Option("--all", help="Remove all of its pins if it has several.")] = False,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Remove a pin. A running job then deletes the checkpoint, unless checkpoint.keep retains it."""
    arguments = _build_selection(step) + (["--all"] if remove_all else [])
    cluster = kube.connect(kubeconfig, context, namespace)
    _run_action(cluster, cluster.get_job(name), "unpin", run, arguments)


@app.command("prune")
def prune_run(
    name: JobName,
    keep_last: Annotated[
        int | None, typer.Option(min=2, help="Keep this many recent checkpoints (default: checkpoint.keep.last).")
    ] = None,
    keep_every_steps: Annotated[
        int | None, typer.Option(min=0, help="Keep one per this many steps (default: checkpoint.keep.everySteps).")
    ] = None,
    abandoned: Annotated[
        bool, typer.Option("--abandoned", help="Include the abandoned checkpoints of the last 24 hours.")
    ] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the checkpoints instead of showing them.")] = False,
    run: Run = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show or delete the checkpoints that are no longer needed. The newest two and the pinned ones always stay."""
    cluster = kube.connect(kubeconfig, context, namespace)
    job = cluster.get_job(name)
    is_own_run = _locate_run(job, run) == _locate_run(job, None)
    if not is_own_run and None in (keep_last, keep_every_steps):
        raise CliError(f"the retention policy of the run {run!r} is unknown; set --keep-last and --keep-every-steps")
    keep, defaults = (job["spec"].get("checkpoint") or {}).get("keep") or {}, RetentionPolicy()
    if keep_last is None:
        keep_last = keep.get("last", defaults.last)
    if keep_every_steps is None:
        keep_every_steps = keep.get("everySteps", defaults.every_steps)
    arguments = [f"--keep-last={keep_last}", f"--keep-every-steps={keep_every_steps}"]
    arguments += [f"--{option}" for option, is_set in (("abandoned", abandoned), ("delete", delete)) if is_set]
    if is_own_run:
        status = read_status(job)
        in_use = (status.restored, status.last_committed)
        arguments += [f"--protect={CheckpointId(item.step, item.attempt)}" for item in in_use if item is not None]
        arguments.append(f"--attempt={status.attempt}")
    _run_action(cluster, job, "prune", run, arguments)


def _build_selection(step: str | None) -> list[str]:
    return [] if step is None else [f"--checkpoint={parse_checkpoint(step)}"]


def _is_relative_path(path: str) -> bool:
    return not {"", ".", ".."} & set(path.split("/"))


def _locate_run(job: Json, run: str | None) -> str:
    """Return the URI of a run under the job's checkpoint path, by default that of the job's own run."""
    location = RunLocation.from_job(job)
    if location is None:
        name = job["metadata"]["name"]
        raise CliError(f"job {name} has no checkpoint.path, so the operator does not manage its checkpoints")
    if run is not None and not (re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,255}", run) and _is_relative_path(run)):
        raise CliError(f"{run!r} is not the name of a run; use a name such as team-a/moe-16b")
    return f"{location.path}/{run or location.run}"


def _run_action(
    cluster: Cluster,
    job: Json,
    action: str,
    run: str | None,
    arguments: Sequence[str],
    claims: dict[str, str] | None = None,
) -> None:
    if exit_code := run_store_command(cluster, job, action, _locate_run(job, run), arguments, typer.echo, claims):
        raise typer.Exit(exit_code)
