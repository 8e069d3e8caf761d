"""This module creates the operator's components and connects them to each other without starting them."""

import functools
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ciuic_api.names import Resource
from ciuic_api.status.job import JobStatus
from ciuic_operator.connections.agent_server.auth import Authenticator, Claim
from ciuic_operator.connections.agent_server.rotation import CertificateRotator
from ciuic_operator.connections.agent_server.server import AgentServer
from ciuic_operator.connections.clock import SteadyClock, system_time
from ciuic_operator.connections.kube.client import ALL_NAMESPACES, CONFIG_MAPS, NODES, PODS, JobKey, Kube, Page
from ciuic_operator.connections.kube.events import EventRecorder
from ciuic_operator.connections.kube.informer import ObjectCache, R, Watch
from ciuic_operator.connections.kube.objects import (
    ASCEND_NAMESPACE,
    POD_INDEXES,
    AscendRecord,
    NodeRecord,
    PodRecord,
    parse_ascend_devices,
    parse_node,
    parse_pod,
    replace_start_time,
)
from ciuic_operator.connections.settings import Settings
from ciuic_operator.connections.tenant_limits import TenantLimits
from ciuic_operator.controller.accepted_specs import AcceptedSpecs
from ciuic_operator.controller.claims import ClaimCache
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache, JobIntake, Resync
from ciuic_operator.controller.move_permits import MovePermits
from ciuic_operator.controller.node_health import NodeHealth
from ciuic_operator.controller.observe import CreationErrors, Observer
from ciuic_operator.controller.pod_collector import PodCollector
from ciuic_operator.controller.reconcile import Reconciler
from ciuic_operator.controller.scheduling import GroupController
from ciuic_operator.model.node_signals import Source
from ciuic_operator.model.plan import PodBody
from ciuic_operator.model.world import Job, World
from ciuic_operator.outputs.alerts.dispatcher import AlertDispatcher
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.outputs.metrics import GpuSeries, Metrics, UnmanagedSeries, VerdictSeries
from ciuic_operator.outputs.probes import STALL_TIMEOUT_SECONDS, Check, make_progress_check
from ciuic_operator.outputs.records.recorder import Recorder
from ciuic_operator.outputs.records.verdict_publisher import VerdictPublisher
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod

from . import planner


@dataclass(frozen=True, kw_only=True)
class Components:
    agent_server: AgentServer
    reconciler: Reconciler
    intake: JobIntake
    resync: Resync
    collector: PodCollector
    alerts: AlertDispatcher
    events: EventRecorder
    recorder: Recorder
    verdicts: VerdictPublisher
    watches: list[Watch[Any]]
    list_pods: Callable[[], list[PodRecord]]
    """Returns the pods whose agents connect to this operator."""
    list_active_jobs: Callable[[], set[JobKey]]
    """Returns the jobs that have unfinished pods."""
    checks: dict[str, Check]
    """The liveness probe runs these checks, keyed by name."""


