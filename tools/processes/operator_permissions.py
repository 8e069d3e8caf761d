"""The permissions that the operator needs. Tests compare them with its API calls and with the roles of the chart."""

from dataclasses import dataclass
from typing import Literal

from ciuic_api import GROUP, PLURAL
from ciuic_api.device_claims import CLAIM_TEMPLATES, CLAIMS, DEVICE_CLASSES
from ciuic_api.names import LEASE_NAME
from ciuic_api.records import RECORD_PLURAL
from ciuic_api.schedulers import SCHEDULERS
from ciuic_api.spec.job_class import CLASSES
from ciuic_api.verdicts import NODE_RECORD_NAME, NODE_RECORDS
from ciuic_operator.connections.kube.client import CONFIG_MAPS, GROUPS, LABEL_WEBHOOK_NAME, NETWORK_POLICIES, WEBHOOKS


@dataclass(frozen=True, kw_only=True)
class Rule:
    """The chart must grant this RBAC rule to the operator."""

    group: str
    resource: str
    verbs: tuple[str, ...]
    scope: Literal["cluster", "release", "lease"] = "cluster"
    """The scope selects a ClusterRole, a Role in the release namespace, or a Role in the Lease's namespace."""
    names: tuple[str, ...] = ()
    """The rule is limited to these resourceNames. `<release>` stands for the name prefix that the chart sets."""
    optional: bool = False
    """Whether the chart grants the rule only if a feature that is off by default is turned on."""


RULES = (
    Rule(group=GROUP, resource=PLURAL, verbs=("get", "list", "watch", "delete")),
    Rule(group=GROUP, resource=CLASSES.plural, verbs=("list",)),
    Rule(group=GROUP, resource=f"{PLURAL}/status", verbs=("patch",)),
    Rule(group=GROUP, resource=RECORD_PLURAL, verbs=("get", "create", "patch")),
    Rule(group=GROUP, resource=NODE_RECORDS.plural, verbs=("create",)),
    Rule(group=GROUP, resource=NODE_RECORDS.plural, verbs=("get", "update"), names=(NODE_RECORD_NAME,)),
    Rule(group="", resource="pods", verbs=("get", "list", "watch", "create", "patch", "delete")),
    Rule(group="", resource="nodes", verbs=("list", "watch")),
    *(Rule(group=r.group, resource=r.plural, verbs=("list", "watch", "create", "patch", "delete")) for r in GROUPS),
    *(
        Rule(group=scheduler.resource.group, resource=f"{scheduler.resource.plural}/status", verbs=("patch",))
        for scheduler in SCHEDULERS.values()
        if scheduler.has_quota
    ),
    *(
        Rule(group=resource.group, resource=resource.plural, verbs=("list",))
        for scheduler in SCHEDULERS.values()
        for resource in scheduler.listed_resources
    ),
    *(Rule(group=r.group, resource=r.plural, verbs=("get",)) for r in (CLAIMS, CLAIM_TEMPLATES, DEVICE_CLASSES)),
    Rule(group="", resource="events", verbs=("create", "list")),
    Rule(group="", resource="namespaces", verbs=("get",), names=("kube-system",)),
    Rule(group="authentication.k8s.io", resource="tokenreviews", verbs=("create",)),
    Rule(group=WEBHOOKS.group, resource=WEBHOOKS.plural, verbs=("get", "patch"), names=(LABEL_WEBHOOK_NAME,)),
    # RBAC cannot restrict create by name, because the name is not known at authorization time.
    Rule(group="coordination.k8s.io", resource="leases", verbs=("create",), scope="lease"),
    Rule(group="coordination.k8s.io", resource="leases", verbs=("get", "update"), scope="lease", names=(LEASE_NAME,)),
    Rule(group=NETWORK_POLICIES.group, resource=NETWORK_POLICIES.plural, verbs=("create",), optional=True),
    # The ConfigMaps of Ascend's device plugin are in the Lease's namespace.
    Rule(group="", resource=CONFIG_MAPS.plural, verbs=("list", "watch"), scope="lease", optional=True),
    Rule(group="", resource="pods", verbs=("get", "list", "patch"), scope="release"),
    Rule(group="", resource="secrets", verbs=("create",), scope="release"),
    Rule(
        group="",
        resource="secrets",
        verbs=("get", "update"),
        scope="release",
        names=(
            "<release>-agent-server-ca",
            "<release>-agent-server-ca-state",
            "<release>-path-key",
            "<release>-metrics-token",
        ),
    ),
)
