"""This module decodes Kubernetes pods, nodes and reports of device health into compact records.

The decoder skips all fields that are not declared here, so a pod takes microseconds to parse and about a kilobyte to
store. Every text and list that a tenant can write is cut to a limit.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

import msgspec

from ciuic_api import names
from ciuic_api.schedulers import BRIEF_GATES
from ciuic_api.schedulers.kueue import HOSTNAME_LABEL
from ciuic_api.secret_formats import find_secrets, mask
from ciuic_operator.model.node_signals import NO_SIGNALS, Signal, SignalTable, Source, sort_signals
from ciuic_operator.model.world import Job, Node, Pod

MAX_MESSAGE_CHARACTERS = 4608
"""This leaves room for a container's termination message, which has at most 4,096 bytes."""
MAX_ANNOTATION_CHARACTERS = 32 * 1024
MAX_LISTED_NAMES = 256
MAX_GATES = 16


class _Json(msgspec.Struct, frozen=True, rename="camel"):
    pass


class _Owner(_Json, frozen=True):
    uid: str
    controller: bool = False


class _Meta(_Json, frozen=True):
    name: str
    uid: str
    resource_version: str
    namespace: str = ""
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    owner_references: tuple[_Owner, ...] = ()
    creation_timestamp: datetime | None = None
    deletion_timestamp: datetime | None = None
    deletion_grace_period_seconds: int | None = None


class _Waiting(_Json, frozen=True):
    reason: str = ""
    message: str = ""


class _Terminated(_Json, frozen=True):
    started_at: datetime | None = None
    finished_at: datetime | None = None
    exit_code: int = 0
    reason: str = ""
    message: str = ""


class _Running(_Json, frozen=True):
    started_at: datetime | None = None


class _State(_Json, frozen=True):
    running: _Running | None = None
    waiting: _Waiting | None = None
    terminated: _Terminated | None = None


class _DeviceHealth(_Json, frozen=True):
    resource_id: str = msgspec.field(name="resourceID")
    health: str = "Unknown"


class _ResourceStatus(_Json, frozen=True):
    name: str
    resources: tuple[_DeviceHealth, ...] = ()


class _Container(_Json, frozen=True):
    name: str
    restart_count: int = 0
    image_id: str = msgspec.field(default="", name="imageID")
    state: _State = _State()
    last_state: _State = _State()
    allocated_resources_status: tuple[_ResourceStatus, ...] = ()


class _Condition(_Json, frozen=True):
    type: str
    status: str
    reason: str = ""
    message: str = ""


class _PodStatus(_Json, frozen=True):
    phase: str = "Pending"
    reason: str = ""
    message: str = ""
    conditions: tuple[_Condition, ...] = ()
    container_statuses: tuple[_Container, ...] = ()
    init_container_statuses: tuple[_Container, ...] = ()


class _Gate(_Json, frozen=True):
    name: str


class _Quantities(_Json, frozen=True):
    gpus: str | None = msgspec.field(default=None, name="nvidia.com/gpu")


class _Resources(_Json, frozen=True):
    limits: _Quantities = _Quantities()


class _ContainerSpec(_Json, frozen=True):
    name: str = ""
    resources: _Resources = _Resources()
    restart_policy: str = ""


class _PodSpec(_Json, frozen=True):
    containers: tuple[_ContainerSpec, ...] = ()
    init_containers: tuple[_ContainerSpec, ...] = ()
    node_name: str = ""
    active_deadline_seconds: int | None = None
    scheduling_gates: tuple[_Gate, ...] = ()


class _Pod(_Json, frozen=True):
    metadata: _Meta
    spec: _PodSpec = _PodSpec()
    status: _PodStatus = _PodStatus()


class _Taint(_Json, frozen=True):
    key: str
    effect: str
    value: str = ""


class _NodeSpec(_Json, frozen=True):
    unschedulable: bool = False
    taints: tuple[_Taint, ...] = ()


class _NodeStatus(_Json, frozen=True):
    conditions: tuple[_Condition, ...] = ()
    allocatable: dict[str, str] = {}
    capacity: _Quantities = _Quantities()


class _Node(_Json, frozen=True):
    metadata: _Meta
    spec: _NodeSpec = _NodeSpec()
    status: _NodeStatus = _NodeStatus()


class _ConfigMap(_Json, frozen=True):
    metadata: _Meta
    data: dict[str, str] = {}


class _AscendDevices(msgspec.Struct, frozen=True, rename="pascal"):
    device_list: dict[str, str] | None = None


class _AscendReport(msgspec.Struct, frozen=True, rename="pascal"):
    device_info: _AscendDevices = _AscendDevices()


