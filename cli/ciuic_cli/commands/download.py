"""The `download` subcommand."""

from pathlib import Path
from typing import Annotated

import typer
from rich import progress

from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_cli.common.console import err, print_result
from deepseekjob import Job
from deepseekjob.cluster.location import RunLocation

from .options import ClusterOptions, JobName, RunOptions


def download_results(
    name: JobName,
    destination: Annotated[
        Path | None, typer.Argument(file_okay=False, help="The directory to write to (default: ./NAME).")
    ] = None,
    checkpoint: Annotated[
        str | None, typer.Option(help="Download a checkpoint instead: latest, best, a step, or a name such as 1000.a2.")
    ] = None,
    attempt: Annotated[
        int | None, typer.Option(min=1, help="Download an earlier run with this name: the one that has this attempt.")
    ] = None,
    include: Annotated[
        list[str] | None,
        typer.Option(metavar="PATTERN", help="Only this file, directory or pattern, such as '*.csv'. Repeatable."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace files that already exist.")] = False,
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    job = Job(cluster_options.connect(), name, run_options.build_settings())
    body = job.cluster.find_job(name) if job.cluster.is_local else None
    if body is not None and RunLocation.from_job(body) is None and destination is None:
        print_result(f"There is nothing to download: the files of run {name} are where its command has written them.")
        return
    columns = (progress.BarColumn(), progress.DownloadColumn(binary_units=True), progress.TransferSpeedColumn())
    with progress.Progress(
        *columns, progress.TimeRemainingColumn(), console=err, transient=True, disable=not err.is_terminal
    ) as bar:
        bar_id = bar.add_task(name, total=None)

        def show_progress(done_bytes: int, total_bytes: int) -> None:
            bar.update(bar_id, completed=done_bytes, total=total_bytes)

        result = job.download(
            destination,
            checkpoint=checkpoint,
            attempt=attempt,
            include=include or (),
            force=force,
            on_progress=show_progress,
        )
    size = f"{format_count(len(result.files), 'file')}, {format_bytes(result.size_bytes)}"
    print_result(f"Downloaded {result.subject} to {result.directory}: {size}.")
