"""The fingerprint of a run: the settings that make it one experiment, field by field.

It is a storage format. Each field is a list of items, such as variables. A field that either side lacks counts as
equal, so a later version can add or drop fields without stopping existing runs. An unset field is therefore present and
empty.
"""

from collections.abc import Mapping, Sequence
from difflib import SequenceMatcher

Fingerprint = Mapping[str, tuple[str, ...]]

MAX_DIFFERENCES = 6
MAX_COMPARED_ITEMS = 1024
MAX_SIDE_CHARACTERS = 120


def describe_differences(
    stored: Fingerprint, current: Fingerprint, former: Fingerprint | None = None
) -> tuple[str, ...]:
    """Describe the first few differences, such as "training.weightDecay: `0.1` is now `0.2`". `stored` is untrusted.

    `former` has the current settings as an earlier version wrote them. A field that matches either form is equal.
    """
    differences = []
    for field, new in current.items():
        old = stored.get(field, new)[:MAX_COMPARED_ITEMS]
        if former and old == former.get(field):
            continue
        for operation, old_start, old_end, new_start, new_end in SequenceMatcher(None, old, new, False).get_opcodes():
            removed = _quote(old[old_start:old_end])
            added = _quote(new[new_start:new_end])
            if operation == "replace":
                differences.append(f"{field}: {removed} is now {added}")
            elif operation == "delete":
                differences.append(f"{field}: {removed} was removed")
            elif operation == "insert":
                differences.append(f"{field}: {added} was added")
    omitted = len(differences) - MAX_DIFFERENCES
    if omitted > 0:
        differences[MAX_DIFFERENCES:] = [f"and {omitted} more"]
    return tuple(differences)


def _quote(items: Sequence[str]) -> str:
    text = " ".join(items)
    if len(text) > MAX_SIDE_CHARACTERS:
        text = f"{text[:MAX_SIDE_CHARACTERS]}..."
    return f"`{text}`"
