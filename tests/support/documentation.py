"""The pages of the documentation and their YAML samples."""

import re
from typing import Any

import yaml

from ciuic_api import KIND
from ciuic_api.training.spec import Training
from tests.support import ROOT

PAGES = [*sorted(ROOT.glob("README*.md")), ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
TEXTS = {str(page.relative_to(ROOT)): page.read_text() for page in PAGES}
SAMPLES = [
    (page, sample)
    for page, text in TEXTS.items()
    for block in re.findall(r"```yaml\n(.*?)```", text, re.S)
    for sample in yaml.safe_load_all(block)
    if "receivers" not in sample.get("alerts", ())  # test_alerts.py checks the chart values.
    and "monitoring" not in sample  # test_monitoring.py renders the chart with these values.
    and sample.get("kind", KIND) == KIND
]
BASE: dict[str, Any] = {"nodes": 2, "training": {"steps": 9}, "checkpoint": {"path": "s3://my-bucket/ckpts"}}


def complete_spec(sample: dict[str, Any]) -> dict[str, Any]:
    """Expand a partial YAML sample into a complete job spec."""
    spec = sample.get("spec", sample)
    if {"apiVersion", "command"} & {*sample, *spec}:
        return dict(spec)
    if set(spec) <= {field.alias for field in Training.model_fields.values()}:
        spec = {"training": spec}
    return {**BASE, **spec, "training": {**BASE["training"], **spec.get("training", {})}}
