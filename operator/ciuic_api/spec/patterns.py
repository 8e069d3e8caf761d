"""Compiles user-written regular expressions with RE2, which matches in linear time and bounded memory."""

from collections.abc import Callable
from functools import lru_cache

import re2

MAX_PROGRAM_BYTES = 96 * 1024
"""The memory budget within which a valid pattern compiles. Compile time can grow with the square of this number."""
MATCHING_MEMORY_BYTES = 1024**2
"""The memory budget for matching, which leaves room for RE2's state cache."""

Matcher = Callable[[str], bool]
"""A function that reports whether a pattern matches anywhere in a line."""

_MISSING_LOWER_BOUND = re2.compile(r"[^\\]\{,([0-9]+)\}")


def compile_pattern(pattern: str, memory_bytes: int = MATCHING_MEMORY_BYTES) -> Matcher:
    """Compile an RE2 pattern. Raises ValueError if it is invalid or exceeds the memory budget."""
    # Python reads {,n} as a repetition. RE2 reads it as literal text, so the rule would silently never match.
    if repetition := _MISSING_LOWER_BOUND.search(pattern):
        raise ValueError(f"a repetition needs a lower bound, as in {{0,{repetition[1]}}}")
    options = re2.Options()
    options.max_mem = memory_bytes
    options.never_capture = True
    options.log_errors = False
    try:
        compiled = re2.compile(pattern.encode(), options)
    except re2.error as error:
        raise ValueError(error.args[0].decode(errors="replace")) from None
    return lambda line: compiled.search(line.encode(errors="replace")) is not None


@lru_cache(maxsize=4096)
def find_pattern_error(pattern: str) -> str | None:
    """Return the reason why a pattern does not compile, or None if it is valid."""
    try:
        compile_pattern(pattern, MAX_PROGRAM_BYTES)
    except ValueError as error:
        return str(error)
    return None
