"""Tests a store with real requests below the run's prefix, so that a wrong setting shows before the first save."""

from contextlib import suppress

from ciuic_store.backends.base import (
    ObjectNotFoundError,
    Store,
    StoreRejectedError,
    StoreUnreachableError,
    call_despite_throttling,
    call_with_retries,
)
from ciuic_store.repository.layout import RunLayout


class _NotListedError(StoreUnreachableError):
    """A listing lacks an object that can be read."""


class StoreAccess:
    """Checks that the store answers and supports what a run needs."""

    def __init__(self, store: Store, layout: RunLayout) -> None:
        self._store = store
        self._layout = layout

    def ping(self) -> None:
        """Send one cheap request. Raises StoreError if it fails."""
        with suppress(ObjectNotFoundError):
            self._store.get(self._layout.get_key(".probe"))

    def probe(self, nonce: str) -> bool:
        """Check that the store can write, read, list and delete, and return whether it has create-if-absent.

        Each request waits out throttling, because a store may allow only one change of an object per second. Raises
        StoreRejectedError or StoreUnreachableError.
        """
        key = self._layout.get_key(f".probe-{nonce}")
        call_despite_throttling(self._store.put, key, b"probe")
        try:
            if call_despite_throttling(self._store.get, key)[0] != b"probe":
                raise StoreRejectedError(f"{self._store.location} returned different data than was written to it")
            call_with_retries(lambda: self._require_listed(key), after=_NotListedError)
            self._store.detect_create_if_absent(key)
        finally:
            call_despite_throttling(self._store.delete, key)
        return self._store.has_create_if_absent

    def _require_listed(self, key: str) -> None:
        if key in [entry.key for entry in call_despite_throttling(self._store.list, key)]:
            return
        problem = f"{self._store.location} does not list objects written under {self._layout.prefix}"
        if {"", ".", ".."} & set(key.split("/")):
            raise StoreRejectedError(f"{problem}; use a checkpoint.path that has no empty, '.' or '..' segments")
        raise _NotListedError(f"{problem} yet; if this lasts, check that the endpoint does not contain the bucket name")
