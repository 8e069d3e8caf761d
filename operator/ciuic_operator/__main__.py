"""This entry point starts the operator's components in order and shuts them down together.

Startup order: leader election Lease, certificate authority, pod and node caches, agent server, kopf.
Shutdown order: reconcile loops, agent server, kopf, Lease, alerts.
Exit codes: 0 stopped by a signal, 1 a component failed, 2 invalid settings, 3 another operator manages this cluster.
"""

import asyncio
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

from ciuic_operator.agent_server.certificates import make_server, obtain_authority, server_context
from ciuic_operator.core.clock import machine_time
from ciuic_operator.core.errors import KubeError, LeaseRefused, NotFound, OperatorError
from ciuic_operator.core.settings import Settings, SettingsError
from ciuic_operator.kube.client import Kube
from ciuic_operator.kube.leader_election import Lease
from ciuic_operator.kube.transport import Transport
from ciuic_operator.telemetry.metrics import Metrics
from ciuic_operator.telemetry.probes import Probes

from .app import Parts, assemble
from .controller import handlers
from .core import settings
from .label_webhook import serve_webhook

log = logging.getLogger("ciuic_operator")

RETRY_SECONDS = 2.0
STOP_SECONDS = 5.0
T = TypeVar("T")


class Stopped(Exception):
    """The operator received SIGTERM or SIGINT during startup."""


RECURSION_LIMIT = 12_000
"""The API server accepts JSON that is nested 10,000 levels deep. Failing to decode one job would end the watch for all jobs."""


def main() -> int:
    try:
        chosen = settings.from_environment(os.environ)
    except SettingsError as error:
        print(f"ciuic_operator: {error}", file=sys.stderr)
        return 2
    logging.basicConfig(
        level=chosen.log_level, format="%(asctime)s %(levelname)s %(name)s %(message)s", stream=sys.stderr
    )
    sys.setrecursionlimit(RECURSION_LIMIT)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(chosen))


async def serve(chosen: Settings) -> int:
    stop = asyncio.Event()
    take_signals(stop)
    metrics = Metrics()
    probes = Probes(metrics)
    await probes.start(chosen.metrics_port)
    try:
        transport = await Transport.connect(chosen.kubeconfig)
    except OperatorError as error:
        log.error("%s", error)
        return 2
    kube = Kube(transport, lambda: lease.held(), write_seconds=chosen.lease_seconds / 3)
    lease = Lease(
        kube,
        release=chosen.release,
        pod_name=chosen.pod_name,
        pod_uid=chosen.pod_uid,
        process=uuid.uuid4().hex[:8],
        seconds=chosen.lease_seconds,
    )
    try:
        await unless(stop, lease.acquire())
        log.info("release %s acquired the leader Lease", chosen.release)
        return await operate(chosen, kube, lease, metrics, probes, stop)
    except Stopped:
        return 0
    except LeaseRefused as refusal:
        log.error("%s", refusal)
        return 3
    except OperatorError as error:
        log.error("%s: %s", type(error).__name__, error)
        return 1
    finally:
        await lease.give_up()
        await probes.stop()
        await transport.close()


def collect_rarely() -> None:
    """Run Python's garbage collector less often, because each collection pauses all reconcile loops.

    Scanning long-lived modules and models takes 20 ms, and 10,000 agent connections take a second. Collection cannot be
    disabled: each rejected TLS handshake leaves 0.3 MB in 35 objects that form reference cycles.
    """
    gc.freeze()
    gc.set_threshold(10_000)


