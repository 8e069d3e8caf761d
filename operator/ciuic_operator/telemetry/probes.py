"""This HTTP server provides /metrics for Prometheus, and /healthz and /readyz for the kubelet.

The liveness probe fails if a watch or a reconcile loop is stuck, a task has failed or the Lease is lost.
Restarting the operator does not affect running jobs.
"""

import asyncio
from collections.abc import Callable, Mapping

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from .metrics import Metrics

STALL_TIMEOUT_SECONDS = 300.0
"""The liveness probe fails if a watch or a reconcile pass makes no progress for this many seconds."""
LAG_SECONDS = 1.0

Check = Callable[[], str | None]
"""A liveness check returns an error message, or None if the component is healthy."""


class Probes:
    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._liveness_checks: dict[str, Check] = {}
        self._ready = False
        self._runner: web.AppRunner | None = None

    def set_liveness_checks(self, checks: Mapping[str, Check]) -> None:
        """Set the liveness checks. Until then, such as while waiting for leadership, the liveness probe always succeeds."""
        self._liveness_checks = dict(checks)

    def set_ready(self, ready: bool) -> None:
        """Set the result of the readiness probe, which succeeds in a leader that serves jobs and in a standby."""
        self._ready = ready

    async def start(self, port: int, host: str | None = None) -> int:
        app = web.Application()
        app.router.add_get("/metrics", self._serve_metrics)
        app.router.add_get("/healthz", self._serve_health)
        app.router.add_get("/readyz", self._serve_readiness)
        self._runner = web.AppRunner(app, handle_signals=False, access_log=None, shutdown_timeout=1.0)
        await self._runner.setup()
        await web.TCPSite(self._runner, host, port).start()
        bound_port: int = self._runner.addresses[0][1]
        return bound_port

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()

    async def measure_lag(self) -> None:
        """Measure event loop lag as the delay of a periodic timer, until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + LAG_SECONDS
            await asyncio.sleep(LAG_SECONDS)
            self._metrics.loop_lag.set(max(0.0, loop.time() - due))

    async def _serve_metrics(self, _: web.Request) -> web.Response:
        chunks = []
        for chunk in self._metrics.render_families():
            chunks.append(chunk)
            # A thousand jobs have tens of thousands of series, and failures must not wait for them.
            await asyncio.sleep(0)
        return web.Response(body=b"".join(chunks), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _serve_health(self, _: web.Request) -> web.Response:
        failures = {name: message for name, check in self._liveness_checks.items() if (message := check())}
        text = "\n".join(f"{name}: {message}" for name, message in failures.items()) or "ok"
        return web.Response(status=503 if failures else 200, text=text)

    async def _serve_readiness(self, _: web.Request) -> web.Response:
        return web.Response(status=200, text="ok") if self._ready else web.Response(status=503, text="not ready yet")


def make_progress_check(age: Callable[[], float]) -> Check:
    """Build a liveness check that fails if a watch has made no progress for too long."""
    return lambda: f"no progress for {age():.0f} s" if age() > STALL_TIMEOUT_SECONDS else None
