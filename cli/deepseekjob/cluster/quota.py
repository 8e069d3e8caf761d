"""Reads the ResourceQuotas and LimitRanges of a namespace. Those that the user may not read count as absent."""

from contextlib import suppress

from ciuic_api.schema import parse_quantity
from deepseekjob.errors import ApiRejectedError, NotFoundError

from .kube import Cluster, Json


def read_free_quota(cluster: Cluster, resource: str) -> float | None:
    """Return what is left of a resource such as `limits.cpu`, or None if no quota for all pods limits it."""
    amounts = []
    for quota in _list_readable(cluster, "resourcequotas"):
        spec = quota["spec"]
        used = quota.get("status", {}).get("used", {})
        if resource in spec.get("hard", {}) and not spec.get("scopes") and not spec.get("scopeSelector"):
            amounts.append(float(parse_quantity(spec["hard"][resource]) - parse_quantity(used.get(resource, "0"))))
    return min(amounts, default=None)


def list_limit_rules(cluster: Cluster) -> list[Json]:
    rules = (rule for item in _list_readable(cluster, "limitranges") for rule in item["spec"]["limits"])
    return [rule for rule in rules if rule["type"] in ("Container", "Pod")]


def requires_cpu_limit(cluster: Cluster) -> bool:
    """Return whether a quota refuses pods without a CPU limit, and no LimitRange gives them one."""
    if read_free_quota(cluster, "limits.cpu") is None:
        return False
    return not any("cpu" in rule.get("default", {}) for rule in list_limit_rules(cluster))


def _list_readable(cluster: Cluster, plural: str) -> list[Json]:
    with suppress(NotFoundError, ApiRejectedError):
        return cluster.list_objects(f"/api/v1/namespaces/{cluster.namespace}/{plural}")
    return []
