"""These pure functions merge the user's spec.podTemplate into the pod manifest that the operator builds."""

import copy
from typing import Any

LIST_KEYS = {
    "containers": "name",
    "initContainers": "name",
    "env": "name",
    "volumes": "name",
    "volumeMounts": "mountPath",
    "imagePullSecrets": "name",
}
"""These pod lists are merged by the given key, as in a strategic merge patch. Other lists are replaced by default."""
ADDED = ("add",)
"""Capabilities from the template are appended to those that the operator adds."""


def merged(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `base` with overrides applied. Maps and keyed lists are merged, and other values are replaced."""
    result = copy.deepcopy(base)
    for key, value in over.items():
        old = result.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            result[key] = merged(old, value)
        elif key in LIST_KEYS and isinstance(old, list) and isinstance(value, list):
            result[key] = _merged_list(old, value, LIST_KEYS[key], whole=key == "volumes")
        elif key in ADDED and isinstance(old, list) and isinstance(value, list):
            result[key] = [*old, *copy.deepcopy(value)]
        else:
            result[key] = copy.deepcopy(value)
    return result


def _merged_list(
    base: list[dict[str, Any]], over: list[dict[str, Any]], key: str, *, whole: bool
) -> list[dict[str, Any]]:
    """Merge two lists by key. With `exclusive`, an item with new fields replaces the old one, as a volume has only one source."""
    result = {item[key]: item for item in base}
    unkeyed = []
    for item in over:
        if not isinstance(item, dict) or key not in item:
            unkeyed.append(copy.deepcopy(item))  # The API server will reject it with a precise error.
            continue
        known = result.get(item[key])
        # Replace env entries completely, because value and valueFrom are mutually exclusive.
        is_value = "value" in item or "valueFrom" in item
        if known is not None and not is_value and (not whole or item.keys() <= known.keys()):
            result[item[key]] = merged(known, item)
        else:
            result[item[key]] = copy.deepcopy(item)
    return [*result.values(), *unkeyed]
