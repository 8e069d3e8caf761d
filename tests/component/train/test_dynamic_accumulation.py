"""Tests dynamic accumulation with a real Prometheus server that scrapes a fake GPU exporter."""

import asyncio
import threading
from collections import deque
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path

import pytest

from ciuic_api.training.accumulation import LoadQueries
from ciuic_trainer.optim.dynamic_accumulation import (
    AccumulationState,
    LoadMonitor,
    read_prometheus_load,
    update_accumulation,
)
from tests.support.processes.prometheus import run_prometheus
from tools.processes.api_server import free_ports
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("integrations")

Reading = tuple[int, int]
"""A reading holds the utilization and free memory of a device, in percent."""
BUSY = """
85 85 88 87 86 86 87 86 87 88 85 87 85 87 80 79 85 87 94 100 79 82 94 100 100 100 100 100 100 98 74 84 81 83
85 85 90 87 86 83
"""
RECORDED: list[Reading] = [(int(percent), 90) for percent in BUSY.split()]
"""These readings were recorded once per second on two CPUs, from the end of one training run to the start of the
next."""
IDLE = (35, 38)
FULL = (97, 1)
QUERIES = {
    "utilization": "avg(DCGM_FI_DEV_GPU_UTIL)",
    "freeMemory": "min(DCGM_FI_DEV_FB_FREE / (DCGM_FI_DEV_FB_FREE + DCGM_FI_DEV_FB_USED)) * 100",
}


class Exporter:
    def __init__(self, port: int) -> None:
        self.readings = deque(RECORDED)
        """Each scrape consumes one reading, and the last reading repeats."""
        exporter = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.end_headers()
                self.wfile.write(exporter.text().encode())

            def log_message(self, *_arguments: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def text(self) -> str:
        utilization, free = self.readings.popleft() if len(self.readings) > 1 else self.readings[0]
        values = {"GPU_UTIL": utilization, "FB_FREE": free * 800, "FB_USED": (100 - free) * 800}
        lines = [f'DCGM_FI_DEV_{name}{{gpu="{gpu}"}} {value}' for name, value in values.items() for gpu in (0, 1)]
        return "\n".join(lines) + "\n"


@pytest.fixture
def exporter(tmp_path: Path) -> Iterator[tuple[Exporter, str]]:
    """Yield the fake exporter and the URL of the Prometheus server that scrapes it."""
    (port,) = free_ports(1)
    exporter = Exporter(port)
    configuration = {
        "global": {"scrape_interval": "200ms", "scrape_timeout": "200ms"},
        "scrape_configs": [{"job_name": "gpus", "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]}],
    }
    try:
        with run_prometheus(tmp_path, configuration) as url:
            yield exporter, url
    finally:
        exporter.server.shutdown()


async def test_accumulation_follows_prometheus(exporter: tuple[Exporter, str]) -> None:
    devices, url = exporter
    warnings: list[str] = []
    monitor = LoadMonitor(
        partial(read_prometheus_load, LoadQueries.model_validate(QUERIES | {"url": url})),
        warnings.append,
        poll_seconds=0.1,
    )
    state = AccumulationState()

    def follows(factor: float) -> bool:
        nonlocal state
        if (load := monitor.take()) is not None:
            state = update_accumulation(state, load)
        return state.factor == factor

    while len(devices.readings) > 1:
        assert follows(1), "a short dip between runs is not idleness"
        await asyncio.sleep(0.05)
    devices.readings = deque([IDLE])
    await eventually("accumulation grows for idle GPUs", lambda: follows(4))
    devices.readings = deque([FULL])
    await eventually("accumulation shrinks when memory is low", lambda: follows(1))
    assert all("gradient accumulation is unchanged: " in problem for problem in warnings), (
        "queries fail until Prometheus has data"
    )


async def test_query_errors_are_reported_once(exporter: tuple[Exporter, str]) -> None:
    warnings: list[str] = []
    queries = {"url": exporter[1], "utilization": "DCGM_FI_DEV_GPU_UTIL", "freeMemory": "vector(50)"}
    monitor = LoadMonitor(
        partial(read_prometheus_load, LoadQueries.model_validate(queries)), warnings.append, poll_seconds=0.05
    )
    await eventually("a query with two results is reported", lambda: ".0], not one number" in "".join(warnings))
    assert monitor.take() is None and all(previous != current for previous, current in pairwise(warnings))
