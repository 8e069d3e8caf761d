"""Finds the options, variables and fields of `training` in which runs differ.

Each spec is reduced to named values. A value has an identity, which decides equality and never leaves this module, and
a text, which is what a page may show. If the text is not the whole value, the page gets a number that is the same for
equal values in that column. Unlike a hash, the number does not help to guess a secret.

The spec of a deleted job comes from its archive. It has hashes for variables and has lost its secret options, and a
tenant can write anything into it. What it does not tell is unknown, and is no evidence of a difference.
"""

import json
import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import Any

from ciuic_api.secret_formats import MASK, is_secret_variable
from ciuic_api.spec.masking import hash_text, mask_secret_options, suggests_secret
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.training.spec import Training
from ciuic_store.redaction import redact
from deepseekjob.cluster.kube import Json

COMMAND = "command"
"""The column of the words that belong to no option, such as the program and its script."""
PRESENT = "✓"
"""The text of an option without a value, or of a block of `training`."""
MAX_TEXT_CHARACTERS = 200
SHELLS = ("sh", "bash", "dash", "zsh")

_OPTION = re.compile(r"--?[A-Za-z][\w.-]{0,63}")
_ASSIGNMENT = re.compile(r"(--?[A-Za-z][\w.-]{0,63}|\+{0,2}[A-Za-z_][\w.]{0,63})=(.*)", re.DOTALL)
_VARIABLE = re.compile(r"[A-Z_][A-Z0-9_]*")
_END_OF_VALUES = re.compile(r".*\.(py|sh)|--|[;&|]+", re.DOTALL)
"""A script follows the options of its launcher, and a shell's operator ends a command."""
_SHELL_PART = re.compile(
    r"""(?P<ignored>\\\n|(?<![^\s;&|(])#[^\n]*)|(?P<line_end>\n)|'[^']*'|"(?:\\.|[^"\\])*"|\\.""", re.DOTALL
)
"""Finds continuations, comments and line ends outside of quotes. `shlex` would also begin a comment inside a word."""
_NUMBER_OR_BOOLEAN = re.compile(r"[+-]?(\d{1,10}(\.\d{0,17})?|\.\d{1,17})(e[+-]?\d{1,3})?|true|false", re.IGNORECASE)
"""More digits are rather an identifier or a key than a setting."""


@dataclass(frozen=True)
class RunSpec:
    command: Sequence[str]
    spec: Json
    is_archived: bool = False


@dataclass(frozen=True)
class _Value:
    identity: str | None = None
    """None if the value is unknown."""
    text: str | None = None
    """None if nothing of the value may be shown."""
    is_default: bool = False


_Values = dict[str, _Value]


def find_differences(runs: Sequence[RunSpec]) -> list[Json]:
    """Return a column for each setting that is not the same in all runs, with a `name` and one of `cells` per run.

    A cell is None if the run lacks the setting. Otherwise it has a `text` and a `variant`. Both are None if the value
    is unknown. The columns with the most values come first, so that one unlike run does not bury those of a sweep.
    """
    columns = []
    for read in (_read_command, _read_variables, _read_training):
        settings = [_read_if_valid(read, run) for run in runs]
        for name in dict.fromkeys(name for values in settings for name in values or ()):
            cells = [_Value() if values is None else values.get(name) for values in settings]
            known = [values.get(name) for values in settings if values is not None]
            if _differ(known):
                columns.append({"name": redact(name), "cells": _describe_cells(cells)})
    return sorted(columns, key=_count_values, reverse=True)


def _count_values(column: Json) -> int:
    return len({(cell["text"], cell["variant"]) for cell in column["cells"] if cell is not None})


def _read_if_valid(read: Callable[[RunSpec], _Values], run: RunSpec) -> _Values | None:
    try:
        return read(run)
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError):
        return None


def _differ(cells: Sequence[_Value | None]) -> bool:
    values = [cell for cell in cells if cell is not None]
    if all(value.is_default for value in values):  # A script would otherwise differ in every default of the trainer.
        return False
    identities = {value.identity for value in values} - {None}
    texts = {value.text for value in values} - {None}
    return len(values) < len(cells) or len(identities) > 1 or len(texts) > 1


def _describe_cells(cells: Sequence[_Value | None]) -> list[Json | None]:
    known = [cell for cell in cells if cell is not None and cell.identity is not None]
    variants = list(dict.fromkeys(cell.identity for cell in known))
    # An archived variable is only a hash, but a job that exists may have the same value.
    texts = {cell.identity: cell.text for cell in known if cell.text is not None}

    def describe(cell: _Value) -> Json:
        text = texts.get(cell.identity, cell.text)
        is_whole = text is not None and MASK not in text and len(text) <= MAX_TEXT_CHARACTERS
        if text is not None and len(text) > MAX_TEXT_CHARACTERS:
            text = f"{text[:MAX_TEXT_CHARACTERS]}…"
        return {"text": text, "variant": None if is_whole or cell.identity is None else variants.index(cell.identity)}

    return [None if cell is None else describe(cell) for cell in cells]


