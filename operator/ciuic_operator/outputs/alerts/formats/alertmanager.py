"""Formats alerts for Alertmanager's API v2. An alert is resolved by resending its labels with a past `endsAt`."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from ciuic_api.spec.alerts import AlertKind
from ciuic_operator.model.status import timestamp
from ciuic_operator.outputs.alerts.model import FINISHED_JOB_LIFETIME, Alert, Message
from ciuic_operator.outputs.alerts.redaction import Secrets
from ciuic_operator.outputs.alerts.render import render_alert

from .http import Request, encode_json
from .truncation import escape_markdown

PATH = "/api/v2/alerts"
LIFETIME = timedelta(minutes=10)
"""A firing alert expires unless it is repeated in this time, which outlasts a restart of the operator and
Alertmanager's default group interval of 5 minutes."""


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    body = [_serialize_alert(alert, message.language, now) for alert in message.alerts]
    return Request(url=build_api_url(secrets.url), body=encode_json(body))


def build_api_url(url: str) -> str:
    """Append Alertmanager's API path to the URL unless the URL already ends with it."""
    parts = urlsplit(url)
    path = parts.path.rstrip("/")
    return urlunsplit(parts._replace(path=path.removesuffix(PATH) + PATH))


def _serialize_alert(alert: Alert, language: str, now: datetime) -> dict[str, Any]:
    """Convert an alert to Alertmanager's format. Its lifetime starts at delivery, so a delayed alert still fires."""
    text = render_alert(alert, language)
    annotations = {"summary": text.headline, "description": alert.cause or "", "reason": alert.reason}
    if text.remedy is not None:
        annotations["remedy"] = text.remedy[1]
    annotations |= {"details": "; ".join(f"{label}: {line.rstrip('.。')}" for label, line in text.lines)}
    # Alertmanager templates copy annotations into chat messages without escaping them.
    annotations = {name: escape_markdown(value) for name, value in annotations.items()}
    if text.command is not None:
        annotations["next"] = text.command[1]
    firing = replace(alert, resolved=False)
    labels = {
        "alertname": f"DeepSeekJob{alert.kind}",
        "namespace": alert.namespace,
        # In Prometheus, the label `job` is reserved for the scrape job.
        "deepseekjob": alert.job,
        "severity": str(firing.severity),
    }
    # A local run that has failed leaves no process that could repeat its alert.
    lifetime = FINISHED_JOB_LIFETIME if alert.is_local and alert.kind is AlertKind.FAILED else LIFETIME
    ends_at = alert.at if alert.resolved else max(alert.at, now) + lifetime
    return {
        "labels": labels,
        "annotations": {name: text for name, text in annotations.items() if text},
        "startsAt": timestamp(alert.at),
        "endsAt": timestamp(ends_at),
    }