class _AscendFault(msgspec.Struct, frozen=True):
    npu_name: str = ""
    fault_level: str = ""
    fault_handling: str = ""
    """Newer versions of the plugin prefer this field to `fault_level`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PodRecord:
    uid: str
    version: int
    """The resourceVersion increases with each write to objects of the same kind."""
    namespace: str
    job: str
    """The job name comes from the pod label ciuic.io/job."""
    owner: str
    """This is the UID of the pod's controller owner reference, or empty if it has none."""
    pod: Pod
    ca_bundle_hash: int = 0

    def belongs_to(self, job: Job) -> bool:
        """Return whether this pod is one of the job's rank pods or spares.

        Anyone who can create a pod chooses its labels and owner references. They count only inside the job's own
        namespace, and only with an incarnation that the operator has issued.
        """
        return (
            (self.namespace, self.job, self.owner) == (job.namespace, job.name, job.uid)
            and self.pod.slot != names.NO_SLOT
            and 0 <= self.pod.incarnation < job.status.next_incarnation
        )


POD_INDEXES: Mapping[str, Callable[[PodRecord], Hashable]] = {
    "job": lambda record: (record.namespace, record.job),
    "slot": lambda record: (record.namespace, record.job, record.pod.slot),
    "node": lambda record: record.pod.node,
}
"""The indexes of the pod cache. Keys that come from labels include the namespace, which a tenant cannot forge."""


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeRecord:
    uid: str
    version: int
    node: Node
    namespace: str = ""
    hostname: str = ""
    """The value of the node's hostname label, which need not be its name."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AscendRecord:
    """The device faults that Ascend's device plugin reports for one node."""

    uid: str
    version: int
    namespace: str
    node: str
    signals: tuple[Signal, ...]


ASCEND_NAMESPACE = "kube-system"
ASCEND_LABEL = "mx-consumer-cim"
ASCEND_NAME_PREFIX = "mindx-dl-deviceinfo-"
"""Ascend's device plugin keeps one ConfigMap for each node, whose name follows the prefix."""
ASCEND_DEVICES_ANNOTATION = "huawei.com/AscendReal"

_decode_pod = msgspec.json.Decoder(_Pod).decode
_decode_node = msgspec.json.Decoder(_Node).decode
STOP_DEADLINE_SECONDS = 1
"""Setting a pod's activeDeadlineSeconds to this value is the only way to stop the pod without deleting it."""
UNREACHABLE_TAINTS = frozenset({"node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready"})
GPU_PRESENT_LABEL = "nvidia.com/gpu.present"
CONDITION_TAINT_PREFIX = "node.kubernetes.io/"
"""Taints with this prefix reflect temporary node conditions, not which workloads the node is reserved for."""


def hash_ca_bundle(pem: str) -> int:
    """Return a number that stands for a CA bundle within this process, so that the cache need not hold a copy for each
    pod."""
    return hash(pem)


def parse_pod(raw: bytes | msgspec.Raw) -> PodRecord:
    """Decode a pod from JSON. Raises msgspec.DecodeError if the input is not a valid pod."""
    pod = _decode_pod(raw)
    meta = pod.metadata
    return PodRecord(
        uid=meta.uid,
        version=int(meta.resource_version),
        namespace=meta.namespace,
        job=meta.labels.get(names.LABEL_JOB, ""),
        owner=next((_shorten(owner.uid) for owner in meta.owner_references if owner.controller), ""),
        ca_bundle_hash=hash_ca_bundle(meta.annotations.get(names.ANNOTATION_AGENT_SERVER_CA, "")),
        pod=_summarize_pod(pod),
    )


