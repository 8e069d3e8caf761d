"""Converts between the whole status and its stored form, in which the details are one opaque string.

`kubectl describe` prints every field, and the details of one failure alone fill 35 lines. See
docs/design/control-loop.md.
"""

from typing import Any

from ciuic_api.records import decode_data, encode_data

Json = dict[str, Any]

MAX_DECODED_BYTES = 1536 * 1024
"""etcd has this limit for an object, so compression does not allow a larger status."""
RULE_FIELDS = ("ranksStarted", "hasEarlyEdit", "classError")
"""The CRD's transition rules read these fields of `internal`, so they are not packed."""
PACKED_FIELDS = ("failureHistory", "resume", "adapters", "launchMode", "stateSince", "readySpares")
PACKED_GROUP_FIELDS = {
    "progress": (
        "metrics",
        "recordsPerEpoch",
        "stepsPerEpoch",
        "stage",
        "stageStep",
        "lostSteps",
        "skippedSteps",
        "rollbacks",
        "ettrLastHour",
    ),
    "checkpoints": ("runStart", "stored", "restored", "saves", "onRestart", "storeLimitation", "unsavedSteps"),
}
"""Add new details to `InternalState` instead. After a rollback, an operator would not pack other unknown fields."""
PUBLISHED_FAILURES = 3
PUBLISHED_FAILURE_FIELDS = ("reason", "cause", "at", "rank", "node", "recoveredSeconds")
"""These fields of the newest failures are moved from the packed history to `recentFailures`."""


def split_status(status: Json) -> tuple[Json, Json]:
    """Return the visible fields of a status and its details, both nested like the status."""
    visible, details = _split_fields(status, PACKED_FIELDS)
    for group, names in PACKED_GROUP_FIELDS.items():
        visible[group], details[group] = _split_fields(status.get(group, {}), names)
    details["internal"], visible["internal"] = _split_fields(status.get("internal", {}), RULE_FIELDS)
    return visible, details


def _split_fields(fields: Json, names: tuple[str, ...]) -> tuple[Json, Json]:
    others = dict(fields)
    named = {name: others.pop(name) for name in names if name in fields}
    return others, named


def pack_status(status: Json) -> Json:
    """Return a status as it is stored. Details that are unreadable are kept as they are."""
    stored, details = split_status(unpack_status(status))
    if history := details.get("failureHistory"):
        details["failureHistory"] = history[:-PUBLISHED_FAILURES]
        stored["recentFailures"] = []
        for failure in history[-PUBLISHED_FAILURES:]:
            packed, published = _split_fields(failure, PUBLISHED_FAILURE_FIELDS)
            details["failureHistory"].append(packed)
            stored["recentFailures"].append(published)
    stored["internal"]["data"] = details["internal"].get("data") or encode_data(details)
    return stored


def unpack_status(stored: Json) -> Json:
    """Reverse `pack_status`. A status without readable details is returned as it is."""
    internal = stored.get("internal")
    if not isinstance(internal, dict) or "data" not in internal:
        return stored
    details = decode_data(internal["data"], Json, MAX_DECODED_BYTES) or {}
    status = details | stored
    for group in (*PACKED_GROUP_FIELDS, "internal"):
        if not isinstance(details.get(group), dict):
            return stored
        status[group] = details[group] | stored.get(group, {})
    del status["internal"]["data"]
    recent = status.pop("recentFailures", ())
    for packed, published in zip(reversed(details.get("failureHistory", ())), reversed(recent), strict=False):
        packed.update(published)
    return status
