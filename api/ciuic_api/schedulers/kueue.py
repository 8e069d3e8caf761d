"""The adapter for Kueue. A job with a queue label gets one Workload, which covers its rank pods and spares.

Kueue has no controller for DeepSeekJobs, so this module does what Kueue does for the job types that it supports
itself: it chooses the priority, passes on admission gates, applies the assigned flavors to pods, reports readiness, and
gives back the quota. See docs/design/placement.md.
"""

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from ciuic_api import names
from ciuic_api.names import Resource
from ciuic_api.plurals import format_count

from .adapter import (
    Context,
    Eviction,
    Group,
    GroupOperation,
    Json,
    ListObjects,
    Request,
    Scheduler,
    SchedulerError,
    Topology,
    TopologyMode,
    describe_placement,
    find_condition,
    select_placement_fields,
)

DOMAIN = "kueue.x-k8s.io"
PREFIX = f"{DOMAIN}/"
LABEL_QUEUE = f"{PREFIX}queue-name"
LABEL_PRIORITY_CLASS = f"{PREFIX}priority-class"
LABEL_MAX_SECONDS = f"{PREFIX}max-exec-time-seconds"
DEFAULT_PRIORITY_CLASS = "default"
"""If this WorkloadPriorityClass exists, a job without the label gets it, even if its pods have a PriorityClass."""
ANNOTATION_GATES = f"{PREFIX}admission-gated-by"
"""Lists the controllers that keep a job from being admitted. Each removes its name when it is done."""
PROVISIONING_PREFIX = f"provreq.{PREFIX}"
"""Job annotations with this prefix are the parameters of Kueue's ProvisioningRequests."""
TOPOLOGY_ANNOTATIONS = {mode: f"{PREFIX}podset-{mode.lower()}-topology" for mode in TopologyMode}
"""These pod template annotations are Kueue's own way to write `spec.scheduling.topology`."""
TOPOLOGY_GATE = f"{PREFIX}topology"
POD_ADMISSION_GATE = f"{PREFIX}admission"

RESOURCE_FLAVORS = Resource(DOMAIN, "v1beta2", "resourceflavors")
WORKLOAD_PRIORITY_CLASSES = Resource(DOMAIN, "v1beta2", "workloadpriorityclasses")
PRIORITY_CLASSES = Resource("scheduling.k8s.io", "v1", "priorityclasses")

POD_SET = "ranks"
"""Rank pods and spares share one pod set, so that they get the same resource flavor and topology domain."""
PREEMPTED = "Preempted"
REQUEUED_AT_ONCE = (PREEMPTED, "NodeFailures")
"""After an eviction for any other reason, Kueue decides when the Workload returns to its queue."""
HOSTNAME_LABEL = "kubernetes.io/hostname"


class Readiness(enum.StrEnum):
    """The reasons of a Workload's PodsReady condition, which Kueue uses to choose a timeout."""

    WAIT_FOR_START = "WaitForStart"
    STARTED = "Started"
    WAIT_FOR_RECOVERY = "WaitForRecovery"
    RECOVERED = "Recovered"

    @property
    def is_ready(self) -> bool:
        return self in (Readiness.STARTED, Readiness.RECOVERED)

    def advance(self, is_ready: bool) -> "Readiness":
        """Return the reason that follows this one, given whether the pods are ready now."""
        if is_ready == self.is_ready:
            return self
        if not is_ready:
            return Readiness.WAIT_FOR_RECOVERY
        return Readiness.STARTED if self is Readiness.WAIT_FOR_START else Readiness.RECOVERED


@dataclass(frozen=True, kw_only=True)
class Workload(Group):
    readiness: Readiness = Readiness.WAIT_FOR_START
    priority_class: str | None = None
    """The name of the WorkloadPriorityClass, or None if the priority has another source."""
    default_class: str | None = None
    """The WorkloadPriorityClass that it should have if its job names none."""
    gates: tuple[str, ...] = ()
    avoid_nodes: tuple[str, ...] = ()
    """The nodes that the user had excluded when the Workload was created."""


