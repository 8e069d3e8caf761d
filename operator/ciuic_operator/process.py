"""This module starts the operator's components in order and shuts them down together.

Startup order: metrics token, Lease, certificate, pod and node caches, agent server, leader label, kopf. Jobs
come last, because a job that is planned before its pods are cached would seem to have lost them. Jobs with pods are
read before kopf lists all jobs, so that their recovery does not wait for thousands of finished ones.

Shutdown order: reconcile loops, agent server, kopf, Lease, alerts. Running passes may finish first, and the Lease is
released so that a standby takes over at once.

Every component is a supervised task. If one fails, the process exits, because a restart does not affect training,
whereas an operator that lacks a component would look healthy and recover nothing.

A slow or unreachable API server is never a failure. If another process takes the Lease, all components shut down, and
the process starts again as a standby with a new event loop, so that no task or cache of the old leader remains.

Exit codes: 0 stopped by a signal, 1 a component failed or the event loop stalled, 2 invalid settings, 3 another
operator manages this cluster.
"""

import asyncio
import contextlib
import functools
import gc
import logging
import re
import signal
import sys
import threading
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, TypeVar

import kopf
import uvloop

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.loop_guard import guard_loop_if_requested
from ciuic_api.aio.tasks import describe_failure, race, spawn, wait_for_failure
from ciuic_api.names import ANNOTATION_AGENT_IMAGE, ANNOTATION_CLUSTER, ANNOTATION_TRAINER_IMAGE
from ciuic_operator.connections.agent_server.rotation import CertificateRotator
from ciuic_operator.connections.agent_server.server import AgentServer
from ciuic_operator.connections.errors import KubeError, LeaseLost, LeaseRefused, NotFound, OperatorError
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.connections.kube.leader_election import Lease, LeaseThread
from ciuic_operator.connections.kube.transport import Transport
from ciuic_operator.connections.label_webhook import serve_webhook
from ciuic_operator.connections.settings import Settings, SettingsError, read_settings
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.outputs.metrics_token import MetricsToken
from ciuic_operator.outputs.probes import Probes

from .app import Components
from .controller import handlers

log = logging.getLogger("ciuic_operator")

RETRY_SECONDS = 2.0
SHUTDOWN_TIMEOUT_SECONDS = 5.0
RECORD_FLUSH_SECONDS = 2.0
T = TypeVar("T")
_signal_received = threading.Event()
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029]")


class StartupInterrupted(Exception):
    """The operator received SIGTERM or SIGINT, lost the Lease, or one of its tasks failed, during startup."""


RECURSION_LIMIT = 12_000
"""The API server accepts JSON that is nested 10,000 levels deep. Failing to decode one job would end the watch for all
jobs."""


