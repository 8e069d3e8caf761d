"""Checks that the chart, the operator and docs/cluster/alerts.md agree on alert configuration."""

import json
import re
from typing import Any

import pytest
import yaml

from ciuic_api.spec.alerts import RECEIVER_NAME_MAX, AlertKind, AlertRoute
from ciuic_operator.model.receivers import LANGUAGES, NAMESPACE_PATTERN, ReceiverType, parse_receivers
from tests.support import ROOT

SCHEMA: dict[str, Any] = json.loads((ROOT / "charts/deepseekjob/values.schema.json").read_text())
RECEIVER = SCHEMA["definitions"]["receiver"]["properties"]
DOC = (ROOT / "docs/cluster/alerts.md").read_text()
SAMPLES: list[dict[str, Any]] = [yaml.safe_load(text) for text in re.findall(r"```yaml\n(.*?)```", DOC, re.S)]


def test_chart_schema_matches_operator_validation() -> None:
    assert RECEIVER["type"]["enum"] == list(ReceiverType) and RECEIVER["language"]["enum"] == list(LANGUAGES)
    assert RECEIVER["name"]["maxLength"] == RECEIVER_NAME_MAX
    assert RECEIVER["namespaces"]["items"]["pattern"] == NAMESPACE_PATTERN
    for name in ("oncall", "a", "a-1", "-a", "a-", "A", "a.b", ""):
        by_schema = bool(re.search(RECEIVER["name"]["pattern"], name))
        try:
            parse_receivers(json.dumps([{"name": name, "type": "slack", "namespaces": ["*"]}]))
            by_operator = True
        except ValueError:
            by_operator = False
        assert by_schema == by_operator, name


def test_documented_samples_are_valid() -> None:
    tried = set()
    for sample in SAMPLES:
        for entry in sample.get("alerts", {}).get("receivers", ()):
            assert set(entry) <= set(RECEIVER) and entry["secretName"]
            tried |= {receiver.type for receiver in parse_receivers(json.dumps([entry]))}
        for route in sample.get("spec", {}).get("alerts", ()):
            AlertRoute.model_validate(route)
    assert tried


@pytest.mark.parametrize("word", [*AlertKind, *ReceiverType])
def test_every_alert_kind_and_receiver_type_is_documented(word: str) -> None:
    assert f"`{word}`" in DOC
