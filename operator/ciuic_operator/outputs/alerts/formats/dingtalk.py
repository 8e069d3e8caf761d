"""Formats alerts as Markdown for a DingTalk group bot (钉钉群机器人), optionally signed in the query string."""

import base64
import hashlib
import hmac
from datetime import datetime
from urllib.parse import urlencode

from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets
from ciuic_operator.outputs.alerts.render import RenderedAlert

from .http import DeliveryResult, Request, Response, check_error_code, encode_json
from .truncation import Content, escape_markdown, fit_message, format_code, format_rows

LIMIT_BYTES = 18_000
"""This limit leaves a margin below DingTalk's limit of 20,000 bytes per request body."""
RETRYABLE_CODES = frozenset({-1, 130101, 410100, 660026})
"""These DingTalk error codes mean that the system is busy or the limit of 20 messages per minute was exceeded."""


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    content = fit_message(message, lambda content: len(_encode_body(content)), LIMIT_BYTES)
    return Request(url=sign_url(secrets, now), body=_encode_body(content))


def _encode_body(content: Content) -> bytes:
    # DingTalk only notifies users listed in `at`, not those mentioned in the text.
    body = {
        "msgtype": "markdown",
        "markdown": {"title": escape_markdown(content.title), "text": render_markdown(content)},
        "at": {"isAtAll": False},
    }
    return encode_json(body)


def sign_url(secrets: Secrets, now: datetime) -> str:
    if not secrets.key:
        return secrets.url
    stamp = str(int(now.timestamp() * 1000))
    digest = hmac.digest(secrets.key.encode(), f"{stamp}\n{secrets.key}".encode(), hashlib.sha256)
    query = urlencode({"timestamp": stamp, "sign": base64.b64encode(digest).decode()})
    separator = "&" if "?" in secrets.url else "?"
    return f"{secrets.url}{separator}{query}"


def render_markdown(content: Content) -> str:
    parts = [_render_block(alert) for alert in content.alerts]
    parts += [escape_markdown(note) for note in content.notes]
    return "\n\n".join(parts)


def _render_block(alert: RenderedAlert) -> str:
    lines = [f"- **{label}**: {text}" for label, text in format_rows(alert, escape_markdown, format_code)]
    return "\n\n".join([f"#### {escape_markdown(alert.headline)}", "\n".join(lines)]).rstrip()


def check_response(response: Response) -> DeliveryResult:
    return check_error_code(response, ("errcode",), RETRYABLE_CODES)
