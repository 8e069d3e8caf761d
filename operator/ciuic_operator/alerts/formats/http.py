"""One HTTP exchange with a receiver: the request, the answer, and what the answer means. Pure; used by all formats."""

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


class Outcome(Enum):
    SENT = "sent"
    RETRY = "later"
    REJECTED = "refused"


@dataclass(frozen=True)
class DeliveryResult:
    outcome: Outcome
    error: str = ""
    """With all of the answer, which may repeat secrets: they are found only where nothing is cut."""


SENT = DeliveryResult(Outcome.SENT)


def encode_json(body: Any) -> bytes:
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()


def check_http_status(response: Response) -> DeliveryResult:
    """By the HTTP status alone."""
    if 200 <= response.status < 300:
        return SENT
    error = f"HTTP {response.status}: {' '.join(response.body.split())}".rstrip(": ")
    return DeliveryResult(
        Outcome.RETRY if response.status in (408, 429) or response.status >= 500 else Outcome.REJECTED, error
    )


def check_error_code(
    response: Response, code_names: tuple[str, ...], retryable_codes: frozenset[int]
) -> DeliveryResult:
    """Chat robots answer 200 whatever happened: a number in the body says what, and 0 is well."""
    by_status = check_http_status(response)
    try:
        body = json.loads(response.body)
    except (ValueError, RecursionError):
        body = None
    code = next((body[name] for name in code_names if name in body), None) if isinstance(body, dict) else None
    if not isinstance(code, int):
        # A proxy's or login page's 200 is no proof of anything.
        missing_code = DeliveryResult(
            Outcome.RETRY, f"no {code_names[0]} in the answer: {' '.join(response.body.split())}"
        )
        return by_status if by_status.outcome is not Outcome.SENT else missing_code
    if code == 0:
        return by_status
    error = f"{code_names[0]} {code}: {' '.join(response.body.split())}"
    # Gateways before a robot answer with numbers of their own.
    retryable = code in retryable_codes or by_status.outcome is Outcome.RETRY
    return DeliveryResult(Outcome.RETRY if retryable else Outcome.REJECTED, error)
