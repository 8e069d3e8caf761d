"""The interface that every scheduler adapter implements, and the types that it exchanges with the operator."""

import enum
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from decimal import ROUND_CEILING
from typing import Annotated, Any, Generic, TypeVar

from pydantic import Field

from ciuic_api.names import Resource
from ciuic_api.schema import Schema, parse_quantity

Json = dict[str, Any]
ListObjects = Callable[[Resource], Awaitable[Sequence[Json]]]
"""Lists all objects of a cluster-scoped resource. The list is empty if the API is not installed."""

PLACEMENT_FIELDS = (
    "affinity",
    "nodeSelector",
    "overhead",
    "priorityClassName",
    "resourceClaims",
    "resources",
    "runtimeClassName",
    "tolerations",
    "topologySpreadConstraints",
)
"""These pod fields and the containers' resources determine which quota and nodes a pod can use."""


class SchedulerError(ValueError):
    """The job refers to something that the scheduler does not have. The message is shown to the user."""


class TopologyMode(enum.StrEnum):
    REQUIRED = "Required"
    PREFERRED = "Preferred"


class Topology(Schema):
    """Places all pods in one topology domain, such as a rack. Requires Kueue or a gang scheduler."""

    key: Annotated[str, Field(min_length=1, max_length=253)]
    """The node label that identifies the domain. With Volcano and without Kueue, it is the name of a HyperNode tier."""
    mode: TopologyMode = TopologyMode.REQUIRED
    """`Required` waits until one domain has room for all pods. `Preferred` uses several domains if necessary."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """Everything that an adapter may know about a job."""

    labels: Mapping[str, str]
    annotations: Mapping[str, str]
    """The job's annotations. Only those that begin with an adapter's `annotation_prefixes` are certain to be
    included."""
    gang_scheduler: str | None
    queue: str | None
    topology: Topology | None
    pod_template: Mapping[str, Any]
    """The job's pod template, or an empty mapping if it is invalid."""
    nodes: int
    """The current number of rank pods, which is below `max_nodes` while an elastic job is shrunk."""
    max_nodes: int
    spares: int
    avoid_nodes: tuple[str, ...] = ()

    @property
    def pod_metadata(self) -> Mapping[str, Any]:
        return self.pod_template.get("metadata") or {}

    @property
    def pod_spec(self) -> Mapping[str, Any]:
        return self.pod_template.get("spec") or {}


@dataclass(frozen=True, kw_only=True)
class Eviction:
    """A scheduler's demand that the job give up its admission."""

    message: str
    is_preemption: bool = False
    """Whether the resources go to another job."""


@dataclass(frozen=True, kw_only=True)
class Group:
    """The observed state of the object with which a job asks one scheduler for admission."""

    name: str
    settings: str
    """The job's settings when the group was created, from `encode_fixed_settings`. Webhooks may change the group
    itself."""
    demand: Json = field(default_factory=dict)
    """The resources that the group's spec reserves, in the form of `Scheduler.describe_demand`."""
    deleting: bool = False
    size: int
    """The number of pods that the quota covers or, without a quota, that must be placed together."""
    admitted: bool = True
    """Whether the job may create pods."""
    message: str | None = None
    """The scheduler's explanation of why the group is waiting."""
    reserved: bool = False
    """Whether the group holds quota, which it must release after an eviction. It may not be admitted yet."""
    eviction: Eviction | None = None
    finished: bool = False
    assigned_nodes: frozenset[str] = frozenset()
    """The nodes that topology-aware scheduling has chosen. An adapter reads their hostname labels, which the operator
    replaces with their names."""
    status: Json = field(default_factory=dict, compare=False, repr=False)
    """The object's status, which only its adapter reads."""


class GroupOperation(enum.Enum):
    CREATE = enum.auto()
    DELETE = enum.auto()
    RESIZE = enum.auto()
    """Set the group's size to the job's current number of nodes."""
    SET_PRIORITY = enum.auto()
    REMOVE_GATES = enum.auto()
    """Remove the admission gates that the job no longer has."""
    SET_READY = enum.auto()
    SET_NOT_READY = enum.auto()
    RELEASE = enum.auto()
    """Give up the quota of an evicted group, which returns it to its queue."""
    FINISH = enum.auto()


