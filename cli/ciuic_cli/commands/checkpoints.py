"""The `checkpoints` subcommands, which save, list, verify, export, fork, pin and prune the checkpoints of a job's
run."""

import getpass
import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

import typer

from ciuic.protocol.units import format_bytes
from ciuic_api import names
from ciuic_api.spec import checkpoint as spec
from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME
from ciuic_api.status.saves import SaveOutcome, SaveRequest
from ciuic_api.training.spec import ExportDtype
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_cli.common.console import out, print_hint, print_line, print_result
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.tables import render_section
from ciuic_store.local_files import is_plain_path
from ciuic_store.retention import MIN_RECENT_CHECKPOINTS
from ciuic_store.selection import select_checkpoint
from deepseekjob.cluster import checkpoints
from deepseekjob.cluster.checkpoints import open_repository, parse_checkpoint
from deepseekjob.cluster.job_summary import get_annotations, read_status
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import OperatorMonitor
from deepseekjob.cluster.machine import require_trainer
from deepseekjob.cluster.store import check_run_name
from deepseekjob.cluster.store_pod import STORE_COMMAND, read_published, run_in_pod
from deepseekjob.errors import ClientError
from deepseekjob.project.datasets import is_local_model

from .options import ClusterOptions, JobName, Output, RunOptions, format_options

MODEL_EXPORT_COMMAND = ("python", "-m", "ciuic_trainer.commands.export")
EXPORT_MOUNT_PATH = "/ciuic-export"
MAX_PIN_DAYS = 3650
POLL_SECONDS = 0.5

app = typer.Typer(
    help="Save, list, verify, export, fork, pin and prune checkpoints, also of a deleted job.", no_args_is_help=True
)

Step = Annotated[
    str | None,
    typer.Option("--step", "--checkpoint", help="A step, a checkpoint such as 1000.a2, best or latest (the default)."),
]


