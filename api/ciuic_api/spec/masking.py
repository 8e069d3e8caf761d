"""Hides the parts of a spec that may be secrets, before it is stored or shown."""

import hashlib
import itertools
import json
import re
from collections.abc import Sequence
from typing import Any

from .job import JobSpec

MAX_ARCHIVED_CHARACTERS = 12_000
_SECRET_NAME = re.compile(r"token(?!iz|s)|secret|pass|pwd|key|credential|auth|(^|[-_.])pin$", re.IGNORECASE)
_SETTING_NAME = re.compile(
    r"""
    [-_.](length|len|size|dim|path|file|dir)$
    | (?<![a-z])([be]os|eo[dt]|pad|padding|unk|sep|cls|mask)[-_]token([-_](ids?|index))?$
    | (?<![a-z])(start|end|stop|image|video|audio|vision)[-_]token[-_](ids?|index)$
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""These name a size, a place or a part of a vocabulary, as `--hf-token-path` and `--pad_token_id` do.

The kinds of tokens are listed, because other IDs, such as `--api-token-id`, belong to credentials.
"""
_OPTION = re.compile(r"-[A-Za-z]|--[A-Za-z][\w.-]{0,48}")
_NAMED_VALUE = re.compile(
    r"(?<!\S)(?P<name>--[\w.-]{1,64}|\+{0,2}[\w.]{1,64}(?==))(?P<separator>=| +(?!--))(\"[^\"]*\"|'[^']*'|\S+)"
)
"""Matches `--name=value` and `NAME=value`, and also `--name value` in the script of a shell."""


def mask_secret_options(command: Sequence[str], *, all_variables: bool = False) -> tuple[str, ...]:
    """Replace the values of options and variables whose names suggest a secret, such as `--api-key`, with `***`.

    With `all_variables`, this applies to every variable with an uppercase name that a shell command sets.
    """

    def mask(match: re.Match[str]) -> str:
        name = match["name"]
        is_masked = suggests_secret(name) or (all_variables and name.isupper())
        return f"{name}{match['separator']}***" if is_masked else match[0]

    masked = []
    for previous, word in itertools.pairwise(("", *command)):
        is_secret = _OPTION.fullmatch(previous) and suggests_secret(previous) and not word.startswith("--")
        masked.append("***" if is_secret else _NAMED_VALUE.sub(mask, word))
    return tuple(masked)


def suggests_secret(name: str) -> bool:
    """Return whether the value of an option or a variable with this name may be a secret."""
    return bool(_SECRET_NAME.search(name)) and not _SETTING_NAME.search(name)


def build_archived_spec(spec: JobSpec) -> dict[str, Any]:
    """Return the spec for the run's archive, with hashes in place of variable values and without secret arguments.

    It travels in an environment variable, so its largest fields are also replaced with hashes until it fits.
    """
    fields: dict[str, Any] = _hide_values("", spec.model_dump(mode="json", by_alias=True, exclude_defaults=True))
    texts = {name: json.dumps(value, sort_keys=True) for name, value in fields.items()}
    size = sum(map(len, texts.values()))
    for name in sorted(texts, key=lambda name: len(texts[name]), reverse=True):
        if size > MAX_ARCHIVED_CHARACTERS:
            fields[name] = hash_text(texts[name])
            size -= len(texts[name])
    return fields


def _hide_values(field: str, value: Any) -> Any:
    if isinstance(value, dict):
        if field in ("env", "httpHeaders") and "value" in value:
            return value | {"value": hash_text(str(value["value"]))}
        if field == "annotations":
            return {name: hash_text(str(text)) for name, text in value.items()}
        items = {name: _hide_values(name, item) for name, item in value.items()}
        return {name: item for name, item in items.items() if item is not None and not (item == {} and value[name])}
    if isinstance(value, list) and field in ("command", "args", "resumeArgs"):
        return list(mask_secret_options([str(word) for word in value], all_variables=True))
    if isinstance(value, list):
        return [_hide_values(field, item) for item in value]
    return value


def hash_text(text: str) -> str:
    return f"#{hashlib.sha256(text.encode(errors='replace')).hexdigest()[:8]}"
