"""The `download` subcommand."""

from pathlib import Path
from typing import Annotated

import typer

from ciuic_cli.client import kube, results
from ciuic_cli.client.checkpoints import open_repository
from ciuic_cli.client.store import locate_run, open_run_store
from ciuic_cli.common.errors import CliError

from .options import (
    Context,
    JobName,
    Kubeconfig,
    Namespace,
    RunName,
    StoreEndpoint,
    StorePath,
    StoreSecret,
    build_store_settings,
    parse_checkpoint,
)


def download_results(
    name: JobName,
    destination: Annotated[
        Path | None, typer.Argument(file_okay=False, help="The directory to write to (default: ./NAME).")
    ] = None,
    checkpoint: Annotated[
        str | None, typer.Option(help="Download a checkpoint instead: latest, best, a step, or a name such as 1000.a2.")
    ] = None,
    attempt: Annotated[
        int | None, typer.Option(min=1, help="The attempt whose outputs to download (default: the last with outputs).")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace files that already exist.")] = False,
    run: RunName = None,
    store_path: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Download the outputs or a checkpoint of a job, also after the job was deleted.

    Outputs are the files that the command has written below its working directory or its checkpoint directory. They are
    stored when it ends. Nothing is written outside the destination.
    """
    if checkpoint is not None and attempt is not None:
        raise CliError("--attempt selects outputs, so it cannot be combined with --checkpoint; remove one of them")
    requested = parse_checkpoint(checkpoint)
    cluster = kube.connect(kubeconfig, context, namespace)
    location = locate_run(cluster, name, build_store_settings(store_path, store_secret, store_endpoint, run))
    destination = destination or Path(name)
    if checkpoint is None:
        with open_run_store(cluster, location) as store:
            results.download_outputs(store, location, attempt, destination, force=force)
    else:
        with open_repository(cluster, location) as repository:
            results.download_checkpoint(repository, location, requested, destination, force=force)