def build_components(
    config: Settings,
    kube: Kube,
    is_leader: Callable[[], bool],
    metrics: Metrics,
    cluster: str,
    rotator: CertificateRotator,
) -> Components:
    """Create and connect all components.

    Callbacks refer to components created later, because dependencies are circular.
    """

    platform = Platform(server_url=config.agent_server_url, cluster=cluster, chaos=config.chaos_allowed)
    now = SteadyClock()

    # ---- The caches. A change wakes the reconcile loops of the jobs that it concerns.

    def pod_changed(before: PodRecord | None, after: PodRecord | None) -> None:
        if before is not None and (after is None or after.owner != before.owner):
            agent_server.forget_pod(before.owner, before.uid)
        if before is not None and after is not None and replace(before, version=after.version) == after:
            return
        for record in (before, after):
            if record is not None:
                collector.assess(record.uid)
                wake_job_of(record)

    def wake_job_of(pod: PodRecord) -> None:
        # The lookup is by name because a job also waits for the pods of a deleted job that had the same name.
        if (uid := jobs.find_uid(pod.namespace, pod.job)) is not None:
            reconciler.wake(uid)

    def wake_jobs_on(node: str) -> None:
        for record in pods.by_index("node", node):
            collector.assess(record.uid)
            if not (record.pod.has_terminated and record.owner in jobs.finished):
                wake_job_of(record)

    def node_changed(before: NodeRecord | None, after: NodeRecord | None) -> None:
        record = after or before
        assert record is not None
        if before is None or after is None or before.node != after.node:
            wake_jobs_on(record.node.name)

    def ascend_devices_changed(before: AscendRecord | None, after: AscendRecord | None) -> None:
        known_signals = before.signals if before is not None else ()
        if after is not None and after.signals != known_signals:
            wake_jobs_on(after.node)

    jobs = JobCache(default_image=config.trainer_image, agent_image=config.agent_image)
    pods: ObjectCache[PodRecord] = ObjectCache(
        POD_INDEXES,
        pod_changed,
        is_owned=lambda pod: jobs.has_job(pod.namespace, pod.owner),
        merge=lambda before, record: replace_start_time(before, record, now()),
    )
    nodes: ObjectCache[NodeRecord] = ObjectCache({"name": lambda record: record.node.name}, node_changed)
    ascend_devices: ObjectCache[AscendRecord] = ObjectCache(
        {"node": lambda record: record.node}, ascend_devices_changed
    )
    pod_watches = {namespace: _build_pod_watch(kube, namespace, pods, jobs) for namespace in kube.namespaces}
    node_watch = _build_watch(kube, "nodes", NODES, nodes, functools.partial(parse_node, table=config.node_signals))
    watches: list[Watch[Any]] = [*pod_watches.values(), node_watch]
    if config.node_signals.uses(Source.ASCEND):
        parse = functools.partial(parse_ascend_devices, table=config.node_signals)
        watches.append(_build_watch(kube, "Ascend devices", CONFIG_MAPS, ascend_devices, parse, ASCEND_NAMESPACE))
    node_health = NodeHealth(nodes, ascend_devices, config.node_signals, config.max_flagged_percent)
    collector = PodCollector(
        find_pod=pods.get,
        is_node_lost=lambda name: any(record.node.unreachable for record in nodes.by_index("name", name)),
        delete_pod=kube.delete_pod,
        server_identity=platform.server_url,
    )

    # ---- The outputs besides the status.

    recorder = Recorder(kube, lambda uid: agent_server.agents(uid), now)
    verdicts = VerdictPublisher(kube, config.verdict_policy, lambda name: bool(nodes.by_index("name", name)), now)
    events = EventRecorder(kube.create_event, system_time)
    alerts_dir = Path(config.alerts_dir)
    senders = [AlertSender(receiver, alerts_dir / receiver.name, metrics, system_time) for receiver in config.receivers]
    alerts = AlertDispatcher(senders, system_time)

    # ---- The agent server.

    async def record_exit(claim: Claim) -> bool:
        record = await authenticator.identify(claim)
        collector.record_exit(record)
        return record.pod.has_sidecars

    authenticator = Authenticator(
        review=kube.review_token,
        find_pod=pods.get,
        find_job=jobs.find_job,
        slot_pods=lambda job, slot: pods.by_index("slot", (job.namespace, job.name, slot)),
    )
    limits = TenantLimits(metrics.record_cpu_delay)
    agent_server: AgentServer = AgentServer(
        limits=limits,
        on_drop=functools.partial(metrics.record_drop, "agents"),
        admit=authenticator.admit,
        check=authenticator.check,
        is_leader=is_leader,
        on_change=lambda uid, urgent: reconciler.wake(uid, urgent),
        on_rejection=metrics.record_rejection,
        on_metrics=recorder.add_metrics,
        on_exit=record_exit,
    )

    # ---- The reconcile loops.

    def render(job: Job, slot: int, incarnation: int) -> PodBody:
        return build_rank_pod(job, slot, incarnation, platform)

    def render_new_pod(job: Job, slot: int, incarnation: int) -> PodBody:
        # Verdicts, signals and the CA change, so they are left out of the groups of schedulers, which cannot be
        # changed.
        bad_nodes = dict.fromkeys((*verdicts.get_bad_nodes(job.namespace), *node_health.list_avoided_nodes()))
        current = replace(platform, server_ca_pem=rotator.ca_bundle)
        return build_rank_pod(job, slot, incarnation, current, tuple(bad_nodes))

    def record_pass(world: World, status: JobStatus) -> None:
        recorder.observe(world, status)
        verdicts.observe(world, status)

    def retire(job_uid: str) -> None:
        release(job_uid)
        alerts.retire(job_uid)
        recorder.retire(job_uid)

    def forget(job_uid: str) -> None:
        release(job_uid)
        alerts.forget(job_uid)
        recorder.forget(job_uid)

    def release(job_uid: str) -> None:
        agent_server.forget_job(job_uid)
        observer.forget(job_uid)
        executor.forget(job_uid)
        creation_errors.forget(job_uid)
        groups.forget(job_uid)

    creation_errors = CreationErrors(time.monotonic)
    groups = GroupController(
        kube=kube, render=render, wake=lambda uid: reconciler.wake(uid), now=system_time, has_job=jobs.has_job
    )
    observer = Observer(
        jobs=jobs,
        pods=pods,
        nodes=nodes,
        node_health=node_health,
        move_permits=MovePermits(config.min_signal_seconds, config.max_moving_pods),
        agents=agent_server.agents,
        server_uptime=agent_server.uptime_seconds,
        list_jobs=kube.list_job_keys,
        read_pod=kube.get_pod,
        pod_events=kube.pod_events,
        schedulers=groups.observe,
        claims=ClaimCache(kube.get_object),
        creation_errors=creation_errors,
        cluster=cluster,
        receivers=config.receivers,
        queue_namespaces=config.queue_namespaces,
        server_identity=platform.server_url,
        secret=rotator.peer_secret,
        path_secret=rotator.path_secret,
        now=now,
        has_listed_pods=lambda namespace: namespace not in pod_watches or pod_watches[namespace].synced.is_set(),
    )
    executor = Executor(
        kube=kube,
        jobs=jobs,
        pods=pods,
        render=render_new_pod,
        groups=groups,
        publish=agent_server.publish,
        creation_errors=creation_errors,
        events=events,
        metrics=metrics,
        persisted=alerts.observe,
        network_policies=config.job_network_policies,
    )
    reconciler = Reconciler(
        jobs=jobs,
        observer=observer,
        plan=planner.plan,
        executor=executor,
        specs=AcceptedSpecs(kube, jobs, executor.dry_run_pods),
        metrics=metrics,
        read_job=kube.get_job,
        limits=limits,
        forget=forget,
        on_reconciled=record_pass,
        on_retired=retire,
        reload=lambda uid: intake.reload(uid),
    )
    intake: JobIntake = JobIntake(
        jobs=jobs,
        read_json=kube.get_job_json,
        on_updated=reconciler.on_job_updated,
        on_deleted=reconciler.on_job_deleted,
    )
    resync = Resync(jobs=jobs, list_jobs=kube.list_job_keys, intake=intake, on_deleted=reconciler.on_job_deleted)

    # ---- Metrics and liveness checks.

    ages: dict[str, Callable[[], float]] = {
        "pods": lambda: max(watch.age() for watch in pod_watches.values()),
        "nodes": node_watch.age,
        "jobs": resync.age,
    }
    metrics.registry.register(GpuSeries(jobs.list_jobs, agent_server.agents))
    metrics.registry.register(UnmanagedSeries(reconciler.list_unmanaged_jobs))
    metrics.registry.register(VerdictSeries(lambda: verdicts.record.list_current(now())))
    metrics.register_sources(
        jobs=jobs.list_jobs,
        finished=jobs.finished.values(),
        agents=lambda: agent_server.connected,
        ages=ages,
    )

    def check_reconcile_loops() -> str | None:
        stuck = reconciler.find_stuck_jobs(STALL_TIMEOUT_SECONDS)
        return f"reconcile is stuck for jobs {', '.join(stuck[:4])}" if stuck else None

    return Components(
        agent_server=agent_server,
        reconciler=reconciler,
        intake=intake,
        resync=resync,
        collector=collector,
        alerts=alerts,
        events=events,
        recorder=recorder,
        verdicts=verdicts,
        watches=watches,
        list_pods=lambda: [
            record for record in pods if record.pod.server_identity == platform.server_url and jobs.is_managed(record)
        ],
        list_active_jobs=lambda: {
            JobKey(record.namespace, record.job, record.owner, "0")
            for record in pods
            if not record.pod.has_terminated and jobs.has_job(record.namespace, record.owner)
        },
        checks={
            "watch of pods": make_progress_check(lambda: max(watch.stuck_seconds() for watch in pod_watches.values())),
            "watch of nodes": make_progress_check(node_watch.stuck_seconds),
            "watch of jobs": make_progress_check(resync.stuck_seconds),
            "loops": check_reconcile_loops,
        },
    )


def _build_pod_watch(kube: Kube, namespace: str, pods: ObjectCache[PodRecord], jobs: JobCache) -> Watch[PodRecord]:
    async def list_pods() -> AsyncIterator[Page]:
        # The cache limits the pods that belong to no job, so it must know the jobs that kopf has not delivered yet.
        _, keys = await kube.list_job_keys_in(namespace)
        jobs.record_list(namespace, keys)
        async for page in kube.pages(PODS, namespace):
            yield page

    name = f"pods in {namespace}" if namespace else "pods"
    stream = functools.partial(kube.watch, PODS, namespace=namespace)
    return Watch(name, pods, parse_pod, list_pods, stream, namespace=namespace)


def _build_watch(
    kube: Kube,
    name: str,
    resource: Resource,
    store: ObjectCache[R],
    parse: Callable[..., R],
    namespace: str = ALL_NAMESPACES,
) -> Watch[R]:
    pages = functools.partial(kube.pages, resource, namespace)
    stream = functools.partial(kube.watch, resource, namespace=namespace)
    return Watch(name, store, parse, pages, stream, namespace=namespace)