class Kueue(Scheduler[Workload]):
    name = "Kueue"
    kind = "Workload"
    resource = Resource(DOMAIN, "v1beta2", "workloads")
    installation = "install Kueue 0.17 or later"
    listed_resources = (RESOURCE_FLAVORS, WORKLOAD_PRIORITY_CLASSES, PRIORITY_CLASSES)
    label_domains = (DOMAIN,)
    annotation_prefixes = (PROVISIONING_PREFIX, ANNOTATION_GATES)
    brief_gates = (TOPOLOGY_GATE,)
    places_pods = False
    has_quota = True
    queue_advice = f"for a Kueue queue, use the job label {LABEL_QUEUE} instead"

    # ---- Settings

    @property
    def setting(self) -> str:
        return f"the job label {LABEL_QUEUE}"

    def is_requested(self, request: Request) -> bool:
        return bool(request.labels.get(LABEL_QUEUE))

    def get_queue(self, request: Request) -> str | None:
        return request.labels.get(LABEL_QUEUE)

    def read_topology(self, request: Request) -> Topology | None:
        annotations = _get_pod_annotations(request)
        for mode, name in TOPOLOGY_ANNOTATIONS.items():
            if annotations.get(name):
                return Topology.model_construct(key=annotations[name], mode=mode)
        return None

    def find_errors(self, request: Request, topology: Topology | None) -> Iterator[str]:
        max_seconds = str(request.labels.get(LABEL_MAX_SECONDS, ""))
        if self.is_requested(request) and max_seconds and not (max_seconds.isdecimal() and int(max_seconds)):
            yield f'label {LABEL_MAX_SECONDS} is "{max_seconds}"; use a number of seconds, such as "86400"'
        for key in request.pod_metadata.get("labels") or ():
            if key.startswith(PREFIX):
                yield (
                    f"spec.podTemplate has the label {key}, but Kueue admits the job as a whole;"
                    " move it to the job's labels"
                )
        annotations = _get_pod_annotations(request)
        for key in annotations:
            if key not in TOPOLOGY_ANNOTATIONS.values():
                yield f"spec.podTemplate has the annotation {key}, which is not supported; remove it"
            elif request.topology is not None or len(annotations) > 1:
                yield f"spec.podTemplate has the annotation {key}, but the job has another topology; keep only one"

    def get_fixed_settings(self, request: Request) -> Json:
        labels = {name: request.labels.get(name) for name in (LABEL_QUEUE, LABEL_MAX_SECONDS)}
        return labels | _get_provisioning_parameters(request)

    def describe_demand(self, pod_spec: Json, size: int) -> Json:
        return describe_placement(pod_spec)

    # ---- Observation and decisions

    def read_group(self, body: Json, **identity: Any) -> Workload:
        spec = body["spec"]
        status = body.get("status") or {}
        assignment = _get_assignment(status)
        annotations = body["metadata"].get("annotations", {})
        priority = spec.get("priorityClassRef", {})
        priority_class = priority["name"] if priority.get("kind") == "WorkloadPriorityClass" else None
        ready = find_condition(status, "PodsReady") or find_condition(status, "PodsReady", "False")
        eviction = None
        if evicted := find_condition(status, "Evicted"):
            eviction = Eviction(message=evicted.get("message", ""), is_preemption=evicted.get("reason") == PREEMPTED)
        return Workload(
            size=assignment.get("count", spec["podSets"][0]["count"]),
            demand=describe_placement(spec["podSets"][0].get("template", {}).get("spec", {})),
            admitted=bool(find_condition(status, "Admitted")),
            message=_explain_wait(spec, status),
            reserved=bool(find_condition(status, "QuotaReserved")),
            eviction=eviction,
            finished=bool(find_condition(status, "Finished")),
            status=status,
            readiness=next((known for known in Readiness if known == ready.get("reason")), Readiness.WAIT_FOR_START),
            priority_class=priority_class,
            default_class=priority_class if priority_class == DEFAULT_PRIORITY_CLASS else None,
            gates=_parse_gates(annotations),
            assigned_nodes=frozenset(_list_assigned_nodes(assignment.get("topologyAssignment", {}))),
            avoid_nodes=names.parse_node_names(annotations.get(names.ANNOTATION_AVOID, "")),
            **identity,
        )

    async def complete_group(self, group: Workload, list_objects: ListObjects) -> Workload:
        if group.reserved or group.finished:  # Its priority no longer follows the cluster's default.
            return group
        return replace(group, default_class=await _find_default_class(list_objects))

    def is_outdated(self, request: Request, group: Workload) -> bool:
        # Kueue pins pods to their assigned nodes, so a pod can leave a node only through a new admission.
        newly_avoided = {*request.avoid_nodes} - {*group.avoid_nodes}
        return group.size < request.max_nodes or bool(group.assigned_nodes & newly_avoided)

    def plan_update(
        self, request: Request, group: Workload, *, is_idle: bool, is_ready: bool | None
    ) -> GroupOperation | None:
        # These changes are worth the Workload's place in the queue, but not its admission.
        has_other_request = (group.size, group.avoid_nodes) != (count_pods(request), request.avoid_nodes)
        gates = {*_parse_gates(request.annotations)}
        has_new_gate = not gates.issubset(group.gates)  # Kueue accepts a gate only in a new Workload.
        if is_idle and not group.reserved and (has_other_request or has_new_gate):
            return GroupOperation.DELETE
        if group.admitted and is_ready is not None and is_ready != group.readiness.is_ready:
            return GroupOperation.SET_READY if is_ready else GroupOperation.SET_NOT_READY
        # Kueue lets a Workload with quota change its priority class, but not get its first one or lose it.
        named_class = _get_priority_class(request)
        can_set_priority = not group.reserved or (group.priority_class and named_class)
        if group.priority_class != (named_class or group.default_class) and can_set_priority:
            return GroupOperation.SET_PRIORITY
        if not gates.issuperset(group.gates):  # This comes last, so that it is admitted with the right priority.
            return GroupOperation.REMOVE_GATES
        return None

    def list_unapplied_settings(self, request: Request, group: Workload) -> list[str]:
        messages = []
        if group.size < count_pods(request):
            admitted = format_count(group.size - request.max_nodes, "spare")
            messages.append(f"watchdog.spares is {request.spares}, but Kueue admitted {admitted}.")
        if not group.reserved:
            return messages
        if (group.priority_class is None) != ((_get_priority_class(request) or group.default_class) is None):
            messages.append(f"The label {LABEL_PRIORITY_CLASS} was added or removed after the admission.")
        if not {*_parse_gates(request.annotations)}.issubset(group.gates):
            messages.append(f"The annotation {ANNOTATION_GATES} got a new gate after the admission.")
        return messages

    def explain_gates(self, gates: set[str]) -> str | None:
        if POD_ADMISSION_GATE not in gates:
            return None
        return (
            "Kueue admitted the job, but is also queuing each of its pods. Ask an administrator to add"
            " DeepSeekJob.v1alpha1.ciuic.io to Kueue's integrations.externalFrameworks (see docs/jobs/scheduling.md),"
            " then suspend and resume the job."
        )

    # ---- Manifests

    async def build_group(self, context: Context) -> Json:
        request = context.request
        topology_request: Json = {"podIndexLabel": names.LABEL_QUOTA_INDEX}
        if context.topology is not None:
            topology_request[context.topology.mode.lower()] = context.topology.key
        # Environment variables are left out, because more people can read Workloads than pods.
        template = select_placement_fields(context.pod["spec"], ("name", "image", "resources", "restartPolicy"))
        pod_set = {
            "name": POD_SET,
            "count": count_pods(request),
            "template": {"spec": template},
            "topologyRequest": topology_request,
        }
        spec = {"queueName": self.get_queue(request), "podSets": [pod_set], **await _resolve_priority(context)}
        if max_seconds := request.labels.get(LABEL_MAX_SECONDS):
            spec["maximumExecutionTimeSeconds"] = int(max_seconds)
        annotations = {**_get_provisioning_parameters(request), names.ANNOTATION_AVOID: ",".join(request.avoid_nodes)}
        if gates := _parse_gates(request.annotations):
            annotations[ANNOTATION_GATES] = ",".join(gates)
        return {"metadata": {"labels": {f"{PREFIX}job-uid": context.job_uid}, "annotations": annotations}, "spec": spec}

    async def build_patch(self, context: Context, group: Workload, operation: GroupOperation) -> Json:
        match operation:
            case GroupOperation.SET_PRIORITY:
                return {"spec": {"priorityClassRef": None, **await _resolve_priority(context)}}
            case GroupOperation.REMOVE_GATES:
                kept = [gate for gate in _parse_gates(context.request.annotations) if gate in group.gates]
                return {"metadata": {"annotations": {ANNOTATION_GATES: ",".join(kept) or None}}}
            case GroupOperation.SET_READY | GroupOperation.SET_NOT_READY:
                ready = _describe_readiness(group.readiness.advance(operation is GroupOperation.SET_READY))
                return {"status": _set_conditions(group.status, context.now, PodsReady=ready)}
            case GroupOperation.RELEASE:
                return {"status": _build_release(group.status, context.now)}
            case GroupOperation.FINISH:
                finished = (True, "Succeeded" if context.has_succeeded else "Failed", context.job_message)
                return {"status": _set_conditions(group.status, context.now, Finished=finished)}
        raise AssertionError(f"a Workload does not support {operation}")

    async def build_membership(self, context: Context, group: Workload, quota_index: int | None) -> Json:
        pod_spec = context.pod["spec"]
        labels = {f"{PREFIX}podset": POD_SET, names.LABEL_QUOTA_INDEX: str(quota_index)}
        annotations = {f"{PREFIX}workload": context.group_name}
        node_selector: dict[str, str] = {}
        tolerations = list(pod_spec.get("tolerations", ()))
        for update in await _list_pod_updates(context, group):
            labels |= update.get("labels", {})
            annotations |= update.get("annotations", {})
            node_selector |= update.get("nodeSelector", {})
            tolerations += [entry for entry in update.get("tolerations", ()) if entry not in tolerations]
        spec: Json = {"nodeSelector": node_selector, "tolerations": tolerations}
        if "topologyAssignment" in _get_assignment(group.status):
            # The pod is gated until Kueue has selected the domain for its quota index.
            spec["schedulingGates"] = [*pod_spec.get("schedulingGates", ()), {"name": TOPOLOGY_GATE}]
            if context.topology is not None:
                annotations[TOPOLOGY_ANNOTATIONS[context.topology.mode]] = context.topology.key
            else:
                annotations[f"{PREFIX}podset-unconstrained-topology"] = "true"
        return {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}