@dataclass(frozen=True, kw_only=True)
class Context:
    """The inputs from which an adapter builds a manifest or a patch."""

    request: Request
    job_uid: str
    group_name: str
    topology: Topology | None
    """The topology that this scheduler must apply."""
    pod: Json
    """The manifest of the pod that joins the group, or of a typical rank pod for CREATE and RESIZE. Otherwise it is
    empty."""
    has_succeeded: bool
    job_message: str
    now: datetime
    list_objects: ListObjects


GroupType = TypeVar("GroupType", bound=Group)


class Scheduler(ABC, Generic[GroupType]):
    """The adapter of one scheduler. The defaults describe a gang scheduler that `gangScheduler` selects."""

    name: str
    """The name in messages, in `spec.scheduling.gangScheduler` and in the job's status."""
    kind: str
    resource: Resource
    """The API of the scheduler's groups. It is watched from the first time that a job needs it."""
    installation: str
    """Tells an administrator how to get that API."""
    scheduler_name: str | None = None
    """The default `schedulerName` of the pods, if the default scheduler does not place them."""
    listed_resources: tuple[Resource, ...] = ()
    """The resources that the adapter passes to `list_objects`. The operator's RBAC rules follow from them."""
    label_domains: tuple[str, ...] = ()
    """Pods do not inherit job labels from these domains, because the scheduler would admit each pod separately."""
    annotation_prefixes: tuple[str, ...] = ()
    """The adapter reads the job annotations that begin with one of these."""
    brief_gates: tuple[str, ...] = ()
    """The scheduler removes these scheduling gates within seconds, so they do not make a pod unschedulable."""
    places_pods: bool = True
    """Whether the scheduler binds the pods to nodes itself, and explains in its group why it cannot."""
    has_quota: bool = False
    """Whether the job waits in a queue, and may then never have more pods than the size of its group.

    The adapter must support RELEASE and FINISH, which patch the group's status.
    """
    queue_advice: str | None = None
    """Tells the user how to put a job into one of the scheduler's queues."""
    silence_advice: str = "Check that the scheduler is running."
    """Tells the user what to do if the scheduler neither places the pods nor explains why."""

    def __repr__(self) -> str:
        return self.name

    # ---- Settings

    @property
    def setting(self) -> str:
        """The setting with which a job asks for this scheduler, as it is written in messages."""
        return f"spec.scheduling.gangScheduler: {self.name}"

    def is_requested(self, request: Request) -> bool:
        return request.gang_scheduler == self.name

    def get_queue(self, request: Request) -> str | None:
        """Return the name of the job's queue in this scheduler."""
        return None

    def read_topology(self, request: Request) -> Topology | None:
        """Return a topology that the job requests in the scheduler's own notation."""
        return None

    def find_errors(self, request: Request, topology: Topology | None) -> Iterator[str]:
        """Yield an error for each setting that would have no effect.

        This is also called for jobs of other schedulers.
        """
        yield from ()

    def get_fixed_settings(self, request: Request) -> Json:
        """Return the scheduler's settings that cannot change without a new group. Those that are not set are None."""
        return {"queue": self.get_queue(request), "priorityClassName": request.pod_spec.get("priorityClassName")}

    def describe_demand(self, pod_spec: Json, size: int) -> Json:
        """Return what a group of `size` such pods must reserve. A new pod joins only a group with an equal `demand`."""
        return {}

    # ---- Observation and decisions

    @abstractmethod
    def read_group(self, body: Json, **identity: Any) -> GroupType:
        """Decode a group. `identity` has the fields that all kinds of groups store in the same way."""

    async def complete_group(self, group: GroupType, list_objects: ListObjects) -> GroupType:
        """Return a group with the facts from other objects that `plan_update` needs."""
        return group

    def is_outdated(self, request: Request, group: GroupType) -> bool:
        """Return whether a group must be replaced although its fixed settings are unchanged."""
        return False

    def plan_update(
        self, request: Request, group: GroupType, *, is_idle: bool, is_ready: bool | None
    ) -> GroupOperation | None:
        """Return the next change to a group that is not outdated.

        `is_idle` tells whether all pods have stopped, and `is_ready` whether all are running, or None if that is
        unknown.
        """
        return GroupOperation.RESIZE if group.size != request.nodes else None

    def list_unapplied_settings(self, request: Request, group: GroupType) -> list[str]:
        """Describe the settings that apply only from the next admission."""
        return []

    def explain_gates(self, gates: set[str]) -> str | None:
        """Explain a fault of the scheduler that the scheduling gates of an admitted job's pods reveal."""
        return None

    # ---- Manifests. These methods raise SchedulerError.

    @abstractmethod
    async def build_group(self, context: Context) -> Json:
        """Build the `spec` of a new group, and any additional `metadata`."""

    @abstractmethod
    async def build_patch(self, context: Context, group: GroupType, operation: GroupOperation) -> Json:
        """Build a merge patch of the `metadata`, `spec` or `status` for an operation other than CREATE and DELETE."""

    @abstractmethod
    async def build_membership(self, context: Context, group: GroupType, quota_index: int | None) -> Json:
        """Build the fields that make `context.pod` a member of an admitted group.

        They are merged like a pod template.
        """


