"""Derives a run's fingerprint from a spec. `ciuic_api.wire.fingerprint` defines the format and the comparison.

The fingerprint is written to the store and quoted in the status, and any text in a command may be a secret. Only option names,
short numbers and the names of script files are therefore kept as text. Everything else, including the value of every
variable, becomes a short hash such as `#1a2b3c4d`.

The size of the job and the length of training are left out, because changing them continues the same experiment.
"""

import enum
import hashlib
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from pydantic import BaseModel

from ciuic_api.launchers import SHELLS
from ciuic_api.wire.fingerprint import Fingerprint

from .job import JobSpec
from .pod.validation import find_trainer_container

MAX_FIELD_CHARACTERS = 6000
"""The rest of a longer field becomes one hash, because the agent's configuration must fit in an environment variable."""
SHOWN_DIGEST_CHARACTERS = len("sha256:") + 16
MAX_ARCHIVED_CHARACTERS = 12_000
OMITTED_TRAINING_FIELDS = frozenset(
    {
        "activationCheckpointing",
        "steps",
        "epochs",
        "rankWeights",
        "eval",
        "checkpointEveryEpochs",
        "export",
        "profile",
        "trackers",
    }
)
"""These fields set the length of training, depend on the number of nodes, or do not affect the weights."""

_LENGTH_OR_SIZE = re.compile(
    r"(.*\.)?((max|num|n|total)_)?(train(ing)?_)?(steps|iters|iterations|epochs)"
    r"|train_samples|(.*\.)?(nnodes|num_nodes|num_machines|num_processes|num_gpus|nproc_per_node|n_gpus_per_node)"
)
_SECRET_NAME = re.compile(r"token(?!iz|s)|secret|pass|pwd|key|credential|auth|(^|[-_.])pin$", re.IGNORECASE)
_OPTION = re.compile(r"-[A-Za-z]|--[A-Za-z][\w.-]{0,48}")
_ASSIGNMENT = re.compile(r"(?P<name>(--|\+{0,2})[A-Za-z_][\w.-]{0,48})=(?P<value>.*[^=]|)", re.DOTALL)
_NAMED_VALUE = re.compile(
    r"(?<!\S)(?P<name>--[\w.-]{1,64}|\+{0,2}[\w.]{1,64}(?==))(?P<separator>=| +(?!--))(\"[^\"]*\"|'[^']*'|\S+)"
)
"""Matches `--name=value` and `NAME=value`, and also `--name value` in the script of a shell."""
_PUBLIC_VALUE = re.compile(
    r"-?\d{1,5}(\.\d{0,12})?([eE][-+]?\d{1,3})?|(?i:true|false|none|null)|python[\d.]{0,5}|torchrun|(ba)?sh"
    r"|[\w./-]{1,60}\.(py|sh|ya?ml|json|toml)"
)


def build_fingerprint(spec: JobSpec, image: str | None) -> Fingerprint:
    """Return the fingerprint of a valid spec. `image` is None unless the user has chosen it."""
    variables = find_trainer_container(spec.effective_template).get("env") or ()
    literals = {entry["name"]: entry.get("value") or "" for entry in variables if not entry.get("valueFrom")}
    fields: dict[str, Iterable[str]] = {
        "command": _list_command_items(spec.full_command),
        "env": [f"{name}={_hash(value)}" for name, value in sorted(literals.items()) if not _is_length_or_size(name)],
        "code": [spec.code.digest[:SHOWN_DIGEST_CHARACTERS]] if spec.code else [],
        "datasets": [_hash(entry) for entry in sorted(spec.datasets or ())],
        "image": [image] if image else [],
    }
    fields |= _list_settings("training", spec.training)
    return {name: _limit_size(items) for name, items in fields.items()}


def mask_secret_options(command: Sequence[str], *, all_variables: bool = False) -> tuple[str, ...]:
    """Replace the values of options and variables whose names suggest a secret, such as `--api-key`, with `***`.

    With `all_variables`, this applies to every variable with an uppercase name that a shell command sets.
    """

    def mask(match: re.Match[str]) -> str:
        name = match["name"]
        is_masked = _SECRET_NAME.search(name) or (all_variables and name.isupper())
        return f"{name}{match['separator']}***" if is_masked else match[0]

    masked = []
    for previous, word in itertools.pairwise(("", *command)):
        is_secret = _OPTION.fullmatch(previous) and _SECRET_NAME.search(previous) and not word.startswith("--")
        masked.append("***" if is_secret else _NAMED_VALUE.sub(mask, word))
    return tuple(masked)