def count_pods(request: Request) -> int:
    """Return the number of pods that a job needs quota for. An elastic job keeps the quota for its full size."""
    return request.max_nodes + request.spares


def _get_pod_annotations(request: Request) -> dict[str, str]:
    annotations = request.pod_metadata.get("annotations") or {}
    return {key: str(value) for key, value in annotations.items() if key.startswith(PREFIX)}


def _get_priority_class(request: Request) -> str | None:
    return request.labels.get(LABEL_PRIORITY_CLASS) or None


def _parse_gates(annotations: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of the gates. Kueue checks them when the Workload is created."""
    text = annotations.get(ANNOTATION_GATES, "").strip()
    return tuple(gate.strip() for gate in text.split(",")) if text else ()


def _get_provisioning_parameters(request: Request) -> dict[str, str]:
    return {key: value for key, value in request.annotations.items() if key.startswith(PROVISIONING_PREFIX)}


def _get_assignment(status: Json) -> Json:
    """Return the flavors and topology of an admitted Workload's only pod set."""
    return next(iter(status.get("admission", {}).get("podSetAssignments", ())), {})


def _explain_wait(spec: Json, status: Json) -> str | None:
    if not spec.get("active", True):
        cause = find_condition(status, "Evicted").get("message", "The Workload is deactivated")
        return f"{cause}; set its spec.active to true to continue"
    if not find_condition(status, "QuotaReserved"):
        return find_condition(status, "QuotaReserved", "False").get("message")
    checks = [check for check in status.get("admissionChecks", ()) if check["state"] != "Ready"]
    messages = [f"admission check {check['name']} is {check['state']}: {check['message']}" for check in checks]
    return "; ".join(message.rstrip(": ") for message in messages) or None


def _list_assigned_nodes(topology: Json) -> Iterator[str]:
    if topology.get("levels", ())[-1:] != [HOSTNAME_LABEL]:
        return
    for part in topology["slices"]:
        values = part["valuesPerLevel"][-1]
        hosts = values.get("individual") or {"roots": [values["universal"]]}
        yield from (f"{hosts.get('prefix', '')}{root}{hosts.get('suffix', '')}" for root in hosts["roots"])


async def _find_default_class(list_objects: ListObjects) -> str | None:
    existing = {item["metadata"]["name"] for item in await list_objects(WORKLOAD_PRIORITY_CLASSES)}
    return DEFAULT_PRIORITY_CLASS if DEFAULT_PRIORITY_CLASS in existing else None


async def _resolve_priority(context: Context) -> Json:
    """Return a Workload's priority fields from the job's label, Kueue's default class, the pods' class or the
    cluster's default class."""
    name = _get_priority_class(context.request) or await _find_default_class(context.list_objects)
    source = f"the label {LABEL_PRIORITY_CLASS}"
    resource = WORKLOAD_PRIORITY_CLASSES
    kind = "WorkloadPriorityClass"
    if name is None:
        name = context.request.pod_spec.get("priorityClassName")
        source = "podTemplate.spec.priorityClassName"
        resource = PRIORITY_CLASSES
        kind = "PriorityClass"
    for item in await context.list_objects(resource):
        if item["metadata"]["name"] == name or (not name and item.get("globalDefault")):
            reference = {"group": resource.group, "kind": kind, "name": item["metadata"]["name"]}
            return {"priorityClassRef": reference, "priority": item["value"]}
    if name:
        raise SchedulerError(f"{source} is {name}, but no {kind} has that name; see `kubectl get {resource.plural}`")
    return {"priority": 0}


async def _list_pod_updates(context: Context, workload: Workload) -> list[Json]:
    """List the changes that the assigned flavors and the admission checks make to pods, as Kueue's PodSetUpdates."""
    flavors = {item["metadata"]["name"]: item.get("spec", {}) for item in await context.list_objects(RESOURCE_FLAVORS)}
    updates = []
    for name in sorted({*_get_assignment(workload.status).get("flavors", {}).values()}):
        if name not in flavors:
            raise SchedulerError(f"Kueue assigned the ResourceFlavor {name}, which no longer exists")
        updates.append({**flavors[name], "nodeSelector": flavors[name].get("nodeLabels", {})})
    for check in workload.status.get("admissionChecks", ()):
        updates += check.get("podSetUpdates", ())
    return updates


def _describe_readiness(readiness: Readiness) -> tuple[bool, str, str]:
    return readiness.is_ready, readiness, "All pods are ready" if readiness.is_ready else "Not all pods are ready"


def _build_release(status: Json, now: datetime) -> Json:
    """Build the status patch that frees the quota of an evicted Workload."""
    evicted = find_condition(status, "Evicted")
    reason = evicted.get("reason", "")
    message = evicted.get("message", "")
    past_seconds = status.get("accumulatedPastExecutionTimeSeconds", 0)
    if admitted_at := find_condition(status, "Admitted").get("lastTransitionTime"):
        past_seconds += max(0, int((now - datetime.fromisoformat(admitted_at)).total_seconds()))
    conditions = _set_conditions(
        status,
        now,
        Requeued=(reason in REQUEUED_AT_ONCE, reason, message),
        QuotaReserved=(False, "Pending", message),
        Admitted=(False, "NoReservation", "The workload has no reservation"),
        PodsReady=_describe_readiness(Readiness.WAIT_FOR_START),
    )
    return conditions | {"admission": None, "accumulatedPastExecutionTimeSeconds": past_seconds}


def _set_conditions(status: Json, now: datetime, **changes: tuple[bool, str, str]) -> Json:
    """Return the complete list of conditions, because a merge patch replaces lists."""
    conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
    timestamp = now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    for kind, (active, reason, message) in changes.items():
        conditions[kind] = {
            "type": kind,
            "status": str(active),
            "reason": str(reason),
            "message": message,
            "lastTransitionTime": find_condition(status, kind, str(active)).get("lastTransitionTime", timestamp),
        }
    return {"conditions": list(conditions.values())}


KUEUE = Kueue()