AnyScheduler = Scheduler[Any]


def find_condition(status: Json, kind: str, value: str = "True") -> Json:
    """Return the condition of an object's status with this type and value, or an empty dictionary."""
    return next((c for c in status.get("conditions", ()) if (c["type"], c["status"]) == (kind, value)), {})


def select_placement_fields(pod_spec: Mapping[str, Any], container_fields: tuple[str, ...]) -> Json:
    """Return the PLACEMENT_FIELDS of a pod spec, and the given fields of its containers."""
    selected = {key: pod_spec[key] for key in PLACEMENT_FIELDS if pod_spec.get(key)}
    for key in ("containers", "initContainers"):
        if containers := pod_spec.get(key):
            selected[key] = [{name: item[name] for name in container_fields if name in item} for item in containers]
    return selected


def describe_placement(pod_spec: Mapping[str, Any]) -> Json:
    """Return a pod's requests and constraints in a form that is equal for pods that need the same quota and nodes.

    Containers without requests count too, because a LimitRange gives them some.
    """
    placement: Json = _normalize(select_placement_fields(pod_spec, ("name", "resources", "restartPolicy")))
    return placement


def _normalize(value: Any, key: str = "") -> Any:
    """Remove empty values and unify quantities, which controllers write differently. Also remove preferences and the
    exclusions of single nodes, which differ between the pods of one job and never widen its choice of nodes."""
    if key == "preferredDuringSchedulingIgnoredDuringExecution":
        return None
    if isinstance(value, list):
        return [item for item in map(_normalize, value) if item != {}]
    if not isinstance(value, dict):
        return value
    if key in ("requests", "limits", "overhead"):
        return normalize_amounts(value)
    if key == "nodeSelector":  # An empty label value is a constraint.
        return value
    if (value.get("key"), value.get("operator")) == ("metadata.name", "NotIn"):
        return {}
    items = {name: _normalize(item, name) for name, item in value.items()}
    return {name: item for name, item in items.items() if item not in (None, "", {}, [])}


def normalize_amounts(amounts: Mapping[str, Any]) -> dict[str, str]:
    """Round resources up to the units in which schedulers count: millicores for CPUs, and whole numbers for the
    others."""
    normalized = {}
    for name, amount in amounts.items():
        try:
            units = parse_quantity(str(amount)) * (1000 if name == "cpu" else 1)
            normalized[name] = str(units.to_integral_value(ROUND_CEILING).normalize())
        except (ValueError, ArithmeticError):
            normalized[name] = f"invalid: {amount}"
    return normalized
