"""Stores and finds updates. An update is the index of what a pod's directories hold since its last checkpoint.

Each slot overwrites its update during an attempt, and writes a final one beside it after its last process has ended.
The contents of the files are in chunks.

Stored runs may also have an index of each slot's *results*, which are the files that its command has left outside its
directories. No restore or fork reads it. The slot's newest one counts, and a record beside it names what it lacks.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ciuic_store.backends.base import ObjectNotFoundError, Store
from ciuic_store.locations import Location
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.omissions import StoredOmissions
from ciuic_store.parts import CheckpointPart, decode_part
from ciuic_store.repository.chunks import ChunkStore
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.listing import OwnedListing
from ciuic_store.repository.requests import request_each
from ciuic_store.shards import ShardReader

_UPDATE = re.compile(r"(?P<writer>\d{1,18}\.[\w-]+)/(?P<slot>\d{1,9})(?P<final>\.final)?\.json")
_RESULTS = re.compile(r"(?P<writer>\d{1,18}\.[\w-]+)/(?P<slot>\d{1,9})(?P<final>\.results)\.json")


class UpdateKey(NamedTuple):
    """Names a stored update. The greater of two keys of one slot is the newer one."""

    attempt: int
    slot: int
    is_final: bool
    key: str


class UpdateStore:
    """Handles the run's `mirror/` directory."""

    def __init__(self, store: Store, layout: RunLayout, listing: OwnedListing, chunks: ChunkStore) -> None:
        self._store = store
        self._layout = layout
        self._listing = listing
        self._chunks = chunks

    def put_update(self, attempt: int, slot: int, part: CheckpointPart) -> None:
        """Store a pod's index of what its directories hold since its last checkpoint.

        The final one does not replace the one before it.
        """
        name = f"{slot}.final.json" if part.is_final else f"{slot}.json"
        self._store.put(self._layout.get_key("mirror", self._layout.get_name(attempt), name), msgspec.json.encode(part))

    def read_omissions(self, results: UpdateKey) -> StoredOmissions:
        """Return what an index of results lacks. The texts are not trusted. Raises DamagedCheckpointError."""
        try:
            data, _ = self._store.get(f"{results.key.removesuffix('.results.json')}.omitted.json")
            return msgspec.json.decode(data, type=StoredOmissions)
        except ObjectNotFoundError:  # Earlier releases wrote none.
            return StoredOmissions()
        except (ValueError, msgspec.DecodeError) as error:
            raise DamagedCheckpointError(f"the list of omitted files cannot be read: {error}") from error

    def find_results(self, attempts: range) -> dict[int, UpdateKey]:
        """Return the newest index of results that each slot has stored in some attempts. `read_update` opens it."""
        return {key.slot: key for key in reversed(self._list_indexes(_RESULTS)) if key.attempt in attempts}

    def open_update(self, slot: int, token: str, run_start: int, is_needed: Callable[[], bool]) -> Location | None:
        """Return the slot's newest intact update of the checkpoint with this token, or None if there is none.

        The search ends at the first attempt that has an update of another checkpoint.
        """
        matches = self._listing.filter_by_owner(self._store.list_directories(self._layout.get_key("mirror/")))
        for match in sorted(matches, key=lambda match: int(match["attempt"]), reverse=True):
            if int(match["attempt"]) < run_start:
                break
            has_update = False
            for name in (f"{slot}.final.json", f"{slot}.json"):
                with suppress(ObjectNotFoundError, DamagedCheckpointError):
                    part = decode_part(self._store.get(self._layout.get_key("mirror", match[0], name))[0])
                    has_update = True
                    if part.token == token and not self._chunks.find_missing_chunk(part.list_chunks()):
                        return self._open_index(part, is_needed)
            if has_update:
                break
        return None

    def list_updates(self) -> list[UpdateKey]:
        """Return the updates of all pods and attempts, newest attempt first."""
        return self._list_indexes(_UPDATE)

    def _list_indexes(self, pattern: re.Pattern[str]) -> list[UpdateKey]:
        directory = self._layout.get_key("mirror/")
        names = (entry.key.removeprefix(directory) for entry in self._store.list(directory))
        matches = list(filter(None, map(pattern.fullmatch, names)))
        owners = self._listing.filter_by_owner({match["writer"] for match in matches})
        attempts = {owner[0]: int(owner["attempt"]) for owner in owners}
        updates = [
            UpdateKey(attempts[match["writer"]], int(match["slot"]), bool(match["final"]), directory + match[0])
            for match in matches
            if match["writer"] in attempts
        ]
        return sorted(updates, reverse=True)

    def read_update(self, update: UpdateKey, is_needed: Callable[[], bool]) -> Location:
        """Open the files of an update. Raises DamagedCheckpointError or ObjectNotFoundError."""
        return self._open_index(decode_part(self._store.get(update.key)[0]), is_needed)

    def delete_updates(self) -> None:
        """Delete the updates that this job has written."""
        own = [
            update.key for update in self.list_updates() if f"/{self._layout.get_name(update.attempt)}/" in update.key
        ]
        request_each(self._store.delete, own)

    def _open_index(self, part: CheckpointPart, is_needed: Callable[[], bool]) -> Location:
        manifest = Manifest(checkpoint=part.checkpoint, world_size=0, compatibility_key="", shards=())
        return Location(
            ShardReader(self._store, manifest, str, is_needed, chunk_key=self._chunks.get_chunk_key), 0, part
        )