def _summarize_pod(pod: _Pod) -> Pod:
    """Return what the planner needs to know about a pod and its trainer container."""
    meta = pod.metadata
    container = _get_trainer_status(pod)
    init = _find_blocking_init_container(pod, container) or _Container(name="")
    waiting = init.state.waiting or container.state.waiting or _Waiting()
    terminated = container.state.terminated
    last_exit = terminated or container.last_state.terminated
    failed_starts, start_failed_at = _count_failed_starts(init, container)
    gates = tuple(gate.name for gate in pod.spec.scheduling_gates)
    return Pod(
        name=meta.name,
        uid=meta.uid,
        slot=names.parse_slot_label(meta.labels.get(names.LABEL_SLOT)),
        incarnation=_parse_number(meta.labels.get(names.LABEL_INCARNATION)),
        excluded_nodes=_read_names(meta, names.ANNOTATION_AVOID),
        server_identity=_shorten(meta.annotations.get(names.ANNOTATION_AGENT_SERVER, "")),
        quota_index=_parse_number(meta.labels.get(names.LABEL_QUOTA_INDEX)),
        gates=gates[:MAX_GATES],
        phase=pod.status.phase,
        node=pod.spec.node_name or None,
        deleting=meta.deletion_timestamp is not None,
        deletion_grace_seconds=meta.deletion_grace_period_seconds,
        deletion_deadline=meta.deletion_timestamp,
        created_at=meta.creation_timestamp,
        running_since=(container.state.running or _Running()).started_at,
        waiting_reason=waiting.reason,
        waiting_message=_shorten(waiting.message),
        init_container=init.name,
        init_error=_describe_exit(init) if _has_failed(init) else "",
        failed_starts=failed_starts,
        start_failed_at=start_failed_at,
        is_initializing=_is_initializing(pod),
        unschedulable=_explain_unschedulable(pod, gates),
        status_reason=pod.status.reason or _find_condition(pod, "DisruptionTarget", "True").reason,
        status_message=_shorten(pod.status.message.strip()),
        exit_message=_describe_exit(container),
        oom_killed=last_exit is not None and last_exit.reason == "OOMKilled",
        exit_code=terminated.exit_code if terminated is not None else None,
        ran_seconds=_measure_run_seconds(terminated),
        image_digest=container.image_id.partition("@")[2],
        restarts=container.restart_count,
        has_sidecars=_has_sidecars(pod),
        stop_requested=pod.spec.active_deadline_seconds == STOP_DEADLINE_SECONDS,
        gpus=sum(max(0, _parse_number(spec.resources.limits.gpus)) for spec in pod.spec.containers),
        device_states=tuple(
            (resource.name, device.resource_id, device.health)
            for resource in container.allocated_resources_status
            for device in resource.resources
            if device.health != "Healthy"
        ),
        ascend_devices=_read_names(meta, ASCEND_DEVICES_ANNOTATION),
    )


def replace_start_time(before: PodRecord | None, record: PodRecord, now: datetime) -> PodRecord:
    """Replace the kubelet's start time of the trainer container with the time at which the operator first saw it
    run."""
    if record.pod.running_since is None:
        return record
    since = now
    if before is not None and before.pod.restarts == record.pod.restarts:
        since = before.pod.running_since or now
    return replace(record, pod=replace(record.pod, running_since=since))


def _shorten(text: str) -> str:
    return text[:MAX_MESSAGE_CHARACTERS]


def _read_names(meta: _Meta, annotation: str) -> tuple[str, ...]:
    text = meta.annotations.get(annotation, "")[:MAX_ANNOTATION_CHARACTERS]
    return names.parse_node_names(text)[:MAX_LISTED_NAMES]


def _measure_run_seconds(terminated: _Terminated | None) -> float:
    if terminated is None or terminated.started_at is None or terminated.finished_at is None:
        return 0.0
    return (terminated.finished_at - terminated.started_at).total_seconds()


def _explain_unschedulable(pod: _Pod, gates: tuple[str, ...]) -> str:
    condition = _find_condition(pod, "PodScheduled", "False")
    if condition.reason == "SchedulingGated" and BRIEF_GATES.issuperset(gates):
        return ""  # A scheduler removes its gate within seconds, and the condition can outlast any gate.
    return _shorten(condition.message)


def parse_node(raw: bytes | msgspec.Raw, table: SignalTable = NO_SIGNALS) -> NodeRecord:
    """Decode a node from JSON. Raises msgspec.DecodeError if the input is not a valid node."""
    node = _decode_node(raw)
    ready = next((c.status == "True" for c in node.status.conditions if c.type == "Ready"), False)
    unreachable = any(t.key in UNREACHABLE_TAINTS and t.effect == "NoExecute" for t in node.spec.taints)
    meta = node.metadata
    matches = (
        *(table.match(Source.CONDITION, condition.type, condition.status) for condition in node.status.conditions),
        *(table.match(Source.LABEL, key, value) for key, value in meta.labels.items()),
        *(table.match(Source.TAINT, taint.key, taint.value) for taint in node.spec.taints),
    )
    signals = sort_signals(signal for signal in matches if signal is not None)
    return NodeRecord(
        uid=meta.uid,
        version=int(meta.resource_version),
        hostname=meta.labels.get(HOSTNAME_LABEL, ""),
        node=Node(
            name=meta.name,
            ready=ready,
            unreachable=unreachable,
            cordoned=node.spec.unschedulable,
            signals=signals,
            gpus=max(0, _parse_number(node.status.capacity.gpus)),
            traits=_list_traits(node, signals),
        ),
    )


