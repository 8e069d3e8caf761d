"""Formats alerts as Markdown of at most 4,096 bytes for a WeCom group bot (企业微信群机器人)."""

from datetime import datetime

from ciuic_api.reasons import Severity
from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets
from ciuic_operator.outputs.alerts.render import RenderedAlert

from .http import DeliveryResult, Request, Response, check_error_code, encode_json
from .truncation import Content, escape_markdown, fit_message, format_code, format_rows

LIMIT_BYTES = 4096
COLORS = {Severity.CRITICAL: "warning", Severity.WARNING: "warning", Severity.INFO: "info"}
"""WeCom supports three font colors: info (green), comment (gray) and warning (orange)."""
RETRYABLE_CODES = frozenset({-1, 45009, 45033})
"""These WeCom error codes mean that the system is busy or a rate or concurrency limit was exceeded."""


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    content = fit_message(message, lambda content: len(render_markdown(content).encode()), LIMIT_BYTES)
    body = {"msgtype": "markdown", "markdown": {"content": render_markdown(content)}}
    return Request(url=secrets.url, body=encode_json(body))


def render_markdown(content: Content) -> str:
    parts = [_render_block(alert) for alert in content.alerts]
    parts += [f'<font color="comment">{escape_markdown(note)}</font>' for note in content.notes]
    return "\n\n".join(parts)


def _render_block(alert: RenderedAlert) -> str:
    lines = [f'<font color="{COLORS[alert.severity]}">{escape_markdown(alert.headline)}</font>']
    lines += [f"> {label}: {text}" for label, text in format_rows(alert, escape_markdown, format_code)]
    return "\n".join(lines)


def check_response(response: Response) -> DeliveryResult:
    return check_error_code(response, ("errcode",), RETRYABLE_CODES)
