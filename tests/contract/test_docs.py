"""What README and docs tell people to type, to open and to apply exists."""

import re
from typing import Any

import pytest
import typer.main
import yaml

from ciuic_api import KIND
from ciuic_api.spec.job import JobSpec
from ciuic_api.training.spec import Training
from ciuic_cli.__main__ import app
from tests.support import ROOT

PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
TEXTS = {str(page.relative_to(ROOT)): page.read_text() for page in PAGES}
SAMPLES = [
    (page, sample)
    for page, text in TEXTS.items()
    for block in re.findall(r"```yaml\n(.*?)```", text, re.S)
    for sample in yaml.safe_load_all(block)
    if "receivers" not in sample.get("alerts", ())  # the chart's values: test_alerts.py
    and sample.get("kind", KIND) == KIND
]
BASE: dict[str, Any] = {"nodes": 2, "training": {"steps": 9}, "checkpoint": {"path": "s3://my-bucket/ckpts"}}


def whole(sample: dict[str, Any]) -> dict[str, Any]:
    """The spec that a sample is a part of."""
    spec = sample.get("spec", sample)
    if {"apiVersion", "command"} & {*sample, *spec}:
        return dict(spec)
    if set(spec) <= {field.alias for field in Training.model_fields.values()}:
        spec = {"training": spec}
    return {**BASE, **spec, "training": {**BASE["training"], **spec.get("training", {})}}


@pytest.mark.parametrize(("page", "sample"), SAMPLES, ids=[f"{page}-{next(iter(sample))}" for page, sample in SAMPLES])
def test_a_sample_is_valid(page: str, sample: dict[str, Any]) -> None:
    JobSpec.model_validate(whole(sample))


def anchors(text: str) -> set[str]:
    """Of the headings, as forges make them."""
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    }


@pytest.mark.parametrize("page", TEXTS)
def test_links_lead_somewhere(page: str) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", TEXTS[page]):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text()), link


def test_commands_have_the_options_that_are_told() -> None:
    commands: dict[str, Any] = vars(typer.main.get_command(app))["commands"]
    told = [line for text in TEXTS.values() for line in re.findall(r"kubectl deepseek ([^`#|&\n]+)", text)]
    assert len(told) > 10
    for line in told:
        name, *words = line.split()
        options = {option for parameter in commands[name].params for option in parameter.opts} | {"--help"}
        assert {word for word in words if word.startswith("-")} <= options, line


def test_the_images_that_people_build_are_those_that_the_chart_runs() -> None:
    chart = yaml.safe_load((ROOT / "charts/deepseekjob/Chart.yaml").read_text())
    tags = [tag for text in TEXTS.values() for tag in re.findall(r"/ml/deepseek-train:([\w.]+)", text)]
    tags += re.findall(r"deepseekjob-operator:([\w.]+)", TEXTS["README.md"])
    assert len(tags) > 4 and {*tags} == {chart["appVersion"]}
