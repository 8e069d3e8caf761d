"""The schedulers that can admit a job as a whole, with one adapter module each.

A job asks each of its schedulers for admission through one object, its *group*: a Workload or a PodGroup. The lifecycle
is the same for all of them, and is driven by the planner's admission rules:

1. The job has no pods. The operator records the scheduler in the status, and only then creates the group.
2. The scheduler admits the group. Schedulers are asked one after another, in the order of `SCHEDULERS`, because a
   later one may reserve nodes as soon as it sees its group.
3. The operator creates the pods as members of every group, and keeps the groups up to date.
4. If a group is evicted, deleted or outdated, the job saves a final checkpoint and its pods are deleted. Only then is
   the admission given back, so that the job never uses resources that the scheduler has promised to another job. An
   eviction is handled in the same step whether the job is running, suspended, finished or being deleted.
5. When the job ends, its groups are finished or deleted.

An adapter holds everything that differs between schedulers, and no code outside this package names one. It does no
I/O, so the planner and the kubectl plugin can both use it. A job that asks for no scheduler has no group and no
adapter: the default scheduler places its pods one by one, and the planner's capacity rules prevent deadlocks.
"""

import json
from collections.abc import Iterator

from .adapter import AnyScheduler, Request, Topology
from .kueue import KUEUE
from .native import NATIVE
from .volcano import VOLCANO

SCHEDULERS: dict[str, AnyScheduler] = {scheduler.name: scheduler for scheduler in (KUEUE, VOLCANO, NATIVE)}
GANG_SCHEDULER_NAMES = tuple(name for name, scheduler in SCHEDULERS.items() if scheduler.places_pods)
GANG_SCHEDULERS_BY_POD_NAME = {item.scheduler_name: name for name, item in SCHEDULERS.items() if item.scheduler_name}
"""Maps a pod's `schedulerName` to the value of `gangScheduler`."""
LABEL_DOMAINS = tuple(domain for scheduler in SCHEDULERS.values() for domain in scheduler.label_domains)
BRIEF_GATES = frozenset(gate for scheduler in SCHEDULERS.values() for gate in scheduler.brief_gates)
ANNOTATION_PREFIXES = tuple(prefix for scheduler in SCHEDULERS.values() for prefix in scheduler.annotation_prefixes)


def select_schedulers(request: Request) -> tuple[AnyScheduler, ...]:
    """Return the schedulers that must admit a job, in the order in which they do."""
    return tuple(scheduler for scheduler in SCHEDULERS.values() if scheduler.is_requested(request))


def find_topology(request: Request, scheduler: AnyScheduler) -> Topology | None:
    """Return the topology that a scheduler must apply. If a job uses several schedulers, only the first one does."""
    if select_schedulers(request)[:1] != (scheduler,):
        return None
    return _find_requested_topology(request)


def encode_fixed_settings(request: Request, scheduler: AnyScheduler) -> str:
    """Encode the settings that cannot change while a job's group exists.

    Unset ones are omitted, so more can be added.
    """
    topology = find_topology(request, scheduler)
    settings = scheduler.get_fixed_settings(request) | {"topology": topology and [topology.key, topology.mode]}
    return json.dumps({name: value for name, value in settings.items() if value is not None}, sort_keys=True)


def _find_requested_topology(request: Request) -> Topology | None:
    annotated = (scheduler.read_topology(request) for scheduler in SCHEDULERS.values())
    return request.topology or next(filter(None, annotated), None)


def find_scheduling_errors(request: Request) -> Iterator[str]:
    """Yield an error for each scheduling setting that would have no effect."""
    selected = select_schedulers(request)
    topology = _find_requested_topology(request)
    if request.queue is not None and all(scheduler.get_queue(request) != request.queue for scheduler in selected):
        advice = "; ".join(scheduler.queue_advice for scheduler in SCHEDULERS.values() if scheduler.queue_advice)
        yield f"spec.scheduling.queue is {request.queue}, but no scheduler of the job uses it; {advice}"
    if selected and request.pod_spec.get("nodeName"):
        yield "spec.podTemplate sets nodeName, which bypasses the scheduler; use nodeSelector instead"
    for scheduler in selected:
        if scheduler.scheduler_name and request.pod_spec.get("schedulerName") == "default-scheduler":
            yield (
                "spec.podTemplate sets schedulerName to default-scheduler, which ignores"
                f" {scheduler.name}'s {scheduler.kind}s; remove it"
            )
    if not selected and topology is not None:
        settings = ", or ".join(scheduler.setting for scheduler in SCHEDULERS.values())
        yield f"the topology {topology.key} needs a scheduler that applies it; set {settings}"
    for scheduler in SCHEDULERS.values():
        yield from scheduler.find_errors(request, find_topology(request, scheduler))
