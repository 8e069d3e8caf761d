"""This module creates the operator's components and connects them to each other without starting them."""

import functools
import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic_operator.agent_server.auth import Gate
from ciuic_operator.agent_server.certificates import Pair
from ciuic_operator.agent_server.server import Hub
from ciuic_operator.alerts.dispatcher import AlertDispatcher
from ciuic_operator.alerts.sender import AlertSender
from ciuic_operator.controller.creation_errors import Obstacles
from ciuic_operator.controller.execute import Execute
from ciuic_operator.controller.job_cache import Jobs
from ciuic_operator.controller.observe import Observe
from ciuic_operator.controller.reconcile import Reconciler
from ciuic_operator.controller.resync import Sweep
from ciuic_operator.core.clock import SteadyClock, machine_time
from ciuic_operator.core.model import Job, PodBody
from ciuic_operator.core.settings import Settings
from ciuic_operator.kube.client import NODES, PODS, Kube
from ciuic_operator.kube.events import Events
from ciuic_operator.kube.informer import Store, Watch
from ciuic_operator.kube.objects import POD_INDEXES, NodeRecord, PodRecord, node_record, pod_record
from ciuic_operator.pods.builder import Platform, rank_pod
from ciuic_operator.telemetry.metrics import Metrics
from ciuic_operator.telemetry.probes import SILENT_SECONDS, Check, progress

from . import planner


@dataclass(frozen=True, kw_only=True)
class Parts:
    hub: Hub
    reconciler: Reconciler
    sweep: Sweep
    alerts: AlertDispatcher
    events: Events
    pods: Watch[PodRecord]
    nodes: Watch[NodeRecord]
    checks: dict[str, Check]
    """The liveness probe runs these checks, keyed by name."""


def assemble(
    chosen: Settings, kube: Kube, held: Callable[[], bool], metrics: Metrics, cluster: str, authority: Pair
) -> Parts:
    """Create and connect all components. Callbacks refer to components created later, because dependencies are circular."""

    def pod_changed(before: PodRecord | None, after: PodRecord | None) -> None:
        if before is not None and (after is None or after.owner != before.owner):
            hub.forget_pod(before.owner, before.uid)
        if before is not None and after is not None and replace(before, version=after.version) == after:
            return
        for record in (before, after):
            if record is not None:
                wake_job_of(record)

    def wake_job_of(pod: PodRecord) -> None:
        # The lookup is by name because a job also waits for the pods of a deleted job that had the same name.
        if (uid := jobs.named(pod.namespace, pod.job)) is not None:
            reconciler.wake(uid)

    def node_changed(before: NodeRecord | None, after: NodeRecord | None) -> None:
        record = after or before
        assert record is not None
        if before is None or after is None or before.node != after.node:
            for pod in pods.by("node", record.node.name):
                wake_job_of(pod)

    def forget(job_uid: str) -> None:
        hub.forget_job(job_uid)
        observe.forget(job_uid)
        execute.forget(job_uid)
        obstacles.forget(job_uid)
        alerts.forget(job_uid)

    def render(job: Job, slot: int, incarnation: int) -> PodBody:
        return rank_pod(job, slot, incarnation, platform)

    platform = Platform(
        hub_url=chosen.hub_url,
        hub_ca_pem=authority.certificate_pem.decode(),
        cluster=cluster,
        chaos=chosen.chaos_allowed,
    )
    jobs = Jobs(default_image=chosen.trainer_image)
    obstacles = Obstacles(time.monotonic)
    pods: Store[PodRecord] = Store(POD_INDEXES, pod_changed)
    nodes: Store[NodeRecord] = Store({"name": lambda record: record.node.name}, node_changed)
    gate = Gate(
        review=kube.review_token,
        find_pod=pods.get,
        find_job=jobs.find_job,
        slot_pods=lambda job, slot: pods.by("slot", (job.namespace, job.name, slot)),
    )
    hub = Hub(
        admit=gate.admit,
        check=gate.check,
        may_direct=held,
        changed=lambda uid: reconciler.wake(uid),
        refused=metrics.refused,
    )
    events = Events(kube.create_event, machine_time)
    folder = Path(chosen.alerts_folder)
    couriers = [AlertSender(receiver, folder / receiver.name, metrics, machine_time) for receiver in chosen.receivers]
    alerts = AlertDispatcher(couriers, machine_time)
    observe = Observe(
        jobs=jobs,
        pods=pods,
        nodes=nodes,
        agents=hub.agents,
        hub_seconds=hub.running_seconds,
        list_jobs=kube.list_job_keys,
        read_pod=kube.get_pod,
        pod_events=kube.pod_events,
        obstacles=obstacles,
        cluster=cluster,
        receivers=chosen.receivers,
        max_correlated_backoff_seconds=chosen.max_correlated_backoff_seconds,
        hub=platform.hub,
        secret=hashlib.sha256(b"neighbours" + authority.key_pem).digest(),
        now=SteadyClock(),
    )
    execute = Execute(
        kube=kube,
        jobs=jobs,
        pods=pods,
        render=render,
        publish=hub.publish,
        obstacles=obstacles,
        events=events,
        metrics=metrics,
        persisted=alerts.observe,
    )
    reconciler = Reconciler(
        jobs=jobs,
        observe=observe,
        plan=planner.plan,
        execute=execute,
        events=events,
        metrics=metrics,
        read_job=kube.get_job,
        forget=forget,
    )
    sweep = Sweep(
        jobs=jobs,
        list_jobs=kube.list_job_keys,
        read_job=kube.get_job,
        seen=functools.partial(reconciler.job_seen, from_stream=False),
        gone=reconciler.job_gone,
    )
    pod_watch = Watch(
        "pods", pods, pod_record, functools.partial(kube.pages, PODS), functools.partial(kube.watch, PODS)
    )
    node_watch = Watch(
        "nodes", nodes, node_record, functools.partial(kube.pages, NODES), functools.partial(kube.watch, NODES)
    )
    ages = {"pods": pod_watch.age, "nodes": node_watch.age, "jobs": sweep.age}
    metrics.read_from(jobs=lambda: (p.job for p in jobs.all()), agents=lambda: hub.connected, ages=ages)

    def loops() -> str:
        stuck = reconciler.stuck(SILENT_SECONDS)
        return f"reconcile is stuck for jobs {', '.join(stuck[:4])}" if stuck else ""

    return Parts(
        hub=hub,
        reconciler=reconciler,
        sweep=sweep,
        alerts=alerts,
        events=events,
        pods=pod_watch,
        nodes=node_watch,
        checks={
            **{f"watch of {name}": progress(age) for name, age in ages.items()},
            "loops": loops,
            "lease": lambda: "" if held() else "not held",
        },
    )
