"""`kubectl deepseek lr` plots the rates that the trainer uses and explains invalid input."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from ciuic_api.training.learning_rate import compute_learning_rate
from ciuic_api.training.spec import Training
from ciuic_cli.views.lr_chart import build_chart, render_terminal
from deepseekjob.errors import ClientError
from tests.support import ROOT
from tests.support.cli_apps import app

EXAMPLE = ROOT / "deploy/examples/pretrain.yaml"


def training(**rate: Any) -> Training:
    return Training.model_validate(
        {
            "steps": 100,
            "model": {"preset": "Tiny", "config": {"num_hidden_layers": 4}},
            "learningRate": {"peak": 1.0, **rate},
        }
    ).resolve(1)


def job_file(tmp_path: Path, *trainings: dict[str, Any] | None) -> str:
    documents = []
    for number, settings in enumerate(trainings):
        spec = {"nodes": 1, **({"training": settings} if settings else {"command": ["python", "x.py"]})}
        metadata = {"name": f"job-{number}"}
        documents.append({"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": metadata, "spec": spec})
    path = tmp_path / "job.yaml"
    path.write_text(yaml.safe_dump_all(documents))
    return str(path)


def test_series_match_the_trainer_rates() -> None:
    config = training(warmup="LayerWise", warmupSteps=40, schedule="QuarterCosine")
    chart = build_chart(config, points=100)
    assert [series.label for series in chart.series] == ["layer 1", "layer 3", "layer 4"]
    for series, warmup in zip(chart.series, (10, 30, 40), strict=True):
        for step, value in zip(chart.steps, series.values, strict=True):
            assert value == compute_learning_rate(config.learning_rate, step, 100, warmup)
    assert chart.rates_at(20) == pytest.approx((chart.series[0].values[chart.steps.index(20)], 20 / 30, 20 / 40))


def test_plateau_minimum_is_plotted() -> None:
    chart = build_chart(training(reduceOnPlateau={"floor": 0.25}), points=100)
    assert chart.rates_at(50)[1] == chart.rates_at(50)[0] * 0.25


@pytest.mark.parametrize(("steps", "warmup"), [(1, 0), (1, 10), (2, 1), (10**9, 10**9)])
def test_extreme_step_counts_can_be_plotted(steps: int, warmup: int) -> None:
    chart = build_chart(
        Training.model_validate({"steps": steps, "learningRate": {"warmupSteps": warmup}}).resolve(1), points=240
    )
    assert chart.steps[0] == 1 and chart.steps[-1] == steps
    assert render_terminal(chart, 60, 10).plain


def test_terminal_plot_follows_the_schedule() -> None:
    """A schedule that only falls has its highest dots on the left and its lowest on the right."""
    config = training(warmupSteps=0, minRatio=0)
    lines = render_terminal(build_chart(config, points=100), columns=50, rows=12).plain.splitlines()
    rows = [line[9:49] for line in lines[1:9]]  # Remove the frame and the tick labels.
    heights = [next(row for row in range(8) if rows[row][column] != " ") for column in range(40)]
    assert heights == sorted(heights) and heights[0] == 0 and heights[-1] == 7
    assert heights[19] in (3, 4), "half way down half way through"


def test_plotting_library_is_not_imported_at_startup() -> None:
    code = "import sys, tests.support.cli_apps; assert 'plotext' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_lr_needs_no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("deepseekjob.cluster.kube.connect")
    result = CliRunner().invoke(app, ["lr", str(EXAMPLE)])
    assert result.exit_code == 0, result.output
    rates = dict(re.findall(r"^ +([a-z -]+?)  step [\d,]+ +(\S+)$", result.output, re.M))
    assert rates == {
        "first step": "2.100e-07",
        "end of warmup": "4.200e-04",
        "middle of decay": "2.100e-04",
        "last step": "4.200e-05",
    }
    assert max(len(line) for line in result.output.splitlines()) <= 80


def test_reads_stdin_and_tolerates_a_limited_encoding() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "ciuic_cli", "lr", "-"],
        input=EXAMPLE.read_bytes(),
        capture_output=True,
        env=os.environ | {"PYTHONIOENCODING": "cp1252"},
    )
    assert result.returncode == 0 and b"end of warmup" in result.stdout, result.stderr


@pytest.mark.parametrize(
    ("trainings", "arguments", "message"),
    [
        ([None], [], "contains no job with spec.training"),
        (
            [{"steps": 5, "learningRate": {"schedul": "Cosine"}}],
            [],
            "spec.training.learningRate.schedul .* did you mean schedule",
        ),
        ([{"steps": 5, "learningRate": {"schedule": "cosine"}}], [], "spec.training.learningRate.schedule is 'cosine'"),
    ],
)
def test_invalid_input_is_explained(
    tmp_path: Path, trainings: list[dict[str, Any] | None], arguments: list[str], message: str
) -> None:
    result = CliRunner().invoke(app, ["lr", job_file(tmp_path, *trainings), *arguments])
    assert isinstance(result.exception, ClientError) and re.search(message, str(result.exception)), result.exception
