"""Reads the durations in options, such as `90m`, `1d12h`, `1:30:00` and `2-12`."""

import re
from datetime import timedelta

_FORMATS = (
    r"(?:(?P<days>N)d)?(?:(?P<hours>N)h)?(?:(?P<minutes>N)m(?:in)?)?(?:(?P<seconds>N)s)?",
    r"(?P<hours>N):(?P<minutes>N):(?P<seconds>N)",
    r"(?P<days>N)-(?P<hours>N)(?::(?P<minutes>N)(?::(?P<seconds>N))?)?",
)
"""N stands for a number. Slurm's `90` and `1:30` are left out, because people would not agree on their units."""


def parse_duration(text: str) -> timedelta | None:
    """Return the duration, or None if the text has no known format. An empty text has none."""
    for pattern in _FORMATS:
        if text and (match := re.fullmatch(pattern.replace("N", r"\d{1,8}(?:\.\d+)?"), text)):
            return timedelta(**{unit: float(amount) for unit, amount in match.groupdict("0").items()})
    return None
