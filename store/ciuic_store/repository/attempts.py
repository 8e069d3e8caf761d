"""Reads and writes the attempt records, which link each attempt to its parent and to the checkpoint it restored.

A record is written once, before the first manifest of its attempt, so whoever finds a manifest can trace its lineage.
"""

from collections.abc import Sequence

import msgspec

from ciuic_api.wire.lineage import Attempt, trace_lineage
from ciuic_store.backends.base import ObjectNotFoundError, Store, StoreRejectedError, WriteConflictError
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.listing import OwnedListing
from ciuic_store.repository.requests import put_once, request_each


class AttemptLog:
    """Handles the run's `attempts/` directory."""

    def __init__(self, store: Store, layout: RunLayout, listing: OwnedListing) -> None:
        self._store = store
        self._layout = layout
        self._listing = listing
        self._recorded: set[Attempt] = set()
        """These attempt records are known to exist in the store."""
        self._known: dict[str, tuple[str, Attempt]] = {}
        """Caches the ETag and content of each attempt record by object key, since the records never change."""

    def list_attempts(self) -> list[Attempt]:
        """Return all attempt records of the run, sorted by attempt number."""
        records = self._listing.list_records("attempts")
        listed = [records[match[0]] for match in self._listing.filter_by_owner(records)]
        fresh = [entry for entry in listed if self._known.get(entry.key, (None,))[0] != entry.etag]
        fresh_links = request_each(self._read_attempt, [entry.key for entry in fresh])
        for entry, link in zip(fresh, fresh_links, strict=True):
            if link is not None:
                self._known[entry.key] = (entry.etag, link)
        links = (self._known[entry.key][1] for entry in listed if entry.key in self._known)
        return sorted(links, key=lambda attempt: attempt.attempt)

    def _read_attempt(self, key: str) -> Attempt | None:
        try:
            return msgspec.json.decode(self._store.get(key)[0], type=Attempt)
        except ObjectNotFoundError:
            return None  # Retention has deleted it since the listing.
        except msgspec.DecodeError as error:
            raise StoreRejectedError(
                f"{key} cannot be read ({error}): restore the object, or give a new job another checkpoint.run"
            ) from error

    def record_lineage(self, attempt: int, lineage: Sequence[Attempt]) -> None:
        """Write the missing records of an attempt and its ancestors.

        Raises WriteConflictError if the attempt already has a different record.
        """
        links = [link for link in trace_lineage(attempt, lineage) if link not in self._recorded]
        if not links:
            return
        stored = {link.attempt: link for link in self.list_attempts()}
        for link in links:
            if link.attempt not in stored:
                put_once(
                    self._store, self._layout.get_key("attempts", f"{self._layout.get_name(link.attempt)}.json"), link
                )
            elif link.attempt == attempt and stored[attempt] != link:
                # The operator compacts long lineages, so only an ancestor's record may differ.
                raise WriteConflictError(f"attempt {attempt} is already recorded with another lineage")
            self._recorded.add(link)
