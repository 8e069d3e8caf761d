"""Rewrites a rejection by the API server as a message about the fields of the user's file."""

import json
import re
from typing import Any

from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH
from deepseekjob.cluster.kube import Json
from deepseekjob.errors import ApiRejectedError


def suggest_spec_path(document: Json) -> str:
    """Return advice for a job whose checkpoint label was not converted, or "" if the job has no such label."""
    path = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if not path:
        return ""
    return (
        f"\nThe label {ANNOTATION_CHECKPOINT_PATH} needs a running operator with the chart value webhook.enabled=true."
        f"\nAlternatively, remove the label and set:\n\n  spec:\n    checkpoint:\n      path: {path}\n"
    )


def explain_rejection(error: ApiRejectedError, document: Json) -> str:
    """Rewrite a rejection by the API server as a message that names the fields in the user's file."""
    label = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if label and any(field.startswith("metadata.labels") and str(label) in message for field, message in error.causes):
        problem = f"the API server rejected the label {ANNOTATION_CHECKPOINT_PATH}: a URL is not a valid label value."
        return problem + suggest_spec_path(document)
    if error.code == 409:
        return "\n".join(_format_conflict(field, message) for field, message in error.causes) or str(error)
    if error.code == 403 and not error.causes:
        return f"permission denied: {error}"
    messages = [
        _format_cause(field, message, document)
        for field, message in error.causes
        if "some validation rules were not checked" not in message
    ]
    return "\n".join(messages) or _strip_policy_prefix(str(error))


def _format_conflict(field: str, message: str) -> str:
    other = message.partition('"')[2].partition('"')[0] or "another client"
    return f"{field.lstrip('.')} was last set by {other}; use --force-conflicts to overwrite it"


def _format_value(document: Json, field: str) -> str:
    """Return the scalar at a path such as `spec.alerts[0].receiver` as JSON, or "" if there is none."""
    value: Any = document
    try:
        for key in re.findall(r"\w+", field):
            value = value[int(key) if isinstance(value, list) else key]
    except (LookupError, TypeError, ValueError):
        return ""
    if not isinstance(value, str | int | float):
        return ""
    return json.dumps(value, ensure_ascii=False)


def _format_cause(field: str, message: str, document: Json) -> str:
    """Rewrite a validation cause such as `Invalid value: -1: must be ...` as `spec.nodes is -1: must be ...`."""
    head, _, rest = message.partition(": ")
    if head == "Invalid value" and rest:
        value, separator, detail = rest.partition(": ")
        detail = detail.replace(f"{field} in body should", "it must")
        if separator and value in ('"integer"', '"number"', '"string"', '"boolean"', '"array"', '"object"'):
            # Kubernetes 1.34 and older report the field's type instead of its value.
            value = _format_value(document, field)
            return f"{field} is {value}: {detail}" if value else detail
        if separator and value not in ("", "object", "null") and " " not in value:
            return f"{field} is {value}: {detail}"
        return rest.removeprefix("object: ")
    if head == "Required value":
        return f"{field} is missing"
    if field not in ("", "<nil>"):
        message = f"{field}: {message}"
    return _strip_policy_prefix(message)


def _strip_policy_prefix(message: str) -> str:
    """Strip the prefix that names the admission policy or webhook from a denial message."""
    return re.split("denied (?:the )?request: ", message, maxsplit=1)[-1]
