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
    return DeliveryResult(
        DeliveryStatus.RETRY if response.status in (408, 429) or response.status >= 500 else DeliveryStatus.REJECTED,
        error,
    )


def check_error_code(
    response: Response, code_names: tuple[str, ...], retryable_codes: frozenset[int]
) -> DeliveryResult:
    """Classify an alert delivery by the error code in the JSON body, because chat bots return HTTP 200 on errors too."""
    by_status = check_http_status(response)
    try:
        body = json.loads(response.body)
    except (ValueError, RecursionError):
        body = None
    code = next((body[name] for name in code_names if name in body), None) if isinstance(body, dict) else None
    if not isinstance(code, int):
        # A 200 from a proxy or login page does not prove delivery.
        missing_code = DeliveryResult(
            DeliveryStatus.RETRY, f"no {code_names[0]} in the response: {' '.join(response.body.split())}"
        )
        return by_status if by_status.outcome is not DeliveryStatus.SENT else missing_code
    if code == 0:
        return by_status
    error = f"{code_names[0]} {code}: {' '.join(response.body.split())}"
    # A gateway in front of the bot may return its own error codes.
    retryable = code in retryable_codes or by_status.outcome is DeliveryStatus.RETRY
    return DeliveryResult(DeliveryStatus.RETRY if retryable else DeliveryStatus.REJECTED, error)
