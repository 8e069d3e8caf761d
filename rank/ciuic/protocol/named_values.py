"""The limits of the metrics that a script names itself, such as `accuracy`.

Every part of the system applies the same ones.
"""

from __future__ import annotations

MAX_VALUES = 32
MAX_NAME_CHARACTERS = 48
STANDARD_NAMES = ("loss", "eval_loss", "learning_rate", "gradient_norm", "tokens_per_second")
"""These metrics have fields and charts of their own, and do not count toward the limit."""


def is_valid_name(name: str) -> bool:
    """Return whether a name is short enough and safe to print in a terminal."""
    return 0 < len(name) <= MAX_NAME_CHARACTERS and name.isprintable()
