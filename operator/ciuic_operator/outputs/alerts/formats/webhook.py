"""Formats alerts as JSON for a generic webhook, with an optional HMAC signature over the timestamp and body."""

import hashlib
import hmac
from datetime import datetime
from typing import Any

from ciuic_operator.model.status import timestamp
from ciuic_operator.outputs.alerts.model import Alert, Message
from ciuic_operator.outputs.alerts.redaction import Secrets
from ciuic_operator.outputs.alerts.render import render_alert

from .http import Request, encode_json

VERSION = 1


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    body = encode_json(
        {
            "version": VERSION,
            "receiver": message.receiver,
            "dropped": message.dropped,
            "alerts": [_serialize_alert(alert, message.language) for alert in message.alerts],
        }
    )
    headers = {}
    if secrets.key:
        stamp = str(int(now.timestamp()))
        digest = hmac.digest(secrets.key.encode(), f"{stamp}.".encode() + body, hashlib.sha256).hex()
        headers = {"X-DeepSeekJob-Timestamp": stamp, "X-DeepSeekJob-Signature": f"sha256={digest}"}
    return Request(url=secrets.url, body=body, headers=headers)


def _serialize_alert(alert: Alert, language: str) -> dict[str, Any]:
    """Convert an alert to the webhook's JSON format, omitting fields that have no value."""
    text = render_alert(alert, language)
    fields = {
        "kind": alert.kind,
        "resolved": alert.resolved,
        "severity": alert.severity,
        "namespace": alert.namespace,
        "job": alert.job,
        "jobUid": alert.job_uid,
        "at": timestamp(alert.at),
        "reason": alert.reason,
        "cause": alert.cause,
        "remedy": text.remedy and text.remedy[1],
        "attempt": alert.attempt,
        "restarts": alert.restarts,
        "slot": alert.slot,
        "rank": alert.rank,
        "node": alert.node,
        "step": alert.step,
        "approximateStep": alert.is_step_approximate or None,
        "resume": alert.resume and alert.resume.outcome,
        "checkpointStep": alert.checkpoint_step,
        "lostSteps": alert.lost_steps,
        "seconds": alert.seconds,
        "title": text.headline,
        "lines": [f"{label}: {line}" for label, line in text.lines],
        "next": text.command and text.command[1],
    }
    return {name: value for name, value in fields.items() if value is not None}
