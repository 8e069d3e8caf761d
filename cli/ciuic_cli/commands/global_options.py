"""The options that may stand before the subcommand. The main page needs them, so this module imports only Typer."""

from pathlib import Path
from typing import Annotated, Any

import typer

Namespace = Annotated[str | None, typer.Option("--namespace", "-n", help="Namespace (default: from the context).")]
Context = Annotated[str | None, typer.Option(help="Name of the kubeconfig context to use.")]
Kubeconfig = Annotated[Path | None, typer.Option(help="Path to the kubeconfig file.")]


def print_version(is_requested: bool) -> None:
    if is_requested:
        from importlib import metadata

        print(f"deepseekjob {metadata.version('deepseekjob')}")
        raise typer.Exit


def apply_main_options(
    invocation: typer.Context,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
    version: Annotated[
        bool, typer.Option("--version", help="Show the version and exit.", is_eager=True, callback=print_version)
    ] = False,
) -> None:
    apply_global_options(invocation, namespace, context, kubeconfig)


def apply_global_options(
    invocation: typer.Context, namespace: Namespace = None, context: Context = None, kubeconfig: Kubeconfig = None
) -> None:
    """Make the options before the subcommand the defaults of its own options."""
    values = {"namespace": namespace, "context": context, "kubeconfig": kubeconfig}
    given = {name: str(value) for name, value in values.items() if value is not None}

    def build_defaults(command: Any) -> dict[str, Any]:
        return given | {name: build_defaults(child) for name, child in getattr(command, "commands", {}).items()}

    invocation.default_map = build_defaults(invocation.command)
