"""Lists the objects of a run without those of jobs that did not own it.

The name of each checkpoint and attempt ends with the UID of its writer. An object is neither read nor deleted if the
claims assign its attempt number to another job. This keeps a run safe in stores without conditional writes, where two
jobs can briefly believe that they own it.
"""

import re
from collections.abc import Iterable

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import ObjectInfo, Store
from ciuic_store.claims import AmbiguousOwnerError, ClaimLog, find_attempt_owner
from ciuic_store.repository.layout import RunLayout

_NAME = re.compile(r"(?:(?P<step>\d{1,18})\.a)?(?P<attempt>\d{1,18})\.(?P<uid>[\w-]+)")


class OwnedListing:
    """Lists object names and compares their writers with the claims."""

    def __init__(self, store: Store, layout: RunLayout, claims: ClaimLog) -> None:
        self._store = store
        self._layout = layout
        self._claims = claims

    def list_records(self, directory: str) -> dict[str, ObjectInfo]:
        """List the JSON objects of a directory by their name without the extension."""
        prefix = self._layout.get_key(directory, "")
        entries = (entry for entry in self._store.list(prefix) if entry.key.endswith(".json"))
        return {entry.key.removeprefix(prefix).removesuffix(".json"): entry for entry in entries}

    def filter_by_owner(self, names: Iterable[str]) -> list[re.Match[str]]:
        """Parse object names, and drop those whose writer did not own the attempt. Raises AmbiguousOwnerError."""
        matches = [match for name in names if (match := _NAME.fullmatch(name))]
        if any(match["uid"] != self._layout.job_uid for match in matches):
            claims = self._claims.list_claims()
            matches = [
                match for match in matches if find_attempt_owner(claims, int(match["attempt"])) in (None, match["uid"])
            ]
        by_attempt: dict[str, re.Match[str]] = {}
        for match in matches:
            first = by_attempt.setdefault(match["attempt"], match)
            if first["uid"] != match["uid"]:
                raise AmbiguousOwnerError(
                    f"{first[0]} and {match[0]} in {self._store.get_uri(self._layout.prefix)} are from"
                    " different jobs with the same attempt number: delete the objects of one job, or give a new job"
                    " another checkpoint.run"
                )
        return matches

    def index_checkpoints(self, names: Iterable[str]) -> dict[CheckpointId, str]:
        """Return the names that `filter_by_owner` accepts by their checkpoint. Raises AmbiguousOwnerError."""
        matches = self.filter_by_owner(names)
        return {CheckpointId(int(match["step"]), int(match["attempt"])): match[0] for match in matches if match["step"]}
