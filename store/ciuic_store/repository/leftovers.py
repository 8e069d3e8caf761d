"""Deletes what would otherwise grow with each restart: unfinished uploads and the records of old attempts.

Each deletion first asks for permission, because the attempt may have been superseded since the inventory.
"""

import re
from collections.abc import Callable
from datetime import datetime, timedelta

from ciuic_store.backends.base import Store
from ciuic_store.claims import ClaimLog
from ciuic_store.pins import PinSet
from ciuic_store.repository.layout import RESULTS_DIRECTORY, RunLayout, get_basename
from ciuic_store.repository.listing import OwnedListing
from ciuic_store.repository.requests import request_each
from ciuic_store.retention import MAX_ATTEMPTS_WITH_RECORDS, Inventory, find_stale_uploads, find_unneeded_attempts

MAX_RECORD_DELETIONS = 100
"""One call deletes the records of at most this many attempts, because uploads wait for it."""
MAX_UPLOAD_AGE = timedelta(hours=24)
"""An unfinished upload of an earlier attempt is aborted at this age, even if its checkpoint is still of use."""


class LeftoverCleaner:
    """Removes what earlier attempts have left in the store, other than checkpoints."""

    def __init__(self, store: Store, layout: RunLayout, claims: ClaimLog, listing: OwnedListing, pins: PinSet) -> None:
        self._store = store
        self._layout = layout
        self._claims = claims
        self._listing = listing
        self._pins = pins

    def abort_stale_uploads(self, run: Inventory, now: datetime, may_delete: Callable[[], bool]) -> None:
        """Free the space of the uploads that killed pods have left unfinished."""
        uploads = self._store.list_incomplete_uploads(self._layout.get_key("steps/"))
        names = {upload: upload.key.split("/")[-2] for upload in uploads}
        for upload in self._store.list_incomplete_uploads(self._layout.get_key("chunks/")):
            names[upload] = get_basename(upload.key).rpartition(".")[0]
        unfinished = self._listing.index_checkpoints(names.values())
        useless = find_stale_uploads(unfinished.keys(), run.committed.keys(), run.tip, run.attempts)
        earlier = {name: checkpoint for checkpoint, name in unfinished.items() if checkpoint.attempt < run.tip}
        stale = []
        for upload, name in names.items():
            checkpoint = earlier.get(name)
            if checkpoint is not None and (checkpoint in useless or now - upload.initiated > MAX_UPLOAD_AGE):
                stale.append(upload)
        for directory in (f"{RESULTS_DIRECTORY}/", "diagnostics/"):
            others = self._store.list_incomplete_uploads(self._layout.get_key(directory))
            stale += [upload for upload in others if now - upload.initiated > MAX_UPLOAD_AGE]
        if stale and may_delete():
            request_each(self._store.abort, stale)

    def delete_old_records(self, run: Inventory, now: datetime, may_delete: Callable[[], bool]) -> None:
        """Delete expired pins, and what old attempts have stored other than checkpoints."""
        unneeded = find_unneeded_attempts({*run.uploaded, *run.committed}, run.tip, run.attempts)
        links = {}
        if unneeded:
            links = self._group_by_attempt("attempts", r"(\d{1,18})\.")
        groups = [
            [links[number] for number in unneeded if number in links],
            [[key] for key in self._claims.list_redundant(MAX_ATTEMPTS_WITH_RECORDS)],
            [[key] for key, pin in self._pins.read().items() if not pin.is_active(now)],
        ]
        for directory in ("diagnostics", "mirror"):
            records = self._group_by_attempt(directory, r"a?(\d{1,18})[./]")
            own = [keys for attempt, keys in records.items() if attempt >= run.run_start]
            groups.append(own[:-MAX_ATTEMPTS_WITH_RECORDS])
        for group in groups:
            keys = [key for keys in group[:MAX_RECORD_DELETIONS] for key in keys]
            if keys and may_delete():
                request_each(self._store.delete, keys)

    def _group_by_attempt(self, directory: str, pattern: str) -> dict[int, list[str]]:
        """Return the keys in a directory by the attempt number that `pattern` captures, lowest attempt first."""
        prefix = self._layout.get_key(directory, "")
        keys: dict[int, list[str]] = {}
        for entry in self._store.list(prefix):
            if match := re.match(pattern, entry.key.removeprefix(prefix)):
                keys.setdefault(int(match[1]), []).append(entry.key)
        return dict(sorted(keys.items()))
