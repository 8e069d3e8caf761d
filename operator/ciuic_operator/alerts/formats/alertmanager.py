"""Alertmanager's API v2. What ends there ends by an alert with the same labels and a past `endsAt`. Pure."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from ciuic_operator.alerts.model import Alert, Message, Severity
from ciuic_operator.alerts.redaction import Secrets
from ciuic_operator.alerts.render import told

from .http import Answer, Outgoing, Verdict, as_json, judge_status
from .truncation import WORDS, plain

PATH = "/api/v2/alerts"
UNTIL_OVER = timedelta(hours=24)
"""Nobody sends an alert again, so each says itself how long it stands. One whose end is told stands until then."""
STANDS = {Severity.WARNING: timedelta(hours=1), Severity.INFO: timedelta(minutes=15)}
"""All others: longer than the five minutes between two messages about one group of alerts, or nobody would hear of some."""


def compose(message: Message, secrets: Secrets, now: datetime) -> Outgoing:
    body = [_one(alert, message.language, now) for alert in message.alerts]
    return Outgoing(url=address(secrets.url), body=as_json(body))


def address(url: str) -> str:
    """The path of the API may be given or left out, below whatever prefix Alertmanager is served."""
    parts = urlsplit(url)
    path = parts.path.rstrip("/")
    return urlunsplit(parts._replace(path=path if path.endswith(PATH) else path + PATH))


def _one(alert: Alert, language: str, now: datetime) -> dict[str, Any]:
    """What is sent late still stands for its time."""
    words = WORDS[language]
    text = told(alert, words)
    annotations = {"summary": text.headline, "description": alert.message, "reason": alert.reason}
    annotations |= {"details": "; ".join(f"{label}: {line}" for label, line in text.lines)}
    # Alertmanager templates copy annotations into chat messages without escaping them.
    annotations = {name: plain(value) for name, value in annotations.items()}
    _, annotations["first"], annotations["next"] = text.next or ("", "", "")
    begun = replace(alert, over=False)
    labels = {
        "alertname": f"DeepSeekJob{alert.kind}",
        "namespace": alert.namespace,
        # `job` means the scrape job there.
        "deepseekjob": alert.job,
        "severity": str(begun.severity),
    }
    stands = UNTIL_OVER if alert.kind in words.over else STANDS[alert.severity]
    stamp = "%Y-%m-%dT%H:%M:%SZ"
    return {
        "labels": labels,
        "annotations": {name: text for name, text in annotations.items() if text},
        "startsAt": alert.at.strftime(stamp),
        "endsAt": (alert.at if alert.over else max(alert.at, now) + stands).strftime(stamp),
    }


def judge(answer: Answer) -> Verdict:
    return judge_status(answer)
