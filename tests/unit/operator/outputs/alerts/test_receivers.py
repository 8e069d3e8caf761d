"""Tests for parsing the alert receivers that the chart passes to the operator."""

import json
from typing import Any

import pytest

from ciuic_operator.model.receivers import Receiver, ReceiverType, parse_receivers


def test_receiver_list_is_parsed() -> None:
    text = json.dumps(
        [
            {"name": "oncall", "type": "wecom", "language": "zh", "namespaces": ["*"]},
            {"name": "am", "type": "alertmanager", "namespaces": ["*"]},
        ]
    )
    assert parse_receivers(text) == (
        Receiver(name="oncall", type=ReceiverType.WECOM, language="zh", namespaces=("*",)),
        Receiver(name="am", type=ReceiverType.ALERTMANAGER, namespaces=("*",)),
    )


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ({"name": "../x", "type": "slack"}, "name '../x' must be at most 40 lowercase"),
        ({"name": "x" * 41, "type": "slack"}, "must be at most 40 lowercase"),
        ({"name": "x", "type": "irc"}, "type 'irc' of x must be one of wecom, dingtalk"),
        ({"name": "x", "type": "slack", "language": "fr"}, "language 'fr' of x must be one of en, zh"),
        ({"name": "x", "type": "slack"}, "x needs a list of namespaces"),
        ({"name": "x", "type": "slack", "namespaces": []}, "x needs a list of namespaces"),
        ({"name": "x", "type": "slack", "namespaces": "team"}, "x needs a list of namespaces"),
        ({"name": "x", "type": "slack", "namespaces": ["Team A"]}, "namespaces of x contains 'Team A'"),
    ],
)
def test_invalid_receiver_error_names_the_value(entry: dict[str, Any], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse_receivers(json.dumps([entry]))


@pytest.mark.parametrize(
    "text", ["{}", '["x"]', "no", json.dumps([{"name": "a", "type": "slack", "namespaces": ["*"]}] * 2)]
)
def test_malformed_list_or_duplicate_name_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        parse_receivers(text)


@pytest.mark.parametrize(("namespace", "allowed"), [("a", True), ("ab", False), ("ml-1", True), ("xml-1", False)])
def test_namespace_patterns_match_whole_names(namespace: str, allowed: bool) -> None:
    (receiver,) = parse_receivers(json.dumps([{"name": "x", "type": "slack", "namespaces": ["a", "ml-*"]}]))
    assert receiver.allows(namespace) is allowed
