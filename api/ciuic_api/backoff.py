"""Exponential backoff for retries."""

import hashlib

MAX_JITTER = 0.5
MAX_DOUBLINGS = 32
"""Limits the exponent so that a long series of failures cannot overflow a float."""


def backoff_seconds(failures: int, initial_seconds: float, max_seconds: float) -> float:
    """Return the delay after `failures` consecutive failures. It doubles with each failure after the first."""
    doublings = min(max(failures - 1, 0), MAX_DOUBLINGS)
    return min(max_seconds, initial_seconds * 2.0**doublings)


def add_jitter(seconds: float, key: str) -> float:
    """Shorten a delay by up to half, so that jobs do not retry together. The same key always gives the same result."""
    fraction = int(hashlib.sha256(key.encode()).hexdigest()[:8], 16) / 2**32
    return seconds * (1 - MAX_JITTER * fraction)
