"""Streams documents from plain text and JSON Lines files."""

import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TextIO

from ciuic_trainer.train.base.errors import ConfigurationError

JSON_LINES = (".jsonl", ".ndjson", ".json")


def read_documents(
    files: Sequence[Path], lines: int, field: str, on_progress: Callable[[int], object] = lambda size: None
) -> Iterator[str]:
    """Yield one document per `lines` lines of plain text, or the string in `field` of each JSON Lines record.

    The callback receives the length of each document in characters. Raises ConfigurationError for invalid input.
    """
    for file in files:
        try:
            with file.open(encoding="utf-8-sig") as opened:
                is_json = file.suffix.lower() in JSON_LINES
                texts = _read_json_lines(opened, file, field) if is_json else _read_plain_text(opened, lines)
                for document in texts:
                    on_progress(len(document))
                    yield document
        except OSError as error:
            raise ConfigurationError(f"{file} cannot be read: {error.strerror}") from error
        except UnicodeDecodeError as error:
            raise ConfigurationError(f"{file} is not UTF-8 text; convert it first") from error


def _read_plain_text(opened: TextIO, lines: int) -> Iterator[str]:
    while document := "".join(itertools.islice(opened, lines)):
        yield document


def _read_json_lines(opened: TextIO, file: Path, field: str) -> Iterator[str]:
    for number, line in enumerate(opened, 1):
        if not line.strip():
            continue
        if number == 1 and line.startswith("["):
            raise ConfigurationError(f"{file} is one JSON array; write each of its objects on a line of its own")
        try:
            document = json.loads(line)[field]
        except ValueError as error:
            raise ConfigurationError(f"{file} line {number} is not valid JSON: {error}") from error
        except (KeyError, TypeError):
            raise ConfigurationError(
                f"{file} line {number} has no field {field!r}; specify the text field with --field"
            ) from None
        if not isinstance(document, str):
            raise ConfigurationError(f"{file} line {number}: {field!r} must be a string, not {type(document).__name__}")
        try:
            document.encode()
        except UnicodeEncodeError as error:
            raise ConfigurationError(
                f"{file} line {number}: {field!r} contains invalid Unicode: {error.reason}"
            ) from error
        yield document
