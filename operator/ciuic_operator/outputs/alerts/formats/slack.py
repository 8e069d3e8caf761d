"""Formats alerts for a Slack incoming webhook as mrkdwn blocks with a notification text."""

import json
from contextlib import suppress
from datetime import datetime
from typing import Any

from ciuic_api.reasons import Severity
from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets
from ciuic_operator.outputs.alerts.render import RenderedAlert

from .http import SENT, DeliveryResult, DeliveryStatus, Request, Response, check_http_status, encode_json
from .truncation import Content, collapse_to_line, defang, fit_message, format_rows

SECTION_CHARACTERS = 3000
MAX_SECTIONS = 45
"""Slack allows at most 50 blocks per message."""
ICONS = {
    Severity.CRITICAL: ":red_circle:",
    Severity.WARNING: ":large_orange_circle:",
    Severity.INFO: ":large_green_circle:",
}


def build_request(message: Message, secrets: Secrets, now: datetime) -> Request:
    content = fit_message(message, _measure_content, SECTION_CHARACTERS)
    text = escape_text(content.title)
    return Request(url=secrets.url, body=encode_json({"text": text, "blocks": render_blocks(content)}))


def _measure_content(content: Content) -> int:
    """Return the length of the longest Slack section, or a value above the limit if there are too many sections."""
    sections = render_blocks(content)
    longest = max((len(block["text"]["text"]) for block in sections), default=0)
    return longest if len(sections) <= MAX_SECTIONS else SECTION_CHARACTERS + 1


def render_blocks(content: Content) -> list[dict[str, Any]]:
    sections = [_render_section(alert) for alert in content.alerts]
    sections += [f"_{escape_text(note)}_" for note in content.notes]
    return [{"type": "section", "text": {"type": "mrkdwn", "text": text, "verbatim": True}} for text in sections]


def _render_section(alert: RenderedAlert) -> str:
    lines = [f"{ICONS[alert.severity]} *{escape_text(alert.headline)}*"]
    lines += [f"*{label}*: {text}" for label, text in format_rows(alert, escape_text, _format_code)]
    return "\n".join(lines)


def _format_code(command: str) -> str:
    return f"`{_escape_markup(command)}`"


def escape_text(text: str) -> str:
    """Return text that Slack displays without mentions or links."""
    return _escape_markup(defang(text))


def _escape_markup(text: str) -> str:
    """Escape Slack's control characters and backticks, so that text cannot form mentions, links or code spans."""
    return collapse_to_line(text).replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;").replace("`", "ˋ")


def check_response(response: Response) -> DeliveryResult:
    """Classify an alert delivery. A 200 from a proxy or login page does not prove it, so the body must confirm it."""
    by_status = check_http_status(response)
    if by_status != SENT or _is_confirmation(response.body):
        return by_status
    return DeliveryResult(DeliveryStatus.RETRY, f"the response is not ok: {' '.join(response.body.split())}")


def _is_confirmation(text: str) -> bool:
    # Zulip and Rocket.Chat accept Slack's format, but confirm in JSON. A retry would repeat the alert there.
    with suppress(ValueError, RecursionError):
        match json.loads(text):
            case {"ok": True} | {"success": True}:
                return True
    return text.strip() == "ok"
