"""Makes `run -f` the successor of the kubectl commands that have sent an earlier version of a file.

Server-side apply removes a field only if the same field manager has applied it. So the entries of those commands in
`metadata.managedFields` are merged into ours first, as kubectl does when it changes to server-side apply. All other
entries stay, including that of our own patches, such as `runPolicy.suspend`. Their fields are kept, and a file that
contradicts them is a conflict.
"""

import functools
import json
from typing import Any

from ciuic_api import KIND

from .job_summary import get_annotations

Json = dict[str, Any]
FIELD_MANAGER = "kubectl-deepseek"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
"""`kubectl apply` compares a file with this annotation to find the fields that it must remove."""
APPLY_MANAGERS = ("kubectl-client-side-apply", "kubectl-last-applied")
JOB_FILE_MANAGERS = ("kubectl-create", "kubectl-replace")
"""These commands need a file for a job. A ConfigMap or a Secret can also come from their options."""


def take_over_fields(existing: Json) -> list[Json] | None:
    """Return `managedFields` in which we have applied all that earlier files have set, or None if that is so."""
    earlier, others = _split_entries(existing)
    if all(entry["manager"] == FIELD_MANAGER for entry in earlier):
        return None
    fields = functools.reduce(_unite, (entry["fieldsV1"] for entry in earlier))
    return [earlier[0] | {"manager": FIELD_MANAGER, "operation": "Apply", "fieldsV1": fields}, *others]


def update_last_applied(document: Json, existing: Json) -> Json:
    """Return the document with itself in kubectl's annotation, so that a later `kubectl apply` also removes fields."""
    _, others = _split_entries(existing)
    is_foreign = any(
        f"f:{LAST_APPLIED}" in entry["fieldsV1"].get("f:metadata", {}).get("f:annotations", {}) for entry in others
    )
    if is_foreign or LAST_APPLIED not in get_annotations(existing):
        return document
    annotations = {key: value for key, value in get_annotations(document).items() if key != LAST_APPLIED}
    text = json.dumps(_with_annotations(document, annotations), separators=(",", ":"), ensure_ascii=False, default=str)
    return _with_annotations(document, annotations | {LAST_APPLIED: text})


def _with_annotations(document: Json, annotations: dict[str, str]) -> Json:
    return document | {"metadata": document["metadata"] | {"annotations": annotations}}


def _split_entries(existing: Json) -> tuple[list[Json], list[Json]]:
    """Return the entries of `managedFields` that come from a file, and the others."""
    earlier: list[Json] = []
    others: list[Json] = []
    for entry in existing["metadata"].get("managedFields") or ():
        (earlier if _is_from_file(entry, existing.get("kind")) else others).append({"fieldsV1": {}} | entry)
    return earlier, others


def _is_from_file(entry: Json, kind: str | None) -> bool:
    manager = entry.get("manager")
    if entry.get("subresource"):
        return False
    if manager == FIELD_MANAGER:
        return bool(entry["operation"] == "Apply")
    if manager == "kubectl":  # Scripts also use `kubectl apply --server-side` to add only a label.
        return bool(entry["operation"] == "Apply" and entry.get("fieldsV1", {}).keys() - {"f:metadata"})
    return manager in APPLY_MANAGERS or (kind == KIND and manager in JOB_FILE_MANAGERS)


def _unite(first: Json, second: Json) -> Json:
    """Return the union of two sets of fields, which are trees of names."""
    return {key: _unite(first.get(key, {}), second.get(key, {})) for key in first | second}
