"""This HTTP server provides /metrics for Prometheus, and /healthz and /readyz for the kubelet.

Only /metrics needs a token, because it shows the jobs of all tenants.

The liveness probe fails if a watch or a reconcile loop is stuck or a task has failed, but never because the API server
is slow or unreachable. Restarting the operator does not affect running jobs.
"""

import asyncio
import functools
import time
from collections.abc import Callable, Mapping

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from ciuic_api.aio.listener import Limits, Listener
from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.outputs.metrics_token import MetricsToken

STALL_TIMEOUT_SECONDS = 300.0
"""The liveness probe fails if a watch or a reconcile pass makes no progress for this many seconds."""
LAG_SECONDS = 1.0
LIMITS = Limits(connections=64, connections_per_source=16, rate_per_source=100)
RENDERED_BYTES_PER_SECOND = 512 * 1024
"""Rendering this much takes about a tenth of a core."""

Check = Callable[[], str | None]
"""A liveness check returns an error message, or None if the component is healthy."""


class Probes:
    def __init__(self, metrics: Metrics, token: MetricsToken | None) -> None:
        self._metrics = metrics
        self._token = token
        self._liveness_checks: dict[str, Check] = {}
        self._ready = False
        routes = {
            ("GET", "/metrics"): self._serve_metrics,
            ("GET", "/healthz"): self._serve_health,
            ("GET", "/readyz"): self._serve_readiness,
        }
        self._listener = Listener(routes, LIMITS, functools.partial(metrics.record_drop, "metrics"))
        self._rendering = asyncio.Lock()
        self._rendering_rate = TokenBucket(RENDERED_BYTES_PER_SECOND, 8 * RENDERED_BYTES_PER_SECOND)
        self._rendered = b""
        self._rendered_at = 0.0

    def set_liveness_checks(self, checks: Mapping[str, Check]) -> None:
        """Set the liveness checks.

        Until then, such as while waiting for leadership, the liveness probe always succeeds.
        """
        self._liveness_checks = dict(checks)

    def set_ready(self, ready: bool) -> None:
        """Set the result of the readiness probe, which succeeds in a leader that serves jobs and in a standby."""
        self._ready = ready

    async def start(self, port: int, host: str | None = None) -> int:
        return self._listener.start(port, host)

    async def stop(self) -> None:
        await self._listener.stop()

    async def measure_lag(self) -> None:
        """Measure event loop lag as the delay of a periodic timer, until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + LAG_SECONDS
            await asyncio.sleep(LAG_SECONDS)
            self._metrics.loop_lag.set(max(0.0, loop.time() - due))

    async def _serve_metrics(self, request: web.BaseRequest) -> web.Response:
        """Serve metrics that are newer than the request. Concurrent requests share one rendering."""
        if self._token is not None and not self._token.accepts(request.headers.get("Authorization", "")):
            return web.Response(status=401, text=self._token.describe_remedy(), headers={"WWW-Authenticate": "Bearer"})
        requested_at = time.monotonic()
        async with self._rendering:
            if self._rendered_at <= requested_at:
                await asyncio.sleep(self._rendering_rate.delay_seconds())
                started_at = time.monotonic()
                self._rendered = await self._render_metrics()
                self._rendering_rate.consume(len(self._rendered))
                self._rendered_at = started_at
        return web.Response(body=self._rendered, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _render_metrics(self) -> bytes:
        chunks = []
        for chunk in self._metrics.render_families():
            chunks.append(chunk)
            # A thousand jobs have tens of thousands of series, and failures must not wait for them.
            await asyncio.sleep(0)
        return b"".join(chunks)

    async def _serve_health(self, _: web.BaseRequest) -> web.Response:
        failures = {name: message for name, check in self._liveness_checks.items() if (message := check())}
        text = "\n".join(f"{name}: {message}" for name, message in failures.items()) or "ok"
        return web.Response(status=503 if failures else 200, text=text)

    async def _serve_readiness(self, _: web.BaseRequest) -> web.Response:
        if not self._ready:
            return web.Response(status=503, text="not ready yet")
        return web.Response(text="ok")


def make_progress_check(age: Callable[[], float]) -> Check:
    """Build a liveness check that fails if a watch has made no progress for too long."""
    return lambda: f"no progress for {age():.0f} s" if age() > STALL_TIMEOUT_SECONDS else None
