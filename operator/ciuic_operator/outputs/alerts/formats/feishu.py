"""Formats alerts as a plain-text post for a Feishu or Lark group bot (飞书), optionally signed in the body.

A post has no markup, but clients still activate mention tags and bare URLs in it.
"""

import base64
import hashlib
import hmac
from datetime import datetime
from typing import Any

from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets

from .http import DeliveryResult, Request, Response, check_error_code, encode_json
from .truncation import Content, collapse_to_line, defang, fit_message, format_rows

LIMIT_BYTES = 18_000
"""The post limit leaves a margin below Feishu's limit of 20 KB per request body."""
RETRYABLE_CODES = frozenset({2200, 9499, 11232})
"""These Feishu error codes mean an internal error or an exceeded rate limit (100 per minute, 5 per second)."""
LANGUAGES = {"en": "en_us", "zh": "zh_cn"}


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    content = fit_message(message, lambda content: len(encode_json(render_post(content))), LIMIT_BYTES)
    body: dict[str, Any] = {
        "msg_type": "post",
        "content": {"post": {LANGUAGES[message.language]: render_post(content)}},
    }
    if secrets.key:
        stamp = str(int(now.timestamp()))
        # Feishu uses the timestamp and secret as the HMAC key, with an empty message.
        digest = hmac.digest(f"{stamp}\n{secrets.key}".encode(), b"", hashlib.sha256)
        body = {"timestamp": stamp, "sign": base64.b64encode(digest).decode(), **body}
    return Request(url=secrets.url, body=encode_json(body))


def render_post(content: Content) -> dict[str, Any]:
    lines: list[str] = []
    for alert in content.alerts:
        if len(content.alerts) > 1:  # The headline of a single alert is the title.
            lines.append(defang(alert.headline))
        lines += [f"{label}: {text}" for label, text in format_rows(alert, defang, str)]
    lines += content.notes
    return {
        "title": escape_tags(defang(content.title)),
        "content": [[{"tag": "text", "text": escape_tags(line)}] for line in lines],
    }


def escape_tags(text: str) -> str:
    return collapse_to_line(text).replace("<", "＜")


def check_response(response: Response) -> DeliveryResult:
    return check_error_code(response, ("code", "StatusCode"), RETRYABLE_CODES)
