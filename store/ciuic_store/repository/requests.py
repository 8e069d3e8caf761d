"""Sends the two kinds of requests that several parts of the repository need: concurrent and write-once."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

import msgspec

from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.base import ObjectNotFoundError, Store, WriteConflictError, call_with_retries
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.manifest import Manifest

MAX_CONCURRENCY = 8
"""At most this many requests for per-rank or per-attempt objects run concurrently."""

Item = TypeVar("Item")
Result = TypeVar("Result")


def request_each(call: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    """Send one request for each item, and return the results in order.

    Several requests run concurrently, and each of them is retried.
    """
    if len(items) < 2:
        return [call(item) for item in items]
    return run_concurrently(lambda item: call_with_retries(partial(call, item)), items, MAX_CONCURRENCY)


def put_once(store: Store, key: str, record: Attempt | Manifest) -> None:
    """Write a record unless it exists. Raises WriteConflictError if it exists with other content."""
    data = msgspec.json.encode(record)
    try:
        stored, _ = store.get(key)
    except ObjectNotFoundError:
        with suppress(WriteConflictError):
            store.put(key, data, new=True)
            return
        stored, _ = store.get(key)
    if stored != data:
        raise WriteConflictError(f"{key} in {store.location} was written by another client")
