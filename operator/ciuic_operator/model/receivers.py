"""This module parses the alert receivers configured in the chart value `alerts.receivers`, without their Secrets."""

import enum
import json
import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from ciuic_api.spec.alerts import RECEIVER_NAME_MAX

LANGUAGES = ("en", "zh")
NAMESPACE_PATTERN = r"^[a-z0-9*][-a-z0-9*]{0,62}$"


class ReceiverType(enum.StrEnum):
    WECOM = "wecom"
    DINGTALK = "dingtalk"
    FEISHU = "feishu"
    SLACK = "slack"
    WEBHOOK = "webhook"
    ALERTMANAGER = "alertmanager"


@dataclass(frozen=True, kw_only=True)
class Receiver:
    """A receiver is a named destination for alerts.

    Its URL and signing key are read from files when an alert is sent.
    """

    name: str
    type: ReceiverType
    language: str = "en"
    namespaces: tuple[str, ...]
    """Only jobs in these namespaces may use the receiver. `*` matches any sequence of characters."""

    def allows(self, namespace: str) -> bool:
        """Return whether jobs in the namespace may send alerts to this receiver."""
        return any(fnmatchcase(namespace, pattern) for pattern in self.namespaces)


def parse_receivers(text: str) -> tuple[Receiver, ...]:
    """Parse alert receivers from a JSON list of {name, type, language, namespaces}. Raises ValueError if it is
    invalid."""
    entries = json.loads(text)
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ValueError("the value is not a list of objects")
    parsed = tuple(_parse_receiver(entry) for entry in entries)
    names = [receiver.name for receiver in parsed]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"receiver {name} is defined more than once")
    return parsed


def _parse_receiver(entry: dict[str, Any]) -> Receiver:
    name = entry.get("name", "")
    kind = entry.get("type", "")
    language = entry.get("language", "en")
    # The name is used in a file path and in a metric label.
    if not re.fullmatch(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?", str(name)) or len(name) > RECEIVER_NAME_MAX:
        raise ValueError(f"name {name!r} must be at most {RECEIVER_NAME_MAX} lowercase letters, digits and dashes")
    if kind not in list(ReceiverType):
        raise ValueError(f"type {kind!r} of {name} must be one of {', '.join(ReceiverType)}")
    if language not in LANGUAGES:
        raise ValueError(f"language {language!r} of {name} must be one of {', '.join(LANGUAGES)}")
    namespaces = entry.get("namespaces")
    if not isinstance(namespaces, list) or not namespaces:
        raise ValueError(
            f'{name} needs a list of namespaces whose alerts it may get, such as [team-a], or ["*"] for all'
        )
    for pattern in namespaces:
        if not isinstance(pattern, str) or not re.fullmatch(NAMESPACE_PATTERN, pattern):
            raise ValueError(f"namespaces of {name} contains {pattern!r}; use a name or a pattern such as team-*")
    return Receiver(name=name, type=ReceiverType(kind), language=language, namespaces=tuple(namespaces))
