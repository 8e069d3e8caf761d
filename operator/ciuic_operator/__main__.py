"""This entry point starts the operator's components in order and shuts them down together.

Startup order: leader election Lease, certificate authority, pod and node caches, agent server, leader label, kopf.
Shutdown order: reconcile loops, agent server, kopf, Lease, alerts.
Exit codes: 0 stopped by a signal, 1 a component failed, 2 invalid settings, 3 another operator manages this cluster.
"""

import asyncio
import functools
import gc
import logging
import os
import signal
import sys
import uuid
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import kopf
import uvloop

from ciuic_operator.agent_server.certificates import issue_server_certificate, obtain_authority, server_context
from ciuic_operator.core.clock import system_time
from ciuic_operator.core.errors import KubeError, LeaseRefused, NotFound, OperatorError
from ciuic_operator.core.settings import Settings, SettingsError
from ciuic_operator.kube.client import Kube
from ciuic_operator.kube.leader_election import Lease
from ciuic_operator.kube.transport import Transport
from ciuic_operator.telemetry.log_format import EscapingFormatter
from ciuic_operator.telemetry.metrics import Metrics
from ciuic_operator.telemetry.probes import Probes

from .app import Components, build_components
from .controller import handlers
from .core import settings
from .label_webhook import serve_webhook

log = logging.getLogger("ciuic_operator")

RETRY_SECONDS = 2.0
SHUTDOWN_TIMEOUT_SECONDS = 5.0
RECORD_FLUSH_SECONDS = 2.0
T = TypeVar("T")


class StartupInterrupted(Exception):
    """The operator received SIGTERM or SIGINT during startup."""


RECURSION_LIMIT = 12_000
"""The API server accepts JSON that is nested 10,000 levels deep. Failing to decode one job would end the watch for all jobs."""


def main() -> int:
    try:
        config = settings.from_environment(os.environ)
    except SettingsError as error:
        print(f"ciuic_operator: {error}", file=sys.stderr)
        return 2
    log_handler = logging.StreamHandler(sys.stderr)
    log_handler.setFormatter(EscapingFormatter())
    logging.basicConfig(level=config.log_level, handlers=[log_handler])
    sys.setrecursionlimit(RECURSION_LIMIT)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config))