async def operate(
    chosen: Settings, kube: Kube, lease: Lease, metrics: Metrics, probes: Probes, stop: asyncio.Event
) -> int:
    """Run the components that require leadership until a signal arrives or one of them stops. Return the exit code."""
    parts: Parts | None = None
    stop_kopf = asyncio.Event()
    tasks = {"lease": asyncio.create_task(lease.keep()), "signal": asyncio.create_task(stop.wait())}
    try:
        cluster = await unless(stop, insist("the cluster UID", kube.cluster_uid))

        async def obtain() -> Any:
            return await obtain_authority(kube, chosen.release_namespace, chosen.hub_ca_secret, machine_time())

        authority = await unless(stop, insist("the agent server's certificate authority", obtain))
        parts = assemble(chosen, kube, lease.held, metrics, cluster, authority)
        tls = server_context(make_server(authority, chosen.hub_host, machine_time()))
        if chosen.webhook_port is not None:
            webhook = serve_webhook(kube, chosen.webhook_port, tls, authority.certificate_pem)
            tasks["webhook"] = asyncio.create_task(webhook)
        tasks["pods"] = asyncio.create_task(parts.pods.run())
        tasks["nodes"] = asyncio.create_task(parts.nodes.run())
        await unless(stop, asyncio.wait_for(parts.pods.synced.wait(), None))
        await unless(stop, asyncio.wait_for(parts.nodes.synced.wait(), None))
        await parts.hub.start(chosen.hub_port, tls)
        await unless(stop, insist("jobs", kube.list_job_keys))
        tasks["resync"] = asyncio.create_task(parts.sweep.run())
        tasks["alerts"] = asyncio.create_task(parts.alerts.run())
        tasks["events"] = asyncio.create_task(parts.events.run())
        tasks["lag"] = asyncio.create_task(probes.measure_lag())
        tasks["jobs"] = asyncio.create_task(parts.reconciler.run_out())
        # Start kopf last: on exit, it cancels every task that was created after it.
        tasks["kopf"] = asyncio.create_task(watch_jobs(chosen, parts, stop, stop_kopf))
        probes.watch_over(parts.checks)
        probes.ready(True)
        collect_rarely()
        log.info("serving jobs; agents connect to %s", chosen.hub_url)
        await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        return verdict(tasks)
    finally:
        probes.ready(False)
        if parts is not None:
            await parts.reconciler.stop(STOP_SECONDS)
            if "events" in tasks:
                await asyncio.wait([asyncio.create_task(parts.events.written())], timeout=STOP_SECONDS)
            await parts.hub.stop()
        stop_kopf.set()
        if "kopf" in tasks:
            await asyncio.wait([tasks["kopf"]], timeout=STOP_SECONDS)
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
        await lease.give_up()  # Release it before flushing alerts, so the next leader does not wait for a chat server.
        if parts is not None:
            await parts.alerts.flush(STOP_SECONDS)


async def watch_jobs(chosen: Settings, parts: Parts, stop: asyncio.Event, stop_kopf: asyncio.Event) -> None:
    ready = asyncio.Event()

    async def reclaim_signals() -> None:
        # kopf installs its own signal handlers, which would cancel reconcile passes midway.
        await ready.wait()
        take_signals(stop)

    reclaiming = asyncio.create_task(reclaim_signals())
    try:
        await kopf.operator(
            registry=handlers.registry(chosen.kubeconfig),
            settings=handlers.settings(),
            memo=kopf.Memo(reconciler=parts.reconciler),
            clusterwide=True,
            standalone=True,
            stop_flag=stop_kopf,
            # By default kopf looks up the user name, which may not exist in a container.
            identity=chosen.pod_name or "deepseekjob",
            ready_flag=ready,
        )
    finally:
        reclaiming.cancel()


def verdict(tasks: dict[str, asyncio.Task[Any]]) -> int:
    """Log each component that stopped unexpectedly and return the process exit code."""
    ended = {name: task for name, task in tasks.items() if task.done()}
    for name, task in ended.items():
        error = None if task.cancelled() else task.exception()
        if name != "signal":
            unexpected_error = None if isinstance(error, OperatorError) else error
            log.error("operator task %s stopped unexpectedly: %s", name, error or "no error", exc_info=unexpected_error)
    return 0 if "signal" in ended else 1


def take_signals(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)


async def unless(stop: asyncio.Event, work: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine and return its result, or raise Stopped if a shutdown signal arrives first."""
    task, stopped = asyncio.create_task(work), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((task, stopped), return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise Stopped
        return task.result()
    finally:
        task.cancel()
        stopped.cancel()


async def insist(what: str, call: Callable[[], Awaitable[T]]) -> T:
    """Retry an API server call until it succeeds, logging each new error once."""
    said = ""
    while True:
        try:
            return await call()
        except NotFound as error:
            sentence = f"{what}: {error}; is the CRD installed?"
        except KubeError as error:
            sentence = f"{what}: {error}"
        if sentence != said:
            said = sentence
            log.warning("startup is waiting for %s", sentence)
        await asyncio.sleep(RETRY_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
