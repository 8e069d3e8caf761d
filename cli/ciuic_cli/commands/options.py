"""The arguments and options that several subcommands share."""

import argparse
import re
import sys
from pathlib import Path
from typing import Annotated

import typer

from ciuic.protocol.records import CheckpointId
from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN
from ciuic_cli.client.kube import Cluster, Json
from ciuic_cli.common.console import print_hint
from ciuic_cli.common.errors import CliError
from ciuic_cli.common.output import OutputFormat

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
RunName = Annotated[str | None, typer.Option("--run", help="The checkpoint.run of a deleted job, if it had one.")]
StoreEndpoint = Annotated[str | None, typer.Option("--store-endpoint", help="S3 endpoint of the bucket in --store.")]


def build_store_settings(path: str | None, secret: str | None, endpoint: str | None, run: str | None = None) -> Json:
    """Return the `checkpoint` block that the --store options and --run describe. Raises CliError."""
    if path is None and (secret or endpoint):
        raise CliError(
            "--store-secret and --store-endpoint describe the bucket in --store; add --store s3://BUCKET/PREFIX"
        )
    if path is not None and not re.fullmatch(CHECKPOINT_URI_PATTERN, path):
        raise CliError(f"--store is {path!r}; use s3://BUCKET/PREFIX or pvc://CLAIM/PREFIX")
    settings = {"path": path, "run": run, "secretName": secret, "s3": {"endpoint": endpoint} if endpoint else None}
    return {name: value for name, value in settings.items() if value}


def parse_checkpoint(text: str) -> CheckpointId | int | str | None:
    """Parse the value of --checkpoint as the store command does. Raises CliError."""
    from ciuic_store import run_options  # The store's modules are slow to import.

    try:
        return run_options.parse_checkpoint(text)
    except argparse.ArgumentTypeError as error:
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
