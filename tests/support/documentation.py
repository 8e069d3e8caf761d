"""The pages of the documentation and their YAML samples."""

import re
from typing import Any

from ciuic_api import KIND
from ciuic_api.spec.loader import load_documents
from ciuic_api.training.spec import Training
from tests.support import ROOT

PAGES = [
    *sorted(ROOT.glob("README*.md")),
    ROOT / "cli/README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
TEXTS = {str(page.relative_to(ROOT)): page.read_text() for page in PAGES}
_ALL_SAMPLES = [
    (page, sample)
    for page, text in TEXTS.items()
    for block in re.findall(r"```yaml\n(.*?)```", text, re.S)
    for sample in load_documents(block)
    if "receivers" not in sample.get("alerts", ())  # test_alerts.py checks the chart values.
    and "monitoring" not in sample  # test_monitoring.py renders the chart with these values.
    and "nodeHealth" not in sample  # These are chart values too.
    and sample.get("kind", KIND) == KIND
]
SAMPLES = [
    (page, sample)
    for index, (page, sample) in enumerate(_ALL_SAMPLES)
    if all(sample != earlier for _, earlier in _ALL_SAMPLES[:index])
]
"""Each distinct job sample, with the first page that has it. Translations repeat the samples of the English pages."""


def extract_script(page: str) -> str:
    """Return the commands of a page that the suite `pods` runs, without their comments."""
    pattern = r"^<!-- run -->\n+```sh\n(.*?)^```|^<!-- run\n(.*?)^-->"
    blocks = re.findall(pattern, TEXTS[page], re.MULTILINE | re.DOTALL)
    return re.sub(r" +# .*", "", "".join(shown or hidden for shown, hidden in blocks))


def complete_spec(sample: dict[str, Any]) -> dict[str, Any]:
    """Expand a partial YAML sample into a complete job spec, by adding only the fields that it omits."""
    spec = sample.get("spec", sample)
    if {"apiVersion", "command"} & {*sample, *spec}:
        return dict(spec)
    if set(spec) <= {field.alias for field in Training.model_fields.values()}:
        spec = {"training": spec}
    checkpoint = {"path": "s3://my-bucket/ckpts"} | spec.get("checkpoint", {})
    job = {"nodes": 2, "cache": {}} | spec | {"checkpoint": checkpoint}
    if {"directory", "automaticSaves"} & {*checkpoint}:
        return {**job, "command": ["python", "train.py"]}
    training = spec.get("training", {})
    length = {} if "epochs" in training else {"steps": 9}
    return {**job, "training": {"data": {"path": "/data"}} | length | training}
