"""Tests a store with real requests below the run's prefix, so that a wrong setting shows before the first save."""

from contextlib import suppress

from ciuic_store.backends.base import ObjectNotFoundError, Store, StoreRejectedError
from ciuic_store.repository.layout import RunLayout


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

        Raises StoreRejectedError or StoreUnreachableError.
        """
        key = self._layout.get_key(f".probe-{nonce}")
        self._store.put(key, b"probe")
        try:
            if self._store.get(key)[0] != b"probe":
                raise StoreRejectedError(f"{self._store.location} returned different data than was written to it")
            if key not in [entry.key for entry in self._store.list(key)]:
                raise StoreRejectedError(
                    f"{self._store.location} does not list objects written under {self._layout.prefix}; use a store"
                    " with read-after-write consistency, an endpoint without the bucket name, and a checkpoint.path"
                    " that has no empty, '.' or '..' segments"
                )
            self._store.detect_create_if_absent(key)
        finally:
            self._store.delete(key)
        return self._store.has_create_if_absent
