"""Masking of secrets in text that leaves the pod.

A secret is either registered for the whole process, or recognized by `ciuic_api.secret_formats`. All functions are
thread-safe. Always redact text before truncating it, because a part of a secret is not recognized.
"""

import dataclasses
import json
import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, quote_plus, unquote

import msgspec

from ciuic_api import secret_formats
from ciuic_api.secret_formats import URL_PASSWORD, Span, find_escape_start, is_inside_word, is_secret_variable
from ciuic_api.wire.agent_config import REDACT_ENV_PREFIX, STORE_KEYS
from ciuic_api.wire.messages import Report

MIN_SECRET_CHARACTERS = 6
"""Shorter values are not masked. Secrets also hold settings such as `1` or `false`, which occur in ordinary text."""
MIN_ACCESS_KEY_ID_CHARACTERS = 16
"""Shorter S3 access key IDs are not masked. They are user names such as `deepseek`, which occur in ordinary text."""
MIN_FILE_CHARACTERS = 16
"""Shorter files of a mounted Secret are not masked. They hold settings, such as a user name or a region."""
MAX_WORD_CHARACTERS = 11
MIN_UNIQUE_CHARACTERS = 16
"""A value of this length is in no other word by chance. It may follow one, as in the URL path `/botTOKEN`."""
REPORT_TEXT_FIELDS = frozenset(
    {
        "obstacle",
        "settings",
        "omitted_example",
        "omitted_results",
        "unprotected_save",
        "other_training",
        "overridden_edit",
        "source_line",
        "out_of_memory",
        "process",
        "message",
        "remedy",
        "error",
        "value",
        "cause",
        "state_cause",
        "detail",
        "output",
        "line",
        "lines",
        "problem",
        "refused",
        "changed_settings",
    }
)
"""These report fields hold free text. The operator acts on all other strings, so they must arrive unchanged."""

MIN_PREFIX_CHARACTERS = 3
"""A shorter beginning of a secret may remain at the end of an unfinished line."""

MAX_STORE_KEYS = 32
"""Temporary keys change every half hour for months. Only the newest are masked, because older ones have expired."""

_INSIDE_DECIMAL = re.compile(r"(?<=\d\.)\d|(?<=\d)\.\d")

_secrets: set[str] = set()
_guesses: set[str] = set()
"""The short secrets that only the name of a variable suggests. They are not masked inside a longer word or number."""
_store_keys: dict[tuple[str, str, str | None], set[str]] = {}
"""The forms of each set of store credentials, oldest first."""
_store_keys_lock = threading.RLock()


def register_secret(value: str) -> None:
    """Mask `value` from now on, including its URL-encoded, JSON-escaped and `repr` forms."""
    forms = _list_forms(value)
    _secrets.update(forms)
    _guesses.difference_update(forms)


def register_store_keys(access_key_id: str, secret_key: str, token: str | None) -> None:
    """Mask the credentials of a request to the store, until MAX_STORE_KEYS others have been used after them."""
    keys = access_key_id, secret_key, token
    with _store_keys_lock:
        forms = _store_keys.pop(keys, None)
        if forms is None:
            forms = _list_forms(secret_key) | _list_forms(token or "")
            if len(access_key_id) >= MIN_ACCESS_KEY_ID_CHARACTERS:
                forms |= _list_forms(access_key_id)
        _store_keys[keys] = forms
        _guesses.difference_update(forms)
        if len(_store_keys) > MAX_STORE_KEYS:
            del _store_keys[next(iter(_store_keys))]


def _list_forms(value: str) -> set[str]:
    forms: set[str] = set()
    # Output is processed line by line, so a multi-line value such as a PEM key never appears in one piece.
    parts = [line.strip() for line in value.splitlines()]
    parts += [unquote(password) for password in URL_PASSWORD.findall(value)]
    for part in parts:
        if len(part) >= MIN_SECRET_CHARACTERS:
            raw = part.encode(errors="surrogateescape")
            forms.update((part, json.dumps(part)[1:-1], json.dumps(part, ensure_ascii=False)[1:-1]))
            forms.update((repr(part)[1:-1], repr(raw)[2:-1]))
            # repr escapes single quotes only if the surrounding text also contains a double quote.
            forms.update((repr(part + '"')[1:-2], repr(raw + b'"')[2:-2]))
            forms.update((quote(raw), quote(raw, safe=""), quote_plus(raw)))
    return forms


def register_environment(environ: Mapping[str, str]) -> None:
    """Register the store credentials, the values that are marked as coming from a Secret, and those named like one."""
    for name, value in environ.items():
        if name.endswith("AWS_ACCESS_KEY_ID") and len(value.strip()) < MIN_ACCESS_KEY_ID_CHARACTERS:
            continue
        if name in STORE_KEYS or name.startswith(REDACT_ENV_PREFIX):
            register_secret(value)
        elif is_secret_variable(name, value) and not _is_ordinary_text(name, value):
            forms = _list_forms(value)
            _guesses.update(form for form in forms - list_secrets() if len(form) < MIN_UNIQUE_CHARACTERS)
            _secrets.update(forms)