class EscapingFormatter(logging.Formatter):
    """Escapes control characters and indents continuation lines, so that only a real entry starts in the first
    column."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        text = _CONTROL_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], super().format(record))
        return text.replace("\n", "\n    ")


def main() -> int:
    """Run the operator as a standby and a leader in turn, until a signal or a failure. Return the exit code."""
    try:
        config = read_settings()
    except SettingsError as error:
        print(f"ciuic_operator: {error}", file=sys.stderr)
        return 2
    log_handler = logging.StreamHandler(sys.stderr)
    log_handler.setFormatter(EscapingFormatter())
    logging.basicConfig(level=config.log_level, handlers=[log_handler])
    sys.setrecursionlimit(RECURSION_LIMIT)
    while True:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            exit_code = runner.run(serve(config))
        signal.signal(signal.SIGTERM, lambda *_: _signal_received.set())
        if exit_code != 0 or _signal_received.is_set():
            return exit_code
        log.info("returning to standby")
        gc.unfreeze()
        gc.collect()


async def serve(config: Settings) -> int:
    """Wait for the Lease and then lead.

    Return 0 after a signal or the loss of the Lease, and otherwise the exit code.
    """
    stop = asyncio.Event()
    install_signal_handlers(stop)
    if _signal_received.is_set():
        return 0
    guard_loop_if_requested()
    metrics = Metrics()
    token = MetricsToken(config.release_namespace, config.metrics_token_secret)
    probes = Probes(metrics, token if config.metrics_require_token else None)
    await probes.start(config.metrics_port)
    try:
        transport = await Transport.connect(config.kubeconfig)
    except OperatorError as error:
        log.error("%s", error)
        return 2
    kube = Kube(transport, lambda: lease.is_held(), namespaces=config.watch_namespaces)
    lease_thread = LeaseThread(config.stall_seconds)
    lease_transport = await lease_thread.run(Transport.connect(config.kubeconfig))
    lease = Lease(
        Kube(lease_transport, may_write=lambda: False),
        release=config.release,
        pod_name=config.pod_name,
        pod_uid=config.pod_uid,
        process=uuid.uuid4().hex[:8],
        seconds=config.lease_seconds,
        images={ANNOTATION_AGENT_IMAGE: config.agent_image, ANNOTATION_TRAINER_IMAGE: config.trainer_image},
    )
    token_task: asyncio.Task[None] | None = None
    try:
        if config.metrics_require_token:
            token_kube = Kube(transport, may_write=lambda: True)
            await run_unless_stopped(stop, token.synchronize(token_kube))
            token_task = spawn(token.run(token_kube), name="metrics token")
        await run_unless_stopped(stop, lease_thread.run(lease.acquire(on_standby=lambda: probes.set_ready(True))))
        log.info("release %s acquired the leader Lease", config.release)
        return await run_as_leader(config, kube, lease, lease_thread, metrics, probes, stop)
    except StartupInterrupted:
        return 0 if stop.is_set() else 1
    except LeaseRefused as refusal:
        log.error("%s", refusal)
        return 3
    except OperatorError as error:
        log.error("%s: %s", type(error).__name__, error)
        return 1
    finally:
        if token_task is not None:
            token_task.cancel()
        await lease_thread.run(lease.release())
        await lease_thread.run(lease_transport.close())
        await lease_thread.stop()
        await probes.stop()
        await transport.close()


def tune_garbage_collector() -> None:
    """Run Python's garbage collector less often, because each collection pauses all reconcile loops.

    Scanning long-lived modules and models takes 20 ms, and 10,000 agent connections take a second. Collection cannot be
    disabled: each rejected TLS handshake leaves 0.3 MB in 35 objects that form reference cycles.
    """
    gc.freeze()
    gc.set_threshold(10_000)


async def run_as_leader(
    config: Settings,
    kube: Kube,
    lease: Lease,
    lease_thread: LeaseThread,
    metrics: Metrics,
    probes: Probes,
    stop: asyncio.Event,
) -> int:
    """Run the components that require leadership until a signal arrives, the Lease is lost or a supervised task
    fails."""
    components: Components | None = None
    stop_kopf = asyncio.Event()
    tasks: dict[str, asyncio.Task[None]] = {}

    def start(name: str, component: Coroutine[Any, Any, None]) -> None:
        tasks[name] = spawn(component, name=name, expected=(OperatorError,))

    async def hold_lease() -> None:
        await lease_thread.run(lease.keep_renewing())
        stop.set()

    start("lease", hold_lease())
    try:
        # 1. Get the identity of the cluster and the certificate, which the components need.
        cluster = await run_unless_stopped(stop, retry_api_call("the cluster UID", kube.cluster_uid))
        lease.publish(ANNOTATION_CLUSTER, cluster)
        rotator = CertificateRotator(kube, config)
        await run_unless_stopped(stop, retry_api_call("the agent server's certificate", rotator.synchronize))
        metrics.certificate_expiry.set_function(lambda: rotator.expires_at.timestamp() if rotator.expires_at else 0.0)
        components = Components(config, kube, lease.is_held, metrics, cluster, rotator)
        if config.webhook_port is not None:
            on_drop = functools.partial(metrics.record_drop, "webhook")
            start("webhook", serve_webhook(kube, config.webhook_port, rotator.tls, lambda: rotator.ca_bundle, on_drop))

        # 2. Fill the caches of pods and nodes, and then let agents connect.
        for watch in components.watches:
            start(f"watch of {watch.name}", watch.run())
        for watch in components.watches:
            await run_unless_stopped(stop, watch.settled.wait())
        await components.agent_server.start(config.agent_server_port, rotator.tls)
        if not all(watch.synced.is_set() for watch in components.watches):  # The watch of pods also lists the jobs.
            await run_unless_stopped(stop, retry_api_call("jobs", kube.list_job_keys))
        if config.pod_name:
            label_pod = functools.partial(kube.label_leader, config.release_namespace, config.pod_name)
            await run_unless_stopped(stop, retry_api_call("the leader label of this pod", label_pod))

        # 3. Start the background tasks.
        await run_unless_stopped(stop, components.verdicts.synchronize())
        start("resync", components.resync.run())
        start("certificates", rotator.run(components.list_pods))
        start("pod collector", components.collector.run())
        start("alerts", components.alerts.run())
        start("events", components.events.run())
        start("records", components.recorder.run())
        start("verdicts", components.verdicts.run())
        start("lag", probes.measure_lag())
        start("fencing", pause_while_expired(lease, components.agent_server))

        # 4. Reconcile the jobs that have pods, and then all others.
        await run_unless_stopped(stop, components.intake.read_first(components.list_active_jobs()))
        # Start kopf last: on exit, it cancels every task that was created after it.
        start("kopf", watch_jobs(config, components, stop, stop_kopf))

        probes.set_liveness_checks({**components.build_liveness_checks(), "tasks": describe_failure})
        probes.set_ready(True)
        tune_garbage_collector()
        metrics.leader.set_function(lease.is_held)
        log.info("serving jobs; agents connect to %s", config.agent_server_url)
        await wait_until_stopped(stop)
        return 0 if stop.is_set() else 1
    finally:
        probes.set_ready(False)
        if components is not None:
            await stop_serving(components, tasks)
        stop_kopf.set()
        if "kopf" in tasks:
            await asyncio.wait([tasks["kopf"]], timeout=SHUTDOWN_TIMEOUT_SECONDS)
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
        # Release it before flushing alerts, so the next leader does not wait for a chat server.
        await lease_thread.run(lease.release())
        if components is not None:
            await components.alerts.flush(SHUTDOWN_TIMEOUT_SECONDS)


async def stop_serving(components: Components, tasks: Mapping[str, asyncio.Task[None]]) -> None:
    """Let running passes finish, write what is buffered, and disconnect the agents.

    Startup may have been incomplete.
    """
    components.intake.stop()
    await components.reconciler.stop(SHUTDOWN_TIMEOUT_SECONDS)
    if "events" in tasks:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(components.events.flush(), SHUTDOWN_TIMEOUT_SECONDS)
    if "records" in tasks:
        tasks["records"].cancel()
        await asyncio.wait([tasks["records"]])
        await components.recorder.flush(RECORD_FLUSH_SECONDS)
    if "verdicts" in tasks:
        tasks["verdicts"].cancel()
        await components.verdicts.flush(RECORD_FLUSH_SECONDS)
    await components.agent_server.stop()


async def pause_while_expired(lease: Lease, agent_server: AgentServer) -> None:
    """Keep agents away while there may be another leader, or they would stay connected to a process that cannot act."""
    while True:
        agent_server.set_paused(lease.has_expired())
        await asyncio.sleep(lease.renew_interval_seconds)


async def watch_jobs(config: Settings, components: Components, stop: asyncio.Event, stop_kopf: asyncio.Event) -> None:
    ready = asyncio.Event()

    async def reclaim_signals() -> None:
        # kopf installs its own signal handlers, which would cancel reconcile passes midway.
        await ready.wait()
        install_signal_handlers(stop)

    reclaiming = spawn(reclaim_signals(), name="signal handlers")
    try:
        await kopf.operator(
            registry=handlers.build_registry(config.kubeconfig),
            settings=handlers.build_settings(),
            memo=kopf.Memo(intake=components.intake),
            clusterwide=not config.watch_namespaces,
            namespaces=config.watch_namespaces,
            standalone=True,
            stop_flag=stop_kopf,
            # By default kopf looks up the user name, which may not exist in a container.
            identity=config.pod_name or "deepseekjob",
            ready_flag=ready,
        )
    finally:
        reclaiming.cancel()
    if not stop_kopf.is_set():
        raise OperatorError("kopf has stopped watching jobs")


def install_signal_handlers(stop: asyncio.Event) -> None:
    def handle_signal() -> None:
        _signal_received.set()
        stop.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, handle_signal)


async def wait_until_stopped(stop: asyncio.Event) -> None:
    """Wait for a shutdown signal, or for the failure of a task that the operator cannot do without."""
    await race(stop.wait(), wait_for_failure())


async def run_unless_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine and return its result, or raise StartupInterrupted if the operator has to stop first."""

    async def interrupt() -> T:
        await wait_until_stopped(stop)
        raise StartupInterrupted

    return await race(work, interrupt())


async def retry_api_call(description: str, call: Callable[[], Awaitable[T]]) -> T:
    """Retry an API server call until it succeeds, logging each new error once."""
    errors = OnceLogger(log)
    while True:
        try:
            return await call()
        except NotFound as error:
            errors.log(f"startup is waiting for {description}: {error}; is the CRD installed?")
        except (KubeError, LeaseLost) as error:
            errors.log(f"startup is waiting for {description}: {error}")
        await asyncio.sleep(RETRY_SECONDS)
