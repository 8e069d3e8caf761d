"""Reads a spec or a status that another version of the operator may have written, and keeps what this version does not
know.

During an upgrade and after a rollback, the CRD and the stored objects can be newer than the operator. Changes to the
API are additive, so the only things that this version can fail to understand are new fields and new enum values. See
docs/design/tenants-and-upgrades.md.
"""

import copy
from dataclasses import dataclass
from typing import Any, TypeVar

from pydantic import ValidationError

from ciuic_api.schema import Schema
from ciuic_api.status.job import STATUS_GROUPS, JobStatus, flatten_fields
from ciuic_api.stored_status import unpack_status

T = TypeVar("T", bound=Schema)
Json = dict[str, Any]

UNKNOWN_FIELD_ERRORS = ("extra_forbidden", "unexpected_keyword_argument")
STATUS_FIELDS = frozenset(field.alias for field in JobStatus.model_fields.values())
ESSENTIAL_STATUS_FIELDS = (
    "state",
    "attempt",
    "ranksStarted",
    "nextIncarnation",
    "nodes",
    "launchMode",
    "schedulers",
    "revision",
    "lastCheckpoint",
    "lastCommitted",
    "restored",
    "quarantined",
    "parent",
    "lineage",
    "rollback",
    "abandonedAttempt",
)
"""Treating one of these fields as absent could reuse a number, restart the job or lose its progress."""
IDENTITY_FIELDS = ("type", "attempt", "at", "since", "node", "slot")
"""These fields identify an entry of a list in the status while its other fields change."""


@dataclass(frozen=True)
class StoredStatus:
    status: JobStatus
    original: Json | None = None
    """The stored JSON, if it has content that `status` lacks and that writes must keep."""
    error: str = ""
    """If this message is not empty, an essential field is unreadable and `status` must not be acted on."""

    def build_update(self, status: JobStatus) -> Json:
        """Return the JSON of a new status, including the stored content that this version does not know."""
        if self.original is None:
            return status.to_json()
        merged: Json = _merge(self.original, self.status.to_json(), status.to_json())
        return merged


def read_known_fields(model: type[T], data: Any) -> tuple[T, tuple[str, ...]]:
    """Parse `data` without its unknown fields, and return their dotted names too. Raises ValidationError."""
    try:
        return model.model_validate(data), ()
    except ValidationError as error:
        paths = [entry["loc"] for entry in error.errors() if entry["type"] in UNKNOWN_FIELD_ERRORS]
        if not paths:
            raise
    # Pydantic's `extra="ignore"` would also drop the keys of free-form blocks, such as training.model.config.
    known = copy.deepcopy(data)
    names = [_remove_field(known, path) for path in paths]
    return model.model_validate(known), tuple(dict.fromkeys(filter(None, names)))


def _remove_field(data: Any, location: tuple[int | str, ...]) -> str | None:
    """Remove the field at the location of a validation error, and return its dotted name."""
    *parents, name = location
    path = []
    for key in parents:
        if key in (data if isinstance(data, dict) else range(len(data))):  # Other parts name a member of a union.
            data = data[key]
            path.append(str(key))
    if name not in data:
        return None
    del data[name]
    return ".".join((*path, str(name)))


def read_status(stored: Json) -> StoredStatus:
    """Parse a status. An unreadable value counts as absent, and is reported if it is essential."""
    stored = unpack_status(stored)
    try:
        return StoredStatus(JobStatus.model_validate(stored))
    except ValidationError as error:
        errors = [entry for entry in error.errors() if entry["type"] not in UNKNOWN_FIELD_ERRORS]
    readable = JobStatus.remove_unreadable(flatten_fields(stored))
    status = JobStatus.model_validate(readable, extra="ignore")
    if "data" in stored.get("internal", ()):
        return StoredStatus(status, stored, "this version cannot read status.internal")
    for entry in errors:
        if entry["loc"][0] in ESSENTIAL_STATUS_FIELDS:
            field = ".".join(map(str, entry["loc"]))
            message = f"the status field {field} is {entry['input']!r:.80}, which this version cannot read"
            return StoredStatus(status, stored, message)
    # Unreadable values are not kept: this version could not update them, so they would become stale.
    return StoredStatus(status, _restore_groups(stored, readable))


def _restore_groups(stored: Json, readable: Json) -> Json:
    """Return the nested status `stored`, with the values of its known fields taken from the flat status `readable`."""
    result = {}
    for key, value in stored.items():
        if key in STATUS_GROUPS and isinstance(value, dict):
            result[key] = _restore_groups(value, readable)
        elif key not in STATUS_FIELDS:
            result[key] = value
        elif key in readable:
            result[key] = readable[key]
    return result


def _merge(stored: Any, before: Any, after: Any) -> Any:
    """Apply the change from `before` to `after` to `stored`, of which `before` is the known part."""
    if isinstance(stored, dict) and isinstance(before, dict) and isinstance(after, dict):
        merged = {key: value for key, value in stored.items() if key not in before} | after
        for key in after.keys() & before.keys() & stored.keys():
            merged[key] = _merge(stored[key], before[key], after[key])
        return merged
    if before == after:
        return stored
    if isinstance(stored, list) and isinstance(before, list) and isinstance(after, list) and len(stored) == len(before):
        return _merge_lists(stored, before, after)
    return after


def _merge_lists(stored: list[Any], before: list[Any], after: list[Any]) -> list[Any]:
    positions: dict[str, list[int]] = {}
    for position, entry in enumerate(before):
        positions.setdefault(_identify(entry), []).append(position)
    merged = []
    for entry in after:
        matches = positions.get(_identify(entry), [])
        if len(matches) > 1:
            matches = [position for position in matches if before[position] == entry]
        if matches:
            entry = _merge(stored[matches[0]], before[matches[0]], entry)
        merged.append(entry)
    return merged


def _identify(entry: Any) -> str:
    if not isinstance(entry, dict):
        return repr(entry)
    return repr([entry[name] for name in IDENTITY_FIELDS if name in entry] or entry)
