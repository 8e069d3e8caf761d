"""Finds terms of the implementation in text that users read first."""

import re

TERMS = re.compile(r"(?<![\w/.-])(slots?|quiesc\w+|incarnations?)(?![\w=-])|槽位", re.IGNORECASE)
CHECKPOINT_ID = re.compile(r"(?<![/\w])\d+\.a\d+\b")


def find_internal_term(message: str) -> str | None:
    """Return an internal term in a message, or None.

    Details after its first sentence may name checkpoints by their IDs.
    """
    match = TERMS.search(message) or CHECKPOINT_ID.search(message.partition(". ")[0])
    return match[0] if match else None
