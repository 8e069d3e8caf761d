"""This module decodes Kueue Workloads and PodGroups, and builds the patches for a Workload's status.

The patches make the same changes as Kueue 0.17 makes for the job types that it supports itself.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

from ciuic_api import names
from ciuic_api.spec.scheduling import Scheduler
from ciuic_operator.core.groups import PREEMPTED, Group, Readiness
from ciuic_operator.core.status import seconds_since, timestamp

from .client import KUBERNETES_POD_GROUPS, VOLCANO_POD_GROUPS, WORKLOADS, JsonObject

RESOURCES = {
    Scheduler.KUEUE: WORKLOADS,
    Scheduler.VOLCANO: VOLCANO_POD_GROUPS,
    Scheduler.KUBERNETES: KUBERNETES_POD_GROUPS,
}
REQUEUED_AT_ONCE = (PREEMPTED, "NodeFailures")
"""After an eviction for any other reason, Kueue decides when the Workload returns to its queue."""
HOSTNAME_LABEL = "kubernetes.io/hostname"

_decode = msgspec.json.Decoder(dict[str, Any]).decode


@dataclass(frozen=True, kw_only=True, slots=True)
class GroupRecord:
    uid: str
    version: int
    namespace: str
    owner: str
    """This is the UID of the controller owner reference, or empty if there is none."""
    group: Group
    status: JsonObject

    @property
    def assignment(self) -> JsonObject:
        """Return the flavors and topology of an admitted Workload's only pod set."""
        return _get_assignment(self.status)


def parse_group(scheduler: Scheduler, raw: bytes | msgspec.Raw) -> GroupRecord:
    """Decode a scheduler's Workload or PodGroup from JSON."""
    body = _decode(raw)
    meta, spec, status = body["metadata"], body["spec"], body.get("status") or {}
    annotations = meta.get("annotations", {})
    if scheduler is Scheduler.KUEUE:
        fields = _read_workload(spec, status)
    elif scheduler is Scheduler.VOLCANO:
        message = _find_condition(status, "Unschedulable").get("message", "")
        fields = {"size": spec.get("minMember", 0), "message": message}
    else:
        message = _find_condition(status, "PodGroupInitiallyScheduled", "False").get("message", "")
        fields = {"size": spec["schedulingPolicy"].get("gang", {}).get("minCount", 0), "message": message}
    return GroupRecord(
        uid=meta["uid"],
        version=int(meta["resourceVersion"]),
        namespace=meta["namespace"],
        owner=next((owner["uid"] for owner in meta.get("ownerReferences", ()) if owner.get("controller")), ""),
        group=Group(
            name=meta["name"],
            spec_hash=annotations.get(names.ANNOTATION_GROUP_HASH, ""),
            deleting="deletionTimestamp" in meta,
            avoid_nodes=names.parse_node_names(annotations.get(names.ANNOTATION_AVOID, "")),
            **fields,
        ),
        status=status,
    )


def _read_workload(spec: JsonObject, status: JsonObject) -> dict[str, Any]:
    evicted, priority = _find_condition(status, "Evicted"), spec.get("priorityClassRef", {})
    reserved, assignment = bool(_find_condition(status, "QuotaReserved")), _get_assignment(status)
    ready = _find_condition(status, "PodsReady") or _find_condition(status, "PodsReady", "False")
    message = _find_condition(status, "QuotaReserved", "False").get("message", "")
    if reserved:
        checks = (check for check in status.get("admissionChecks", ()) if check["state"] != "Ready")
        message = "; ".join(f"admission check {c['name']} is {c['state']}: {c['message']}".rstrip(": ") for c in checks)
    if not spec.get("active", True):
        message = f"{evicted.get('message', 'The Workload is deactivated')}; set its spec.active to true to continue"
    return {
        "size": assignment.get("count", spec["podSets"][0]["count"]),
        "admitted": bool(_find_condition(status, "Admitted")),
        "message": message,
        "reserved": reserved,
        "eviction_reason": evicted.get("reason", ""),
        "eviction_message": evicted.get("message", ""),
        "finished": bool(_find_condition(status, "Finished")),
        "readiness": next((known for known in Readiness if known == ready.get("reason")), Readiness.WAIT_FOR_START),
        "priority_class": priority["name"] if priority.get("kind") == "WorkloadPriorityClass" else "",
        "assigned_nodes": frozenset(_list_assigned_nodes(assignment.get("topologyAssignment", {}))),
    }


def _get_assignment(status: JsonObject) -> JsonObject:
    return next(iter(status.get("admission", {}).get("podSetAssignments", ())), {})


def _list_assigned_nodes(topology: JsonObject) -> Iterator[str]:
    if topology.get("levels", ())[-1:] != [HOSTNAME_LABEL]:
        return
    for part in topology["slices"]:
        values = part["valuesPerLevel"][-1]
        hosts = values.get("individual") or {"roots": [values["universal"]]}
        yield from (f"{hosts.get('prefix', '')}{root}{hosts.get('suffix', '')}" for root in hosts["roots"])


def _find_condition(status: JsonObject, kind: str, value: str = "True") -> JsonObject:
    return next((c for c in status.get("conditions", ()) if (c["type"], c["status"]) == (kind, value)), {})


def build_readiness_patch(record: GroupRecord, readiness: Readiness, now: datetime) -> JsonObject:
    """Build the status patch that tells Kueue whether the job's pods are ready."""
    message = "All pods are ready" if readiness.is_ready else "Not all pods are ready"
    return _set_conditions(record, now, PodsReady=(readiness.is_ready, readiness, message))


def build_release_patch(record: GroupRecord, now: datetime) -> JsonObject:
    """Build the status patch that frees the quota of an evicted Workload."""
    reason, message = record.group.eviction_reason, record.group.eviction_message
    admitted_seconds = seconds_since(_find_condition(record.status, "Admitted").get("lastTransitionTime"), now)
    past_seconds = record.status.get("accumulatedPastExecutionTimeSeconds", 0) + max(0, int(admitted_seconds))
    conditions = _set_conditions(
        record,
        now,
        Requeued=(reason in REQUEUED_AT_ONCE, reason, message),
        QuotaReserved=(False, "Pending", message),
        Admitted=(False, "NoReservation", "The workload has no reservation"),
        PodsReady=(False, Readiness.WAIT_FOR_START, "Not all pods are ready"),
    )
    return conditions | {"admission": None, "accumulatedPastExecutionTimeSeconds": past_seconds}


def build_finish_patch(record: GroupRecord, succeeded: bool, message: str, now: datetime) -> JsonObject:
    """Build the status patch that frees a Workload's quota permanently."""
    return _set_conditions(record, now, Finished=(True, "Succeeded" if succeeded else "Failed", message))


def _set_conditions(record: GroupRecord, now: datetime, **changes: tuple[bool, str, str]) -> JsonObject:
    """Return the complete list of conditions, because a merge patch replaces lists."""
    conditions = {condition["type"]: condition for condition in record.status.get("conditions", ())}
    for kind, (active, reason, message) in changes.items():
        since = _find_condition(record.status, kind, str(active)).get("lastTransitionTime", timestamp(now))
        conditions[kind] = {
            "type": kind,
            "status": str(active),
            "reason": str(reason),
            "message": message,
            "lastTransitionTime": since,
        }
    return {"conditions": list(conditions.values())}
