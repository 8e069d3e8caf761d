"""The arguments and options that several subcommands share."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from ciuic_cli.client.kube import Cluster
from ciuic_cli.common.console import print_hint
from ciuic_cli.common.errors import CliError

JobName = Annotated[str, typer.Argument(help="Name of the job.")]
Namespace = Annotated[str | None, typer.Option("--namespace", "-n", help="Namespace (default: from the context).")]
Context = Annotated[str | None, typer.Option(help="Name of the kubeconfig context to use.")]
Kubeconfig = Annotated[Path | None, typer.Option(help="Path to the kubeconfig file.")]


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