@app.command("save")
def save_checkpoint(
    name: JobName,
    timeout_seconds: Annotated[int, typer.Option("--timeout", min=0, help="Seconds to wait; 0 does not wait.")] = 1800,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Save a checkpoint now, and wait until it is stored. Training continues."""
    cluster = cluster_options.connect()
    request_id = cluster.request_save(cluster.get_job(name))
    print_hint(f"Requested a checkpoint of {name}.")
    if not timeout_seconds:
        return
    request = _wait_for_save(cluster, name, request_id, timeout_seconds)
    if request.limitation is not None:
        raise ClientError(f"{name} was not saved. {request.limitation.cause} {request.limitation.remedy or ''}".strip())
    out.print(f"Saved {name} at step {request.step}.")


def _wait_for_save(cluster: Cluster, name: str, request_id: str, timeout_seconds: int) -> SaveRequest:
    """Return a request once it has ended. A later one from another user replaces it, and serves the same purpose."""
    deadline = time.monotonic() + timeout_seconds
    operator = OperatorMonitor(cluster)
    while time.monotonic() < deadline:
        operator.report_change()
        job = cluster.get_job(name)
        latest_id = get_annotations(job).get(names.ANNOTATION_SAVE, request_id)
        request = read_status(job).save_request
        if request is not None and request.id == latest_id and request.outcome is not SaveOutcome.PENDING:
            return request
        time.sleep(POLL_SECONDS)
    raise ClientError(
        f"the checkpoint of {name} was not stored within {timeout_seconds} s; the request remains, and"
        f" `kubectl deepseek status {name}{format_options(cluster)}` shows the newest checkpoint"
    )


@app.command("list")
def list_checkpoints(
    name: JobName, *, run_options: RunOptions, output: Output = OutputFormat.TABLE, cluster_options: ClusterOptions
) -> None:
    """List the committed checkpoints, newest first."""
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    with open_repository(cluster, location) as repository:
        entries, size_bytes = checkpoints.list_checkpoints(repository)
        results = repository.files.find_results()
        sizes = {"steps": size_bytes} | repository.files.measure_directories()
    if output is not OutputFormat.TABLE:
        listing = {"run": location.uri, "checkpoints": entries, "results": results, "storedBytes": sizes}
        print_data(listing, output)
        return
    if entries:
        headers = ("CHECKPOINT", "SHARDS", "SIZE", "COMMITTED", "STATE")
        out.print(render_section(location.uri, headers, map(_format_entry, entries)))
    else:
        print_result(f"{location.uri} has no checkpoints.")
    if parts := [f"{format_bytes(size)} in {directory}/" for directory, size in sizes.items() if size]:
        out.print(f"Stored: {', '.join(parts)}")
    if results:
        print_result(f"Results: {results}")


def _format_entry(entry: checkpoints.CheckpointEntry) -> tuple[object, ...]:
    notes = [entry.state, entry.damage, *entry.pins]
    if entry.best:
        notes.append("lowest evaluation loss")
    if entry.automatic:
        notes.append("automatic save")
    size = "-" if entry.size_bytes is None else format_bytes(entry.size_bytes)
    return entry.checkpoint, entry.shards or "-", size, entry.committed, "; ".join(filter(None, notes))


@app.command("verify")
def verify_checkpoints(
    name: JobName,
    step: Step = None,
    verify_all: Annotated[bool, typer.Option("--all", help="Verify every checkpoint.")] = False,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Read a whole checkpoint and compare its checksums. The exit code is 1 if it is damaged."""
    if verify_all and step is not None:
        raise ClientError("--all and --step cannot be combined; remove one of them")
    arguments = [f"--checkpoint={parse_checkpoint(step)}"]
    if verify_all:
        arguments = ["--all"]
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    raise typer.Exit(run_in_pod(cluster, location, (*STORE_COMMAND, "verify"), arguments, print_line))


@app.command("export")
def export_checkpoint(
    name: JobName,
    destination: Annotated[
        str,
        typer.Argument(help="pvc://CLAIM/DIRECTORY or s3://BUCKET/PREFIX. It must not exist yet."),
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
    image: Annotated[
        str | None, typer.Option(help="Trainer image that converts the model (default: the operator's).")
    ] = None,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Export a checkpoint as a Hugging Face model, with any adapters merged, or as the files that a script saved."""
    volume, _, directory = destination.partition("://")[2].partition("/")
    if cluster_options.local and (image or destination.startswith(PVC_SCHEME)):
        raise ClientError(
            "a local export runs on this machine; name a directory or s3://BUCKET/PREFIX, without --image"
        )
    if cluster_options.local and "://" not in destination:
        destination = str(Path(destination).expanduser().absolute())
    elif not re.fullmatch(CHECKPOINT_URI_PATTERN, destination) or not is_plain_path(directory.rstrip("/")):
        raise ClientError(f"the destination is {destination!r}; use pvc://CLAIM/DIRECTORY or s3://BUCKET/PREFIX")
    if cluster_options.local and pretrained and is_local_model(pretrained, Path.cwd()):
        pretrained = str(Path(pretrained).expanduser().resolve())
    requested = parse_checkpoint(step)
    arguments = [destination, f"--checkpoint={requested}"]
    claims = {}
    if destination.startswith(PVC_SCHEME):
        arguments[0] = f"{EXPORT_MOUNT_PATH}/{directory}"
        claims = {EXPORT_MOUNT_PATH: volume}
    values = {"dtype": dtype, "data": data, "pretrained": pretrained}
    model_options = [f"--{option}={value}" for option, value in values.items() if value]
    if adapter:
        model_options.append("--adapter")
    if not tokenizer:
        model_options.append("--no-tokenizer")
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    with open_repository(cluster, location) as repository:
        manifest = select_checkpoint(repository, requested)
    program: tuple[str, ...] = (*STORE_COMMAND, "export")
    if manifest.compatibility_key:  # Only the built-in trainer has one.
        program = MODEL_EXPORT_COMMAND
        if cluster.is_local:
            require_trainer()
        else:
            image = image or read_published(cluster, names.ANNOTATION_TRAINER_IMAGE)
    elif model_options or image:
        raise ClientError(
            "a custom script's files are exported unchanged; remove --dtype, --data, --pretrained, --adapter,"
            " --no-tokenizer and --image"
        )
    arguments += model_options
    if exit_code := run_in_pod(cluster, location, program, arguments, print_line, trainer_image=image, claims=claims):
        raise typer.Exit(exit_code)
    print_hint(f"The export is in {destination}.")


@app.command("fork")
def fork_run(
    name: JobName,
    new_run: Annotated[str, typer.Argument(help="Name of the new run, such as team/lower-lr.")],
    step: Step = None,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Start a new run from a checkpoint by copying it. The newest one comes with the files written after it."""
    check_run_name(new_run)
    requested = parse_checkpoint(step)
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    arguments = [f"{location.path}/{new_run}", f"--checkpoint={requested}"]
    if exit_code := run_in_pod(cluster, location, (*STORE_COMMAND, "fork"), arguments, print_line):
        raise typer.Exit(exit_code)
    print_hint(f"To continue from it, apply a job with checkpoint.path: {location.path} and checkpoint.run: {new_run}")


@app.command("pin")
def pin_checkpoint(
    name: JobName,
    step: Step = None,
    reason: Annotated[str | None, typer.Option(help="Why the checkpoint is needed. `list` shows this.")] = None,
    days: Annotated[
        int | None, typer.Option(min=1, max=MAX_PIN_DAYS, help="Remove the pin after this many days (default: never).")
    ] = None,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Keep a checkpoint, whatever checkpoint.keep says."""
    requested = parse_checkpoint(step)
    user = None
    with suppress(KeyError, OSError):  # A user in a container may have no name.
        user = getpass.getuser()
    expires = None
    expiry = "it is unpinned"
    if days:
        expires = datetime.now(UTC) + timedelta(days=days)
        expiry = f"{expires:%Y-%m-%dT%H:%M:%SZ}"
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    with open_repository(cluster, location) as repository:
        manifest = select_checkpoint(repository, requested)
        repository.reader.check_present(manifest)
        repository.retention.pin(manifest, user=user, reason=reason, expires=expires)
    out.print(f"Checkpoint {manifest.checkpoint} is pinned until {expiry}.")


@app.command("unpin")
def unpin_checkpoint(
    name: JobName,
    step: Annotated[str, typer.Option("--step", "--checkpoint", help="A step, or a checkpoint such as 1000.a2.")],
    remove_all: Annotated[bool, typer.Option("--all", help="Remove all of its pins if it has several.")] = False,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Remove a pin. A running job then deletes the checkpoint, unless checkpoint.keep retains it."""
    requested = parse_checkpoint(step)
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    with open_repository(cluster, location) as repository:
        for pin in checkpoints.remove_pins(repository, requested, remove_all=remove_all):
            print_result(f"Removed the pin of {pin.checkpoint}, {pin.describe()}.")


@app.command("prune")
def prune_run(
    name: JobName,
    keep_last: Annotated[
        int | None,
        typer.Option(min=MIN_RECENT_CHECKPOINTS, help="Keep this many of the newest (default: checkpoint.keep.last)."),
    ] = None,
    keep_every_steps: Annotated[
        int | None, typer.Option(min=0, help="Keep one per this many steps (default: checkpoint.keep.everySteps).")
    ] = None,
    abandoned: Annotated[
        bool, typer.Option("--abandoned", help="Include the abandoned checkpoints of the last 24 hours.")
    ] = False,
    earlier_runs: Annotated[
        bool, typer.Option("--earlier-runs", help="Include the runs before the current one.")
    ] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the checkpoints instead of showing them.")] = False,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    """Show or delete the checkpoints that are no longer needed. The newest two and the pinned ones always stay."""
    cluster = cluster_options.connect()
    location = run_options.locate(cluster, name)
    job = checkpoints.find_last_job(cluster, location)
    policy = spec.RetentionPolicy()
    status = None
    if job is not None:
        policy = spec.RetentionPolicy.model_validate(job["spec"].get("checkpoint", {}).get("keep") or {})
        status = read_status(job)
    elif keep_last is None or keep_every_steps is None:
        raise ClientError(
            f"no job uses {location.uri}, so its retention policy is unknown; set --keep-last and --keep-every-steps"
        )
    if keep_every_steps is None:
        keep_every_steps = policy.every_steps
    follows_script = job is not None and keep_last is None and not job["spec"].get("checkpoint", {}).get("keep")
    keep = RetentionPolicy(last=keep_last or policy.last, every_steps=keep_every_steps, follows_script=follows_script)
    verb = "Deleted" if delete else "Would delete"
    count = 0
    with open_repository(cluster, location) as repository:
        deletions = checkpoints.prune_checkpoints(
            repository, keep, status, abandoned=abandoned, delete=delete, earlier_runs=earlier_runs
        )
        for deletion in deletions:
            details = deletion.cause.lower()
            if deletion.size_bytes is not None:
                details += f", {format_bytes(deletion.size_bytes)}"
            out.print(f"{verb} {deletion.checkpoint} ({details})")
            count += 1
    if not count:
        out.print("No checkpoint can be deleted with this policy.")
    elif not delete:
        out.print("Nothing was deleted. To delete these checkpoints, add --delete.")
