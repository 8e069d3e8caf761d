"""The arguments and options that several subcommands share."""

import re
import sys
from pathlib import Path
from typing import Annotated

import typer

from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN
from ciuic_cli.client.kube import Cluster, Json
from ciuic_cli.common.console import print_hint
from ciuic_cli.common.errors import CliError
from ciuic_cli.common.output import OutputFormat
from ciuic_store import selection
from ciuic_store.errors import ExportError
from ciuic_store.local_files import is_plain_path
from ciuic_store.selection import CheckpointSelector

JobName = Annotated[str, typer.Argument(help="Name of the job.")]
Namespace = Annotated[str | None, typer.Option("--namespace", "-n", help="Namespace (default: from the context).")]
Context = Annotated[str | None, typer.Option(help="Name of the kubeconfig context to use.")]
Kubeconfig = Annotated[Path | None, typer.Option(help="Path to the kubeconfig file.")]
AllNamespaces = Annotated[bool, typer.Option("--all-namespaces", "-A", help="Include the jobs of all namespaces.")]
Output = Annotated[OutputFormat, typer.Option("--output", "-o", help="Output format.")]
StorePath = Annotated[
    str | None,
    typer.Option(
        "--store", help="s3://BUCKET/PREFIX or pvc://CLAIM/PREFIX (default: the job's or the namespace's store)."
    ),
]
StoreSecret = Annotated[
    str | None, typer.Option("--store-secret", help="Secret with the keys for the bucket in --store.")
]
RunName = Annotated[
    str | None, typer.Option("--run", help="Another run in the store, or the checkpoint.run of a deleted job.")
]
StoreEndpoint = Annotated[str | None, typer.Option("--store-endpoint", help="S3 endpoint of the bucket in --store.")]


def build_store_settings(path: str | None, secret: str | None, endpoint: str | None, run: str | None = None) -> Json:
    """Return the `checkpoint` block that the --store options and --run describe. Raises CliError."""
    if path is None and (secret or endpoint):
        raise CliError(
            "--store-secret and --store-endpoint describe the bucket in --store; add --store s3://BUCKET/PREFIX"
        )
    if path is not None and not re.fullmatch(CHECKPOINT_URI_PATTERN, path):
        raise CliError(f"--store is {path!r}; use s3://BUCKET/PREFIX or pvc://CLAIM/PREFIX")
    if run is not None:
        check_run_name(run)
    settings = {"path": path, "run": run, "secretName": secret, "s3": {"endpoint": endpoint} if endpoint else None}
    return {name: value for name, value in settings.items() if value}


def check_run_name(run: str) -> None:
    """Raise CliError unless `run` names a directory below a store's path."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,255}", run) or not is_plain_path(run):
        raise CliError(f"{run!r} is not the name of a run; use a name such as team-a/moe-16b")


def parse_checkpoint(text: str | None) -> CheckpointSelector:
    """Parse the value of --checkpoint, which selects the newest checkpoint by default. Raises CliError."""
    try:
        return selection.parse_checkpoint(text or selection.LATEST)
    except ExportError as error:
        raise CliError(str(error)) from error


def describe_scope(cluster: Cluster, all_namespaces: bool) -> str:
    return "any namespace" if all_namespaces else f"namespace {cluster.namespace}"


def format_options(cluster: Cluster) -> str:
    """Return the options that make a suggested command use the same cluster and namespace."""
    return f" -n {cluster.namespace}{cluster.options}"


def print_watch_hint(cluster: Cluster, name: str) -> None:
    print_hint(f"To watch the job:  kubectl deepseek status {name}{format_options(cluster)} --watch")


def read_file(file: Path) -> str:
    """Read a file argument, or standard input if the argument is `-`. Raises CliError."""
    try:
        return sys.stdin.read() if str(file) == "-" else file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise CliError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error
