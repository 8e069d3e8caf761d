"""Compiles user-written regular expressions with RE2, which matches in linear time and bounded memory."""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import re2

MAX_PROGRAM_BYTES = 96 * 1024
"""The memory budget within which a valid pattern compiles. Compile time can grow with the square of this number."""
MATCHING_MEMORY_BYTES = 1024**2
"""The memory budget for matching, which leaves room for RE2's state cache."""
MAX_JOB_COST = 8192
"""The total compile cost of one job's patterns, in RE2 instructions. The operator compiles them on its event loop."""
UNICODE_CLASS_COST = 32
"""The extra cost of a Unicode class, which is slow to parse even when it adds no instructions."""

Matcher = Callable[[str], bool]
"""A function that reports whether a pattern matches anywhere in a line."""
Extractor = Callable[[str], dict[str, str]]
"""A function that returns the text of each named group that takes part in a pattern's first match in a line."""

_MISSING_LOWER_BOUND = re2.compile(r"[^\\]\{,([0-9]+)\}")
_GROUP_NAME = re.compile(r"(?<!\\)\(\?P?<(\w+)>")


def compile_pattern(pattern: str) -> Matcher:
    """Compile an RE2 pattern. Raises ValueError if it is invalid or exceeds the memory budget."""
    compiled = _compile(pattern, MATCHING_MEMORY_BYTES)
    return lambda line: compiled.search(line.encode(errors="replace")) is not None


def compile_groups(pattern: str) -> Extractor:
    """Compile an RE2 pattern for reading its named groups, which is slower than matching.

    Raises ValueError likewise.
    """
    compiled = _compile(pattern, MATCHING_MEMORY_BYTES, captures=True)

    def extract(line: str) -> dict[str, str]:
        match = compiled.search(line.encode(errors="replace"))
        groups = match.groupdict() if match is not None else {}
        return {_decode(name): _decode(text) for name, text in groups.items() if text is not None}

    return extract


def list_group_names(pattern: str) -> list[str]:
    """Return the names of a pattern's groups without compiling it."""
    return _GROUP_NAME.findall(pattern)


def _decode(text: bytes | str) -> str:
    return text.decode(errors="replace") if isinstance(text, bytes) else text


@lru_cache(maxsize=4096)
def check_pattern(pattern: str) -> tuple[int, str | None]:
    """Return a pattern's compile cost in RE2 instructions, and the reason why it is invalid or None."""
    parse_cost = UNICODE_CLASS_COST * pattern.lower().count(r"\p")
    try:
        return parse_cost + _compile(pattern, MAX_PROGRAM_BYTES).programsize, None
    except ValueError as error:
        return parse_cost + len(pattern), str(error)


def _compile(pattern: str, memory_bytes: int, *, captures: bool = False) -> Any:
    # Python reads {,n} as a repetition. RE2 reads it as literal text, so the rule would silently never match.
    if repetition := _MISSING_LOWER_BOUND.search(pattern):
        raise ValueError(f"a repetition needs a lower bound, as in {{0,{repetition[1]}}}")
    options = re2.Options()
    options.max_mem = memory_bytes
    options.never_capture = not captures
    options.log_errors = False
    try:
        return re2.compile(pattern.encode(), options)
    except re2.error as error:
        raise ValueError(error.args[0].decode(errors="replace")) from None
