"""Stores dataclasses in JSON files that any process in the pod can overwrite.

A dataclass is its own schema: `read_json` follows its annotations, so a new field needs no parser. A field may be a
bool, a number, a string, an enum, a `tuple[X, ...]`, a `dict[str, X]` or another dataclass. It may be `X | None` if
None is its default.

Invariants
----------
- A reader never blocks, never raises an error and never sees a part of a write.
- Every number that it returns fits in a report, and every text can be encoded. Texts are neither shortened nor
  redacted.
- An invalid field gets its default. Without a default, the object that has the field is invalid in turn.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar, get_args, get_origin

from .atomic_files import replace_atomically

Value = TypeVar("Value")

MAX_FILE_BYTES = 32 << 20
MAX_NUMBER = 2**62
MAX_CACHED_FILES = 2048
_INVALID = (AttributeError, TypeError, ValueError, OverflowError, RecursionError)


def write_json(path: Path, value: object) -> None:
    """Replace a file atomically. Raises OSError if it cannot be written."""
    with replace_atomically(path, has_other_writers=True) as partial:
        partial.write_text(json.dumps(value, default=vars))
        # Readers recognize a change by this time, and the file system's own clock advances only every few milliseconds.
        now_ns = time.time_ns()
        os.utime(partial, ns=(now_ns, now_ns))


def read_json(path: Path, kind: type[Value]) -> Value | None:
    """Return the content of a file, or None if it is missing or invalid.

    Polling an unchanged file costs one system call.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    value: Value | None = _load(path, kind, (status.st_ino, status.st_size, status.st_mtime_ns))  # type: ignore[arg-type]
    return value


def read_file(path: Path) -> bytes:
    try:
        if not path.is_file():  # Opening a named pipe would block.
            return b""
        with path.open("rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, MAX_FILE_BYTES))
    except OSError:
        return b""


def list_names(directory: Path) -> list[str]:
    """Return the names in a directory, or none if it cannot be read. `Path.glob` is too slow for polling."""
    try:
        return os.listdir(directory)  # noqa: PTH208
    except OSError:
        return []


def clean_text(value: object) -> str:
    """Replace lone surrogates, which cannot be encoded in a report."""
    return str(value).encode(errors="replace").decode()


@functools.lru_cache(MAX_CACHED_FILES)
def _load(path: Path, kind: Any, _version: object) -> Any:
    with suppress(*_INVALID):
        return _decode(json.loads(read_file(path)), kind)
    return None


def _decode(value: Any, kind: Any) -> Any:
    if get_origin(kind) is tuple:
        return tuple(_decode(item, get_args(kind)[0]) for item in value)
    if get_origin(kind) is dict:
        return {clean_text(key): _decode(item, get_args(kind)[1]) for key, item in value.items()}
    if kind is str:
        return clean_text(value)
    if kind in (int, float) and not abs(value) < MAX_NUMBER:
        raise ValueError("the number is out of range")
    if "__dataclass_fields__" not in vars(kind):  # Reading it would complete a lazy dataclass.
        return kind(value)
    fields = {}
    for name, field_kind in _resolve_annotations(kind).items():
        if value.get(name) is not None:
            with suppress(*_INVALID):
                fields[name] = _decode(value[name], field_kind)
    return kind(**fields)


@functools.cache
def _resolve_annotations(kind: Any) -> dict[str, Any]:
    """Return the type of each field without `| None`, which `typing.get_type_hints` cannot evaluate in Python 3.9."""
    names = vars(sys.modules[kind.__module__])
    return {name: eval(str(text).removesuffix(" | None"), names) for name, text in kind.__annotations__.items()}