def _build_value(run: RunSpec, value: str, masked: str) -> _Value:
    text = redact(masked)
    is_lost = run.is_archived and MASK in value
    return _Value(None if is_lost else value, None if text == MASK else text)


def _show_variable(name: str, value: str) -> str:
    return value if _NUMBER_OR_BOOLEAN.fullmatch(value) and not suggests_secret(name) else MASK


# --- The command ---


def _read_command(run: RunSpec) -> _Values:
    if any(isinstance(run.spec.get(field), str) for field in ("command", "args")):
        raise ValueError("the archive has only a hash of a large command")
    words = _split_shell_script(run.command)
    parts: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
    for name, value, masked in _name_words(words):
        parts[name].append((value, masked))
    values = {}
    for name, pairs in parts.items():
        value, masked = (" ".join(filter(None, texts)) for texts in zip(*pairs, strict=True))
        values[name] = _build_value(run, value, masked or PRESENT)
    return values


def _split_shell_script(command: Sequence[str]) -> Sequence[str]:
    """Return the words of a command, with those of its script if it is like `sh -c SCRIPT`."""
    match command:
        case [shell, option, script, *rest] if PurePosixPath(shell).name in SHELLS and re.fullmatch(r"-\w*c", option):
            with suppress(ValueError):  # The quotes do not match.
                return [*shlex.split(_SHELL_PART.sub(_simplify_shell_part, script.strip())), *rest]
    return command


def _simplify_shell_part(part: re.Match[str]) -> str:
    if part["line_end"]:
        return " ; "
    return " " if part["ignored"] else part[0]


def _name_words(words: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yield for each word the name of its column, its value and its masked value."""
    column = COMMAND
    for word, masked in zip(words, mask_secret_options(words, all_variables=True), strict=True):
        if masked == MASK:  # A secret may look like an option or an assignment, and must not become a heading.
            yield column, word, MASK
        elif assignment := _ASSIGNMENT.fullmatch(word):
            name, value = assignment.groups()
            if suggests_secret(name):
                yield name, value, MASK
            elif _VARIABLE.fullmatch(name):
                yield name, value, _show_variable(name, value)
            else:
                yield name, value, masked.partition("=")[2]
            column = COMMAND
        elif _OPTION.fullmatch(word):
            column = word
            yield column, "", ""
        else:
            if _END_OF_VALUES.fullmatch(word):
                column = COMMAND
            yield column, word, masked


# --- Variables ---


def _read_variables(run: RunSpec) -> _Values:
    if run.is_archived and not run.spec:
        raise ValueError("the archive has no spec")
    container = find_trainer_container(build_effective_template(run.spec))
    values = {}
    for entry in container.get("env", ()):
        name, value = str(entry["name"]), str(entry.get("value", ""))
        if "valueFrom" in entry:
            values[name] = _Value(json.dumps(entry["valueFrom"], sort_keys=True))
        elif run.is_archived and "value" in entry:
            values[name] = _Value(value)
        else:
            values[name] = replace(_build_value(run, value, _show_variable(name, value)), identity=hash_text(value))
    if sources := container.get("envFrom"):
        values["envFrom"] = _Value(json.dumps(sources, sort_keys=True))
    return values


# --- The built-in trainer ---


def _read_training(run: RunSpec) -> _Values:
    """Read the fields through their model, because the API server adds defaults and the archive leaves them out."""
    if run.spec.get("training") is None:
        if not run.command:
            raise ValueError("the archive has no spec")
        return {}
    training = Training.model_validate(run.spec["training"])
    chosen = dict(_flatten("training", training.model_dump(mode="json", by_alias=True, exclude_defaults=True)))
    values = {}
    for name, item in _flatten("training", training.model_dump(mode="json", by_alias=True)):
        value = item if isinstance(item, str) else json.dumps(item, ensure_ascii=False)
        if isinstance(item, dict):  # Its fields have their own columns. An empty block can still turn a feature on.
            values[name] = _Value(PRESENT, PRESENT, is_default=name == "training" or chosen.get(name) != {})
        else:
            masked = MASK if is_secret_variable(name, value) else value
            values[name] = replace(_build_value(run, value, masked), is_default=name not in chosen)
    return values


def _flatten(name: str, item: Any) -> Iterator[tuple[str, Any]]:
    """Yield each block and each value below it with its path. A list of plain values is one value."""
    if isinstance(item, list) and any(isinstance(entry, dict) for entry in item):
        for index, entry in enumerate(item):
            yield from _flatten(f"{name}[{index}]", entry)
    elif item is not None:
        yield name, item
        if isinstance(item, dict):
            for field, entry in item.items():
                yield from _flatten(f"{name}.{field}", entry)
