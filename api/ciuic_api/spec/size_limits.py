"""Limits the size of a spec before it is parsed."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

MAX_SPEC_BYTES = 96 * 1024
"""Most of a spec is passed to the agent in one environment variable, which Linux limits to 128 KiB."""
MAX_SPEC_VALUES = 8192
"""The maximum number of values in a spec, which allows for 4,096 rank weights. A decoded value can take 25 times as
much memory as its JSON text."""
MAX_SPEC_DEPTH = 32

SIZE_REMEDY = "move large content to a ConfigMap or into the image"


def find_size_error(raw_spec: Any) -> str | None:
    """Return an error message if an unparsed spec is too large or too deeply nested, otherwise None.

    The check stops at the first exceeded limit and does not recurse, so it is safe to call on any input.
    """
    if not isinstance(raw_spec, dict):
        return None
    pending = [(f"spec.{key}", value, 1) for key, value in raw_spec.items()]
    values_by_field: Counter[str] = Counter()
    bytes_by_field: Counter[str] = Counter()
    while pending:
        field, value, depth = pending.pop()
        if depth > MAX_SPEC_DEPTH:
            return f"{field} is nested more than {MAX_SPEC_DEPTH} levels deep; remove the nested content"
        if not isinstance(value, dict | list):
            bytes_by_field[field] += count_text_bytes(value)
            continue
        values_by_field[field] += len(value)
        if values_by_field.total() > MAX_SPEC_VALUES:
            largest, _ = values_by_field.most_common(1)[0]
            return f"{largest} is too large: a spec can have at most {MAX_SPEC_VALUES} values; {SIZE_REMEDY}"
        children: Iterable[Any] = value
        if isinstance(value, dict):
            bytes_by_field[field] += sum(map(count_text_bytes, value))
            children = value.values()
        pending.extend((field, child, depth + 1) for child in children)
    if bytes_by_field.total() > MAX_SPEC_BYTES:
        largest, size = bytes_by_field.most_common(1)[0]
        return (
            f"{largest} has {size // 1024} KiB, and the whole spec can have at most {MAX_SPEC_BYTES // 1024} KiB;"
            f" {SIZE_REMEDY}"
        )
    return None


def count_text_bytes(scalar: object) -> int:
    return len(str(scalar).encode(errors="replace"))