async def serve(config: Settings) -> int:
    stop = asyncio.Event()
    install_signal_handlers(stop)
    metrics = Metrics()
    probes = Probes(metrics)
    await probes.start(config.metrics_port)
    try:
        transport = await Transport.connect(config.kubeconfig)
    except OperatorError as error:
        log.error("%s", error)
        return 2
    kube = Kube(
        transport, lambda: lease.is_held(), write_seconds=config.lease_seconds / 3, namespaces=config.watch_namespaces
    )
    lease = Lease(
        kube,
        release=config.release,
        pod_name=config.pod_name,
        pod_uid=config.pod_uid,
        process=uuid.uuid4().hex[:8],
        seconds=config.lease_seconds,
    )
    try:
        await run_unless_stopped(stop, lease.acquire(on_standby=lambda: probes.set_ready(True)))
        log.info("release %s acquired the leader Lease", config.release)
        return await run_as_leader(config, kube, lease, metrics, probes, stop)
    except StartupInterrupted:
        return 0
    except LeaseRefused as refusal:
        log.error("%s", refusal)
        return 3
    except OperatorError as error:
        log.error("%s: %s", type(error).__name__, error)
        return 1
    finally:
        await lease.release()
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
    config: Settings, kube: Kube, lease: Lease, metrics: Metrics, probes: Probes, stop: asyncio.Event
) -> int:
    """Run the components that require leadership until a signal arrives or one of them stops. Return the exit code."""
    components: Components | None = None
    stop_kopf = asyncio.Event()
    tasks = {"lease": asyncio.create_task(lease.keep_renewing()), "signal": asyncio.create_task(stop.wait())}
    try:
        cluster = await run_unless_stopped(stop, retry_api_call("the cluster UID", kube.cluster_uid))

        async def load_authority() -> Any:
            return await obtain_authority(kube, config.release_namespace, config.agent_server_ca_secret, system_time())

        authority = await run_unless_stopped(
            stop, retry_api_call("the agent server's certificate authority", load_authority)
        )
        components = build_components(config, kube, lease.is_held, metrics, cluster, authority)
        tls = server_context(issue_server_certificate(authority, config.agent_server_host, system_time()))
        if config.webhook_port is not None:
            webhook = serve_webhook(kube, config.webhook_port, tls, authority.certificate_pem)
            tasks["webhook"] = asyncio.create_task(webhook)
        tasks |= {watch.name: asyncio.create_task(watch.run()) for watch in components.watches}
        for watch in components.watches:
            await run_unless_stopped(stop, watch.settled.wait())
        await components.agent_server.start(config.agent_server_port, tls)
        await run_unless_stopped(stop, retry_api_call("jobs", kube.list_job_keys))
        if config.pod_name:
            label_pod = functools.partial(kube.label_leader, config.release_namespace, config.pod_name)
            await run_unless_stopped(stop, retry_api_call("the leader label of this pod", label_pod))
        tasks["resync"] = asyncio.create_task(components.resync.run())
        tasks["alerts"] = asyncio.create_task(components.alerts.run())
        tasks["events"] = asyncio.create_task(components.events.run())
        tasks["records"] = asyncio.create_task(components.recorder.run())
        tasks["lag"] = asyncio.create_task(probes.measure_lag())
        tasks["jobs"] = asyncio.create_task(components.reconciler.wait_for_lease_loss())
        # Start kopf last: on exit, it cancels every task that was created after it.
        tasks["kopf"] = asyncio.create_task(watch_jobs(config, components, stop, stop_kopf))
        probes.set_liveness_checks(components.checks)
        probes.set_ready(True)
        tune_garbage_collector()
        metrics.leader.set_function(lease.is_held)
        log.info("serving jobs; agents connect to %s", config.agent_server_url)
        await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        return determine_exit_code(tasks)
    finally:
        probes.set_ready(False)
        if components is not None:
            await components.reconciler.stop(SHUTDOWN_TIMEOUT_SECONDS)
            if "events" in tasks:
                await asyncio.wait([asyncio.create_task(components.events.flush())], timeout=SHUTDOWN_TIMEOUT_SECONDS)
            if "records" in tasks:
                tasks["records"].cancel()
                await asyncio.wait([tasks["records"]])
                await components.recorder.flush(RECORD_FLUSH_SECONDS)
            await components.agent_server.stop()
        stop_kopf.set()
        if "kopf" in tasks:
            await asyncio.wait([tasks["kopf"]], timeout=SHUTDOWN_TIMEOUT_SECONDS)
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
        await lease.release()  # Release it before flushing alerts, so the next leader does not wait for a chat server.
        if components is not None:
            await components.alerts.flush(SHUTDOWN_TIMEOUT_SECONDS)


async def watch_jobs(config: Settings, components: Components, stop: asyncio.Event, stop_kopf: asyncio.Event) -> None:
    ready = asyncio.Event()

    async def reclaim_signals() -> None:
        # kopf installs its own signal handlers, which would cancel reconcile passes midway.
        await ready.wait()
        install_signal_handlers(stop)

    reclaiming = asyncio.create_task(reclaim_signals())
    try:
        await kopf.operator(
            registry=handlers.build_registry(config.kubeconfig),
            settings=handlers.build_settings(is_namespaced=bool(config.watch_namespaces)),
            memo=kopf.Memo(reconciler=components.reconciler),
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


def determine_exit_code(tasks: dict[str, asyncio.Task[Any]]) -> int:
    """Log each component that stopped unexpectedly and return the process exit code."""
    finished = {name: task for name, task in tasks.items() if task.done()}
    for name, task in finished.items():
        error = None if task.cancelled() else task.exception()
        if name != "signal":
            unexpected_error = None if isinstance(error, OperatorError) else error
            log.error("operator task %s stopped unexpectedly: %s", name, error or "no error", exc_info=unexpected_error)
    return 0 if "signal" in finished else 1


def install_signal_handlers(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)


async def run_unless_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine and return its result, or raise Stopped if a shutdown signal arrives first."""
    task, stopped = asyncio.create_task(work), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((task, stopped), return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise StartupInterrupted
        return task.result()
    finally:
        task.cancel()
        stopped.cancel()


async def retry_api_call(description: str, call: Callable[[], Awaitable[T]]) -> T:
    """Retry an API server call until it succeeds, logging each new error once."""
    last_logged = ""
    while True:
        try:
            return await call()
        except NotFound as error:
            message = f"{description}: {error}; is the CRD installed?"
        except KubeError as error:
            message = f"{description}: {error}"
        if message != last_logged:
            last_logged = message
            log.warning("startup is waiting for %s", message)
        await asyncio.sleep(RETRY_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
