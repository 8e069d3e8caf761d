"""How a podTemplate is merged onto the pod that the operator builds. Pure; used by `manifests`."""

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
"""Lists that are merged by a key, as the API server does for pods; all others are replaced, but for these."""
ADDED = ("add",)
"""Capabilities from the template are appended to those that the operator adds."""


def merged(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """`over` merged onto a copy of `base`: maps by key, keyed lists by their key, the rest replaced."""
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
    """`whole`: what has other keys takes the place of what it is merged onto, as a volume has one source."""
    result = {item[key]: item for item in base}
    unkeyed = []
    for item in over:
        if not isinstance(item, dict) or key not in item:
            unkeyed.append(copy.deepcopy(item))  # the server refuses it in its own words
            continue
        known = result.get(item[key])
        # An env entry is replaced whole: a value beside a valueFrom would be refused.
        is_value = "value" in item or "valueFrom" in item
        if known is not None and not is_value and (not whole or item.keys() <= known.keys()):
            result[item[key]] = merged(known, item)
        else:
            result[item[key]] = copy.deepcopy(item)
    return [*result.values(), *unkeyed]
