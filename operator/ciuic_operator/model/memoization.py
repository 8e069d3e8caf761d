"""Caches values that are derived from a job's spec, which every reconcile would otherwise compute again."""

import functools
import weakref
from collections.abc import Callable
from typing import TypeVar

from ciuic_api.schema import Schema

S = TypeVar("S", bound=Schema)
T = TypeVar("T")


def cache_per_instance(function: Callable[[S], T]) -> Callable[[S], T]:
    """Cache the result of a pure function for as long as its immutable argument exists.

    Models cannot be dictionary keys, because they can contain dictionaries. A cached property would become stale,
    because `model_copy` copies it. The result must not refer to the argument, or neither is ever freed.
    """
    results: dict[int, T] = {}

    @functools.wraps(function)
    def lookup(model: S) -> T:
        key = id(model)
        if key not in results:
            results[key] = function(model)
            weakref.finalize(model, results.pop, key)
        return results[key]

    return lookup
