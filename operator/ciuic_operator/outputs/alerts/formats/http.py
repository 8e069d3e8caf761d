"""HTTP requests to alert receivers, and the classification of their responses."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Request:
    url: str = field(repr=False)
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, kw_only=True)
class Response:
    status: int
    body: str
    retry_after_seconds: float = 0.0


class DeliveryStatus(Enum):
    SENT = "sent"
    RETRY = "later"
    REJECTED = "refused"
    UNKNOWN = "unknown"
    """A chat bot has answered with an error code that may be temporary or permanent."""


@dataclass(frozen=True)
class DeliveryResult:
    outcome: DeliveryStatus
    error: str = ""
    """The error text includes the untruncated response, because truncation could hide a secret from redaction."""


SENT = DeliveryResult(DeliveryStatus.SENT)


def encode_json(body: Any) -> bytes:
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()


def check_http_status(response: Response) -> DeliveryResult:
    """Classify an alert delivery as sent, retryable or rejected by its HTTP status code."""
    if 200 <= response.status < 300:
        return SENT
    error = f"HTTP {response.status}: {' '.join(response.body.split())}".rstrip(": ")
    if response.status in (408, 429) or response.status >= 500:
        return DeliveryResult(DeliveryStatus.RETRY, error)
    return DeliveryResult(DeliveryStatus.REJECTED, error)


def check_error_code(
    response: Response, code_names: tuple[str, ...], retryable_codes: frozenset[int]
) -> DeliveryResult:
    """Classify an alert delivery by the error code in the JSON body, because chat bots return HTTP 200 on errors
    too."""
    by_status = check_http_status(response)
    code = _read_error_code(response.body, code_names)
    text = " ".join(response.body.split())
    if code is None and by_status.outcome is DeliveryStatus.SENT:
        # A 200 from a proxy or login page does not prove delivery.
        return DeliveryResult(DeliveryStatus.RETRY, f"no {code_names[0]} in the response: {text}")
    if not code:
        return by_status
    error = f"{code_names[0]} {code}: {text}"
    # A gateway in front of the bot may return its own error codes.
    if code in retryable_codes or by_status.outcome is DeliveryStatus.RETRY:
        return DeliveryResult(DeliveryStatus.RETRY, error)
    return DeliveryResult(DeliveryStatus.UNKNOWN, error)


def _read_error_code(text: str, code_names: tuple[str, ...]) -> int | None:
    try:
        body = json.loads(text)
    except (ValueError, RecursionError):
        return None
    for name in code_names:
        if isinstance(body, dict) and name in body:
            code = body[name]
            return code if isinstance(code, int) else None
    return None