def _list_traits(node: _Node, signals: tuple[Signal, ...]) -> tuple[str, ...]:
    """Return the lasting taints and the extended resources, which show what kind of workloads a node is for."""
    termination_taints = {signal.name for signal in signals if signal.notice_seconds is not None}
    traits = sorted(
        f"{taint.key}:{taint.effect}"
        for taint in node.spec.taints
        if not taint.key.startswith(CONDITION_TAINT_PREFIX) and taint.key not in termination_taints
    )
    traits += sorted(name for name in node.status.allocatable if "/" in name)
    # A node whose GPUs come from DRA has no extended resource that tells it from a node without GPUs.
    if node.metadata.labels.get(GPU_PRESENT_LABEL) == "true":
        traits.append(GPU_PRESENT_LABEL)
    return tuple(traits)


def parse_ascend_devices(raw: bytes | msgspec.Raw, table: SignalTable) -> AscendRecord:
    """Decode a ConfigMap of Ascend's device plugin. Raises msgspec.DecodeError if it has an unknown format."""
    config_map = msgspec.json.decode(raw, type=_ConfigMap)
    meta = config_map.metadata
    report = msgspec.json.decode(config_map.data.get("DeviceInfoCfg") or "{}", type=_AscendReport)
    states = _list_ascend_states(report.device_info.device_list or {})
    matches = (table.match(Source.ASCEND, name, level, device) for name, level, device in states)
    return AscendRecord(
        uid=meta.uid,
        version=int(meta.resource_version),
        namespace=meta.namespace,
        node=meta.name.removeprefix(ASCEND_NAME_PREFIX),
        signals=sort_signals({signal for signal in matches if signal is not None}),
    )


def _list_ascend_states(lists: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each list, a fault level if the list has them, and a device.

    Only the list of faults is JSON.
    """
    for name, text in lists.items():
        if name.endswith("-Fault"):
            faults = msgspec.json.decode(text or "null", type=list[_AscendFault] | None)
            yield from ((name, fault.fault_handling or fault.fault_level, fault.npu_name) for fault in faults or ())
        else:
            yield from ((name, "", device) for device in text.split(",") if device)


def _get_trainer_status(pod: _Pod) -> _Container:
    matches = (c for c in pod.status.container_statuses if c.name == names.CONTAINER)
    return next(matches, _Container(name=names.CONTAINER))


def _has_sidecars(pod: _Pod) -> bool:
    statuses = (*pod.status.container_statuses, *pod.status.init_container_statuses)
    running = {status.name for status in statuses if status.state.running} - {names.CONTAINER}
    return bool(running) and not any(
        spec.name in running and spec.resources.limits.gpus for spec in pod.spec.containers
    )


def _is_initializing(pod: _Pod) -> bool:
    sidecars = {spec.name for spec in pod.spec.init_containers if spec.restart_policy == "Always"}
    running = (init for init in pod.status.init_container_statuses if init.state.running)
    return any(init.name not in sidecars and not _has_failed(init) for init in running)


def _find_blocking_init_container(pod: _Pod, trainer: _Container) -> _Container | None:
    """Return the first init container that is waiting or has failed, unless the trainer is past initialization."""
    state = trainer.state
    if state.running or state.terminated or (state.waiting and state.waiting.reason not in ("PodInitializing", "")):
        return None
    stopped = (init for init in pod.status.init_container_statuses if not init.state.running)
    return next((init for init in stopped if init.state.waiting or _has_failed(init)), None)


def _count_failed_starts(init: _Container, trainer: _Container) -> tuple[int, datetime | None]:
    """Return how often the container that keeps a pod from running has failed, and when it last did."""
    failing = init if _has_failed(init) else trainer
    last_exit = failing.state.terminated or failing.last_state.terminated
    is_first_agent_exit = failing is trainer and trainer.restart_count == 0  # The operator may have ordered it.
    if last_exit is None or not _has_failed(failing) or failing.state.running or is_first_agent_exit:
        return 0, None
    return failing.restart_count + 1, last_exit.finished_at


def _has_failed(container: _Container) -> bool:
    terminated = container.state.terminated or container.last_state.terminated
    return terminated is not None and terminated.exit_code != 0


def _find_condition(pod: _Pod, kind: str, status: str) -> _Condition:
    """Return the condition with this type and status, or an empty one."""
    for condition in pod.status.conditions:
        if (condition.type, condition.status) == (kind, status):
            return condition
    return _Condition(type="", status="")


def _parse_number(text: str | None) -> int:
    return int(text) if text is not None and text.isdecimal() else -1


def _describe_exit(container: _Container) -> str:
    terminated = container.state.terminated or container.last_state.terminated
    if terminated is None:
        return ""
    summary = f"{terminated.reason or 'Terminated'}, exit code {terminated.exit_code}"
    if message := terminated.message.strip():
        # No agent has masked the message of an init container, or that of a container that was killed.
        return _shorten(f"{summary}: {mask(message, find_secrets(message))}")
    return summary