def build_archived_spec(spec: JobSpec) -> dict[str, Any]:
    """Return the spec for the run's archive, with hashes in place of variable values and without secret arguments.

    It travels in an environment variable, so its largest fields are also replaced with hashes until it fits.
    """
    fields: dict[str, Any] = _hide_values("", spec.model_dump(mode="json", by_alias=True, exclude_defaults=True))
    texts = {name: json.dumps(value, sort_keys=True) for name, value in fields.items()}
    size = sum(map(len, texts.values()))
    for name in sorted(texts, key=lambda name: len(texts[name]), reverse=True):
        if size > MAX_ARCHIVED_CHARACTERS:
            fields[name] = _hash(texts[name])
            size -= len(texts[name])
    return fields


def _hide_values(field: str, value: Any) -> Any:
    if isinstance(value, dict):
        if field in ("env", "httpHeaders") and "value" in value:
            return value | {"value": _hash(str(value["value"]))}
        if field == "annotations":
            return {name: _hash(str(text)) for name, text in value.items()}
        items = {name: _hide_values(name, item) for name, item in value.items()}
        return {name: item for name, item in items.items() if item is not None and not (item == {} and value[name])}
    if isinstance(value, list) and field in ("command", "args", "resumeArgs"):
        return list(mask_secret_options([str(word) for word in value], all_variables=True))
    if isinstance(value, list):
        return [_hide_values(field, item) for item in value]
    return value


def _list_command_items(command: Sequence[str]) -> Iterator[str]:
    """Yield one item for each option with its value, and for each other word."""
    words = list(command)
    if any(word.rpartition("/")[2] in SHELLS for word in command):
        words = [part for word in command for part in word.split() if part != "\\"]
    words.reverse()
    while words:
        word = words.pop()
        if assignment := _ASSIGNMENT.fullmatch(word):
            name, value = assignment["name"], assignment["value"]
        elif not _OPTION.fullmatch(word):
            yield _show("", word)
            continue
        elif words and not _OPTION.fullmatch(words[-1]) and not words[-1].startswith("--"):
            name, value = word, words.pop()
        else:
            yield word
            continue
        if not (_is_length_or_size(name) and re.fullmatch(r"[\d.e_]+;?", value)):
            separator = " " if name.startswith("-") else "="
            yield f"{name}{separator}{_show(name, value)}"


def _is_length_or_size(name: str) -> bool:
    name = name.lstrip("-+").lower().replace("-", "_")
    section, _, option = name.rpartition(".")
    if option in ("steps", "iters", "epochs") and section not in ("", "train", "training", "trainer"):
        return False  # For example, `warmup.steps` is not the length of training.
    return _LENGTH_OR_SIZE.fullmatch(name) is not None


def _list_settings(field: str, value: Any) -> Iterator[tuple[str, list[str]]]:
    """Yield a field for each setting of the built-in trainer."""
    if value is None:
        yield field, []
    elif isinstance(value, BaseModel):
        yield field, ["set"]
        for name, info in type(value).model_fields.items():
            if field != "training" or (info.alias or name) not in OMITTED_TRAINING_FIELDS:
                yield from _list_settings(f"{field}.{info.alias or name}", getattr(value, name))
    elif isinstance(value, enum.Enum | bool | int | float):
        yield field, [str(value)]
    else:
        text = json.dumps(value, sort_keys=True, default=lambda item: item.model_dump(exclude_defaults=True))
        yield field, [_hash(text)]


def _show(name: str, value: str) -> str:
    is_public = _PUBLIC_VALUE.fullmatch(value) and not _SECRET_NAME.search(name)
    return value if is_public else _hash(value)


def _hash(text: str) -> str:
    return f"#{hashlib.sha256(text.encode(errors='replace')).hexdigest()[:8]}"


def _limit_size(items: Iterable[str]) -> tuple[str, ...]:
    items, size = tuple(items), 0
    for index, item in enumerate(items):
        size += len(item) + len('"",')
        if size > MAX_FIELD_CHARACTERS:
            return (*items[:index], _hash("\n".join(items[index:])))
    return items
