"""Reads records from JSON: one on each line, a sequence of indented ones, an array, or an array below one key."""

import itertools
import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from ciuic_api.decoding import OnNote
from ciuic_trainer.errors import ConfigurationError

from .conversation import InvalidRecordError
from .examples import format_columns
from .tables import KnownColumns, Record

_SEPARATOR = re.compile(r"\s*,?\s*")


class _AmbiguousObject(dict[str, Any]):
    """An object that has a key twice, of which only the last value is kept."""

    repeated: list[str]


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) < len(pairs):
        value = _AmbiguousObject(value)
        value.repeated = [key for key, count in Counter(key for key, _ in pairs).items() if count > 1]
    return value


_DECODER = json.JSONDecoder(object_pairs_hook=_build_object)


def read_json(lines: Iterator[str], name: str, known: KnownColumns, on_note: OnNote) -> Iterator[Record]:
    """Yield the records of a file. Only JSON Lines are streamed. Raises ConfigurationError."""
    ahead, lines = itertools.tee(lines)
    head = list(itertools.islice(filter(str.strip, ahead), 3))
    del ahead  # It would keep all lines in memory.
    start = "".join(head).strip()
    is_array = start.startswith("[")
    if is_array or (len(head) > 1 and _is_one_value(start)):
        records = _read_values("".join(lines), name, is_array)
    else:
        records = _read_lines(lines, name)
    first = list(itertools.islice(records, 2))
    if len(first) == 1 and not is_array:
        first = _unwrap(first[0], known, on_note)
    for location, value, _ in itertools.chain(first, records):
        if isinstance(value, _AmbiguousObject) and (repeated := known.names.intersection(value.repeated)):
            value = InvalidRecordError(
                f"has the key {min(repeated)!r:.60} more than once, so it would be misread; keep one"
            )
        yield Record(location, value)


def _is_one_value(start: str) -> bool:
    """Return whether the first lines of a file are one value, or the beginning of one."""
    try:
        json.loads(start, parse_int=str)  # A number that is too long says nothing about the layout.
    except json.JSONDecodeError as error:
        return error.pos == len(start)
    except RecursionError:
        return False
    return True


def _describe_limit(error: ValueError | RecursionError) -> str:
    """Describe why Python cannot decode a value whose syntax may be valid."""
    if isinstance(error, RecursionError):
        return "is nested too deeply to be read; flatten it"
    return f"has a number with more than {sys.get_int_max_str_digits():,} digits; put it in quotes"


def _read_lines(lines: Iterable[str], name: str) -> Iterator[Record]:
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = _DECODER.decode(line.removeprefix("\ufeff"))  # Files that were joined keep their byte order marks.
        except json.JSONDecodeError as error:
            value = InvalidRecordError(
                f"is not valid JSON: {error.msg} (column {error.pos + 1}); write each record as one object on one line,"
                " with double quotes. In Python, use json.dumps(record) instead of str(record)"
            )
        except (ValueError, RecursionError) as error:
            value = InvalidRecordError(_describe_limit(error))
        yield Record(f"{name} line {number}", value)


def _read_values(text: str, name: str, is_array: bool) -> Iterator[Record]:
    """Decode the elements of an array, or a sequence of values, one at a time to learn the line of each."""
    line = 1
    counted = 0
    end = text.index("[") + 1 if is_array else 0
    while (separator := _SEPARATOR.match(text, end)) and not text.startswith("]", start := separator.end()):
        if start == len(text) and not is_array:
            return
        line = line + text.count("\n", counted, start)
        counted = start
        try:
            value, end = _DECODER.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise ConfigurationError(
                f"{name} line {error.lineno} is not valid JSON: {error.msg} (column {error.colno}); correct it"
            ) from error
        except (ValueError, RecursionError) as error:
            raise ConfigurationError(f"{name} line {line} begins a value that {_describe_limit(error)}") from error
        yield Record(f"{name} line {line}", value)
    if not is_array or text[end:].replace(",", "").strip() != "]":
        raise ConfigurationError(
            f"{name} has more content after the array that ends near line {line};"
            " write one array, or one object per line"
        )


def _unwrap(only: Record, known: KnownColumns, on_note: OnNote) -> list[Record]:
    """Return the records below a key of a file's only object, unless that object is itself a record."""
    location, value, _ = only
    if type(value) is not dict or known.count_layout(value):
        return [only]
    lists = {key: items for key, items in value.items() if isinstance(items, list) and any(map(_may_be_record, items))}
    matching = [
        key for key, items in lists.items() if any(map(known.count_layout, filter(_may_be_record, items)))
    ] or list(lists)
    if not matching:
        return [only]
    if len(matching) > 1:
        raise ConfigurationError(
            f"{location} has records below the keys {format_columns(matching)}; save each list as a file of its own"
        )
    (key,) = matching
    if others := [other for other in value if other != key]:
        on_note(f"{location} has its records below {key!r:.60}, and these keys are left out: {format_columns(others)}")
    name = location.rpartition(" line ")[0]  # That is where the whole object begins, and not the item.
    return [Record(f"{name}, item {number} of {key!r:.60},", item) for number, item in enumerate(value[key], 1)]


def _may_be_record(item: object) -> bool:
    """Return whether an item is an object, but not a message of a conversation."""
    return isinstance(item, dict) and not (item.keys() >= {"role", "content"} or item.keys() >= {"from", "value"})
