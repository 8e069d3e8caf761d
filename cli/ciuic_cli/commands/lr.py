"""The `lr` subcommand, which plots a learning rate schedule."""

from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from ciuic_api.training.spec import Training
from ciuic_cli.common.console import out
from ciuic_cli.views import lr_chart
from deepseekjob.errors import ClientError
from deepseekjob.manifests import validation
from deepseekjob.manifests.validation import read_file

PLOT_POINTS = 240
PLOT_COLUMNS = 78
PLOT_ROWS = 20


def plot_learning_rate(
    file: Annotated[Path, typer.Argument(help="YAML file with one or more jobs, or - for standard input.")],
    steps: Annotated[int | None, typer.Option(min=1, help="The number of steps, for a job that sets epochs.")] = None,
) -> None:
    """Plot the learning rate schedule of a job file. No cluster is needed."""
    submission = validation.parse_submission(read_file(file), str(file))
    if submission.warnings:
        raise ClientError(submission.warnings[0])
    trainings = {job["metadata"]["name"]: validation.resolve_training(job) for job in submission.jobs}
    charts = {
        name: lr_chart.build_chart(_with_steps(training, steps), PLOT_POINTS)
        for name, training in trainings.items()
        if training
    }
    if not charts:
        raise ClientError(f"{file} contains no job with spec.training; a custom script sets its own learning rate")
    for name, chart in charts.items():
        out.print(Text(f"{name}: {chart.title}", style="bold"))
        out.print(lr_chart.render_terminal(chart, PLOT_COLUMNS, PLOT_ROWS), crop=False, no_wrap=True)
        for landmark, step in chart.landmarks:
            out.print(f"{landmark:>20}  step {step:<10,} {', '.join(f'{rate:.3e}' for rate in chart.rates_at(step))}")


def _with_steps(training: Training, steps: int | None) -> Training:
    if steps is None and training.steps is None:
        raise ClientError("training.steps is not set, and the length of an epoch depends on the data; pass --steps")
    return training.model_copy(update={"steps": steps or training.steps})