def _is_ordinary_text(name: str, value: str) -> bool:
    """Return whether a variable names a file, or holds a word such as a user name. A password may be a word."""
    is_word = value.isalpha() and len(value) <= MAX_WORD_CHARACTERS and "PASSW" not in name.upper()
    return is_word or (value.startswith("/") and os.path.exists(value))  # noqa: PTH110 - `Path` raises OSError


def register_mounted_secrets(mount_points: Iterable[str]) -> None:
    """Register the files of one line in these volumes. Longer ones are configurations, with many ordinary lines."""
    for mount_point in map(Path, mount_points):
        for path in (mount_point, *mount_point.rglob("*")):  # A mount with `subPath` is a file.
            with suppress(OSError, UnicodeDecodeError):
                lines = path.read_text("utf-8-sig").strip().splitlines() if path.is_file() else []
                if len(lines) == 1 and len(lines[0]) >= MIN_FILE_CHARACTERS:
                    register_secret(lines[0])


def redact(text: str) -> str:
    """Replace registered and recognized secrets with `***`."""
    return secret_formats.mask(text, _find_secrets(text))


def redact_bytes(data: bytes) -> bytes:
    """Redact UTF-8 output. Bytes that are not valid UTF-8 are preserved."""
    return redact(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")


def redact_unfinished(text: str) -> str:
    """Redact text whose rest has not been written yet. An end that may be the beginning of a secret is removed."""
    text = redact(text)
    end = secret_formats.find_unfinished_secret(text)
    for secret in list_secrets():
        start = text.find(secret[:MIN_PREFIX_CHARACTERS], max(len(text) - len(secret), 0))
        while start >= 0 and (not secret.startswith(text[start:]) or _is_coincidence(secret, text, start)):
            start = text.find(secret[:MIN_PREFIX_CHARACTERS], start + 1)
        if start >= 0:
            end = min(end, start)
    return text[:end]


def split_outside_secrets(data: bytes, offset: int) -> tuple[bytes, bytes]:
    """Split UTF-8 output at byte `offset`, or after the character or secret that contains this offset."""
    text = data.decode(errors="surrogateescape")
    cut = len(data[:offset].decode(errors="surrogateescape"))
    for start, end in sorted(span.context for span in _find_secrets(text)):
        if start < cut < end:
            cut = end
    head = text[:cut].encode(errors="surrogateescape")
    return head, data[len(head) :]


def redact_document(value: Any) -> Any:
    """Return a copy of a JSON-like value with all strings redacted, except for dictionary keys."""
    if isinstance(value, str):
        return redact(value)
    if isinstance(value, dict):
        return {key: redact_document(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_document(item) for item in value]
    return value


def redact_report(report: Report) -> Report:
    """Return a copy of `report` with its free-text fields redacted."""
    redacted: Report = _redact_field("", report)
    return redacted


def _redact_field(name: str, value: Any) -> Any:
    if not value or type(value) in (bool, int, float):  # Most fields of a healthy report are of this kind.
        return value
    if isinstance(value, msgspec.Struct):
        fields = {field: _redact_field(field, getattr(value, field)) for field in value.__struct_fields__}
        return msgspec.structs.replace(value, **fields)
    if dataclasses.is_dataclass(type(value)):
        return dataclasses.replace(value, **{field: _redact_field(field, item) for field, item in vars(value).items()})
    # Compare exact types, so that enum members and named tuples stay as they are.
    if type(value) is tuple:
        return tuple(_redact_field(name, item) for item in value)
    if type(value) is str and name in REPORT_TEXT_FIELDS:
        return redact(value)
    return value


def list_secrets() -> set[str]:
    """Return the registered values that are masked, in all of their forms."""
    with _store_keys_lock:
        return _secrets.union(*_store_keys.values())


def _is_coincidence(secret: str, text: str, *edges: int) -> bool:
    """Return whether a secret is only guessed, and a word or number of the text continues across one of its edges."""
    if secret not in _guesses:
        return False
    return any(is_inside_word(text, edge) or (secret.isdigit() and _INSIDE_DECIMAL.match(text, edge)) for edge in edges)


def _find_secrets(text: str) -> Iterator[Span]:
    """Yield the ranges to mask. They are unordered and may overlap."""
    for secret in list_secrets():
        if secret in text:  # This is faster than `find`, and most lines have no secret.
            start = text.find(secret)
            while start >= 0:
                end = start + len(secret)
                if not _is_coincidence(secret, text, start, end):
                    yield Span(start, end, (find_escape_start(text, start), end))
                start = text.find(secret, start + 1)
    yield from secret_formats.find_secrets(text)
