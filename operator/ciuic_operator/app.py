"""Creates the operator's components and connects them to each other. `process` starts them.

Watches fill the caches, and agents report to the agent server. Both wake the reconciler, which observes a job, plans,
executes the plan and passes the result to the outputs.

The components call each other in a circle, so an earlier one gets a callback that looks up the later one. No callback
runs before the components are started.
"""

import functools
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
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


class Components:
    """The components of one term as the leader."""

    watches: list[Watch[Any]]
    collector: PodCollector
    recorder: Recorder
    verdicts: VerdictPublisher
    events: EventRecorder
    alerts: AlertDispatcher
    agent_server: AgentServer
    reconciler: Reconciler
    intake: JobIntake
    resync: Resync

    _jobs: JobCache
    _pods: ObjectCache[PodRecord]
    _nodes: ObjectCache[NodeRecord]
    _ascend_devices: ObjectCache[AscendRecord]
    _node_health: NodeHealth
    _pod_watches: dict[str, Watch[PodRecord]]
    _node_watch: Watch[NodeRecord]
    _authenticator: Authenticator
    _creation_errors: CreationErrors
    _groups: GroupController
    _observer: Observer
    _executor: Executor

    def __init__(
        self,
        config: Settings,
        kube: Kube,
        is_leader: Callable[[], bool],
        metrics: Metrics,
        cluster: str,
        rotator: CertificateRotator,
    ) -> None:
        """Create and connect all components, without starting them."""
        self._config = config
        self._kube = kube
        self._metrics = metrics
        self._rotator = rotator
        self._platform = Platform(server_url=config.agent_server_url, cluster=cluster, chaos=config.chaos_allowed)
        self._now = SteadyClock()
        self._limits = TenantLimits(metrics.record_cpu_delay)

        self._create_caches()
        self._create_watches()
        self._create_pod_collector()
        self._create_outputs()
        self._create_agent_server(is_leader)
        self._create_observer_and_executor()
        self._create_reconciler()
        self._register_metrics()

    def list_pods(self) -> list[PodRecord]:
        """Return the pods whose agents connect to this operator."""
        return [
            record
            for record in self._pods
            if record.pod.server_identity == self._platform.server_url and self._jobs.is_managed(record)
        ]

    def list_active_jobs(self) -> set[JobKey]:
        """Return the jobs that have unfinished pods."""
        return {
            JobKey(record.namespace, record.job, record.owner, "0")
            for record in self._pods
            if not record.pod.has_terminated and self._jobs.has_job(record.namespace, record.owner)
        }

    def build_liveness_checks(self) -> dict[str, Check]:
        """Return the checks for the liveness probe, keyed by name."""
        pod_watches = self._pod_watches.values()
        return {
            "watch of pods": make_progress_check(lambda: max(watch.stuck_seconds() for watch in pod_watches)),
            "watch of nodes": make_progress_check(self._node_watch.stuck_seconds),
            "watch of jobs": make_progress_check(self.resync.stuck_seconds),
            "loops": self._check_reconcile_loops,
        }

    # ---- The steps, in their order.

    def _create_caches(self) -> None:
        """Create the caches. A change in one wakes the reconcile loops of the jobs that it concerns."""
        config = self._config
        self._jobs = JobCache(default_image=config.trainer_image, agent_image=config.agent_image)
        self._pods = ObjectCache(
            POD_INDEXES,
            self._on_pod_changed,
            is_owned=lambda pod: self._jobs.has_job(pod.namespace, pod.owner),
            merge=lambda before, record: replace_start_time(before, record, self._now()),
        )
        self._nodes = ObjectCache(
            {"name": lambda record: record.node.name, "hostname": lambda record: record.hostname}, self._on_node_changed
        )
        self._ascend_devices = ObjectCache({"node": lambda record: record.node}, self._on_ascend_devices_changed)
        self._node_health = NodeHealth(
            self._nodes, self._ascend_devices, config.node_signals, config.max_flagged_percent
        )

    def _create_watches(self) -> None:
        """Create the watches that fill the caches of pods, nodes and Ascend devices."""
        kube, signals = self._kube, self._config.node_signals
        self._pod_watches = {
            namespace: _build_pod_watch(kube, namespace, self._pods, self._jobs) for namespace in kube.namespaces
        }
        self._node_watch = _build_watch(kube, "nodes", NODES, self._nodes, functools.partial(parse_node, table=signals))
        self.watches = [*self._pod_watches.values(), self._node_watch]
        if signals.uses(Source.ASCEND):
            parse = functools.partial(parse_ascend_devices, table=signals)
            watch = _build_watch(kube, "Ascend devices", CONFIG_MAPS, self._ascend_devices, parse, ASCEND_NAMESPACE)
            self.watches.append(watch)

    def _create_pod_collector(self) -> None:
        self.collector = PodCollector(
            find_pod=self._pods.get,
            is_node_lost=lambda name: any(record.node.unreachable for record in self._nodes.by_index("name", name)),
            delete_pod=self._kube.delete_pod,
            server_identity=self._platform.server_url,
        )

    def _create_outputs(self) -> None:
        """Create the outputs besides the status: records, verdicts on nodes, events and alerts."""
        config, kube = self._config, self._kube
        self.recorder = Recorder(kube, lambda uid: self.agent_server.agents(uid), self._now)
        self.verdicts = VerdictPublisher(
            kube, config.verdict_policy, lambda name: bool(self._nodes.by_index("name", name)), self._now
        )
        self.events = EventRecorder(kube.create_event, system_time)
        senders = [
            AlertSender(receiver, Path(config.alerts_dir, receiver.name), self._metrics, system_time)
            for receiver in config.receivers
        ]
        self.alerts = AlertDispatcher(senders, system_time)

    def _create_agent_server(self, is_leader: Callable[[], bool]) -> None:
        """Create the server that the agents report to, which admits only the current pods of a job."""
        self._authenticator = Authenticator(
            review=self._kube.review_token,
            find_pod=self._pods.get,
            find_job=self._jobs.find_job,
            slot_pods=lambda job, slot: self._pods.by_index("slot", (job.namespace, job.name, slot)),
        )
        self.agent_server = AgentServer(
            limits=self._limits,
            on_drop=functools.partial(self._metrics.record_drop, "agents"),
            admit=self._authenticator.admit,
            check=self._authenticator.check,
            is_leader=is_leader,
            on_change=lambda uid, urgent: self.reconciler.wake(uid, urgent),
            on_rejection=self._metrics.record_rejection,
            on_metrics=self.recorder.add_metrics,
            on_exit=self._record_exit,
        )

    def _create_observer_and_executor(self) -> None:
        """Create the observer, which gathers the planner's input, and the executor, which carries out its plan."""
        config, kube = self._config, self._kube
        self._creation_errors = CreationErrors(time.monotonic)
        self._groups = GroupController(
            kube=kube,
            render=lambda job, slot, incarnation: build_rank_pod(job, slot, incarnation, self._platform),
            wake=lambda uid: self.reconciler.wake(uid),
            now=system_time,
            find_nodes=lambda hostname: [record.node.name for record in self._nodes.by_index("hostname", hostname)],
            has_job=self._jobs.has_job,
        )
        self._observer = Observer(
            jobs=self._jobs,
            pods=self._pods,
            nodes=self._nodes,
            node_health=self._node_health,
            move_permits=MovePermits(config.min_signal_seconds, config.max_moving_pods),
            agents=self.agent_server.agents,
            server_uptime=self.agent_server.uptime_seconds,
            list_jobs=kube.list_job_keys,
            read_pod=kube.get_pod,
            pod_events=kube.pod_events,
            schedulers=self._groups.observe,
            claims=ClaimCache(kube.get_object),
            creation_errors=self._creation_errors,
            cluster=self._platform.cluster,
            receivers=config.receivers,
            queue_namespaces=config.queue_namespaces,
            server_identity=self._platform.server_url,
            secret=self._rotator.peer_secret,
            path_secret=self._rotator.path_secret,
            now=self._now,
            has_listed_pods=self._has_listed_pods,
        )
        self._executor = Executor(
            kube=kube,
            jobs=self._jobs,
            pods=self._pods,
            render=self._render_new_pod,
            groups=self._groups,
            publish=self.agent_server.publish,
            creation_errors=self._creation_errors,
            events=self.events,
            metrics=self._metrics,
            persisted=self.alerts.observe,
            network_policies=config.job_network_policies,
        )

    def _create_reconciler(self) -> None:
        """Create the reconciler, and the intake and the resync that tell it about changed and deleted jobs."""
        kube, jobs = self._kube, self._jobs
        self.reconciler = Reconciler(
            jobs=jobs,
            observer=self._observer,
            plan=planner.plan,
            executor=self._executor,
            specs=AcceptedSpecs(kube, jobs, self._executor.dry_run_pods),
            metrics=self._metrics,
            read_job=kube.get_job,
            limits=self._limits,
            forget=self._forget_job,
            on_reconciled=self._record_pass,
            on_retired=self._retire_job,
            reload=lambda uid: self.intake.reload(uid),
        )
        on_deleted = self.reconciler.on_job_deleted
        self.intake = JobIntake(
            jobs=jobs, read_json=kube.get_job_json, on_updated=self.reconciler.on_job_updated, on_deleted=on_deleted
        )
        self.resync = Resync(jobs=jobs, list_jobs=kube.list_job_keys, intake=self.intake, on_deleted=on_deleted)

    def _register_metrics(self) -> None:
        """Register the series that are computed from the components at each scrape."""
        registry = self._metrics.registry
        registry.register(GpuSeries(self._jobs.list_jobs, self.agent_server.agents))
        registry.register(UnmanagedSeries(self.reconciler.list_unmanaged_jobs))
        registry.register(VerdictSeries(lambda: self.verdicts.record.list_current(self._now())))
        self._metrics.register_sources(
            jobs=self._jobs.list_jobs,
            finished=self._jobs.finished.values(),
            agents=lambda: self.agent_server.connected,
            ages={
                "pods": lambda: max(watch.age() for watch in self._pod_watches.values()),
                "nodes": self._node_watch.age,
                "jobs": self.resync.age,
            },
        )

    # ---- The callbacks of the caches.

    def _on_pod_changed(self, before: PodRecord | None, after: PodRecord | None) -> None:
        """Wake the jobs of a pod, unless only its version has changed. Forget its agent if it has left its job."""
        if before is not None and (after is None or after.owner != before.owner):
            self.agent_server.forget_pod(before.owner, before.uid)
        if before is not None and after is not None and replace(before, version=after.version) == after:
            return
        for record in (before, after):
            if record is not None:
                self.collector.assess(record.uid)
                self._wake_job_of(record)

    def _on_node_changed(self, before: NodeRecord | None, after: NodeRecord | None) -> None:
        record = after or before
        assert record is not None
        if before is None or after is None or before.node != after.node:
            self._wake_jobs_on(record.node.name)

    def _on_ascend_devices_changed(self, before: AscendRecord | None, after: AscendRecord | None) -> None:
        known_signals = before.signals if before is not None else ()
        if after is not None and after.signals != known_signals:
            self._wake_jobs_on(after.node)

    def _wake_jobs_on(self, node: str) -> None:
        for record in self._pods.by_index("node", node):
            self.collector.assess(record.uid)
            if not (record.pod.has_terminated and record.owner in self._jobs.finished):
                self._wake_job_of(record)

    def _wake_job_of(self, pod: PodRecord) -> None:
        # The lookup is by name because a job also waits for the pods of a deleted job that had the same name.
        if (uid := self._jobs.find_uid(pod.namespace, pod.job)) is not None:
            self.reconciler.wake(uid)

    # ---- The callbacks of the agent server, the reconcile loops and the liveness probe.

    async def _record_exit(self, claim: Claim) -> bool:
        """Tell the pod collector that an agent exits, and return whether its pod has sidecars."""
        record = await self._authenticator.identify(claim)
        self.collector.record_exit(record)
        return record.pod.has_sidecars

    def _has_listed_pods(self, namespace: str) -> bool:
        return namespace not in self._pod_watches or self._pod_watches[namespace].synced.is_set()

    def _render_new_pod(self, job: Job, slot: int, incarnation: int) -> PodBody:
        """Build a pod with the current CA and the nodes to avoid.

        These change over time, so they are left out of the groups of schedulers, which cannot be changed.
        """
        bad_nodes = (*self.verdicts.get_bad_nodes(job.namespace), *self._node_health.list_avoided_nodes())
        platform = replace(self._platform, server_ca_pem=self._rotator.ca_bundle)
        return build_rank_pod(job, slot, incarnation, platform, tuple(dict.fromkeys(bad_nodes)))

    def _record_pass(self, world: World, status: JobStatus) -> None:
        self.recorder.observe(world, status)
        self.verdicts.observe(world, status)

    def _retire_job(self, job_uid: str) -> None:
        """Release the state of a finished job, and let its alerts and records be completed."""
        self._release_job(job_uid)
        self.alerts.retire(job_uid)
        self.recorder.retire(job_uid)

    def _forget_job(self, job_uid: str) -> None:
        """Release the state of a deleted job, including that of its alerts and records."""
        self._release_job(job_uid)
        self.alerts.forget(job_uid)
        self.recorder.forget(job_uid)

    def _release_job(self, job_uid: str) -> None:
        self.agent_server.forget_job(job_uid)
        self._observer.forget(job_uid)
        self._executor.forget(job_uid)
        self._creation_errors.forget(job_uid)
        self._groups.forget(job_uid)

    def _check_reconcile_loops(self) -> str | None:
        stuck = self.reconciler.find_stuck_jobs(STALL_TIMEOUT_SECONDS)
        return f"reconcile is stuck for jobs {', '.join(stuck[:4])}" if stuck else None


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
