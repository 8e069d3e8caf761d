"""These pure functions merge one pod template over another: the job's over its class's, and both over the operator's
pod."""

import copy
from typing import Any

LIST_KEYS = {
    "containers": "name",
    "initContainers": "name",
    "env": "name",
    "volumes": "name",
    "volumeMounts": "mountPath",
    "imagePullSecrets": "name",
    "resourceClaims": "name",
    "claims": "name",
}
"""These pod lists are merged by the given key, as in a strategic merge patch. Other lists are replaced by default."""
APPENDED_LISTS = ("add", "tolerations", "envFrom")
"""Capabilities, tolerations and sources of variables are added to those of the base."""


def merge_template(base: dict[str, Any], overrides: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `base` with overrides applied.

    Maps and keyed lists are merged, and other values are replaced.
    """
    result = copy.deepcopy(base)
    for key, value in overrides.items():
        old = result.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            result[key] = merge_template(old, value)
        elif key in LIST_KEYS and isinstance(old, list) and isinstance(value, list):
            result[key] = _merge_list(old, value, LIST_KEYS[key], exclusive=key in ("volumes", "resourceClaims"))
        elif key in APPENDED_LISTS and isinstance(old, list) and isinstance(value, list):
            result[key] = [*old, *(copy.deepcopy(item) for item in value if item not in old)]
        else:
            result[key] = copy.deepcopy(value)
    return result


def _merge_list(
    base: list[dict[str, Any]], overrides: list[dict[str, Any]], key: str, *, exclusive: bool
) -> list[dict[str, Any]]:
    """Merge two lists by key.

    With `exclusive`, an item with new fields replaces the old one, as a volume has only one source.
    """
    result = {item[key]: item for item in base}
    unkeyed = []
    for item in overrides:
        if not isinstance(item, dict) or key not in item:
            unkeyed.append(copy.deepcopy(item))  # The API server will reject it with a precise error.
            continue
        existing = result.get(item[key])
        # Replace env entries completely, because value and valueFrom are mutually exclusive.
        is_value = "value" in item or "valueFrom" in item
        if existing is not None and not is_value and (not exclusive or item.keys() <= existing.keys()):
            result[item[key]] = merge_template(existing, item)
        else:
            result[item[key]] = copy.deepcopy(item)
    return [*result.values(), *unkeyed]
