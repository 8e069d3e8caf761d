"""Adjusts gradient accumulation to the GPU load that the NVIDIA driver or Prometheus reports.

The ranks exchange their readings, so they all compute the same number of micro-steps.
"""

import json
import math
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from http.client import HTTPException
from typing import Any, NamedTuple

import msgspec
import pynvml

from ciuic_api.training.accumulation import LoadQueries

POLL_SECONDS = 5.0
TIMEOUT_SECONDS = 5.0
IDLE_PERCENT = 60.0
IDLE_STEPS = 3
SPARE_MEMORY_PERCENT = 20.0
LOW_MEMORY_PERCENT = 5.0
MAX_FACTOR = 4
"""Dynamic accumulation grows to at most this multiple of accumulation.steps."""


class GpuLoad(NamedTuple):
    utilization_percent: float
    free_memory_percent: float


class AccumulationState(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of dynamic gradient accumulation. It is checkpointed, so a resumed job keeps its batch size."""

    factor: float = 1.0
    """The multiplier on accumulation.steps. It is relative, because that setting can change between attempts."""
    consecutive_idle_steps: int = 0


def update_accumulation(state: AccumulationState, load: GpuLoad) -> AccumulationState:
    """Return the accumulation state after one load reading.

    Low memory only undoes earlier increases. Going below `accumulation.steps` would shrink the batch without freeing
    memory.
    """
    if load.free_memory_percent < LOW_MEMORY_PERCENT:
        return AccumulationState(factor=max(1.0, state.factor / 2))
    if load.utilization_percent >= IDLE_PERCENT or load.free_memory_percent < SPARE_MEMORY_PERCENT:
        return AccumulationState(factor=state.factor)
    if state.consecutive_idle_steps + 1 < IDLE_STEPS:
        return AccumulationState(factor=state.factor, consecutive_idle_steps=state.consecutive_idle_steps + 1)
    return AccumulationState(factor=min(2 * state.factor, MAX_FACTOR))


def combine_loads(loads: Sequence[GpuLoad]) -> GpuLoad | None:
    """Return the mean utilization and the lowest free memory, or None if any reading is missing (NaN)."""
    utilization = sum(load.utilization_percent for load in loads) / len(loads)
    if math.isnan(utilization):
        return None
    return GpuLoad(utilization, min(load.free_memory_percent for load in loads))


class LoadMonitor:
    """Polls the GPU load on a background thread, so that training never waits for it."""

    def __init__(
        self, read: Callable[[], GpuLoad], warn: Callable[[str], None], poll_seconds: float = POLL_SECONDS
    ) -> None:
        self._read = read
        self._warn = warn
        self._poll_seconds = poll_seconds
        self.latest: GpuLoad | None = None
        """The newest reading, or None if it failed or has been taken."""
        threading.Thread(target=self._poll, name="load", daemon=True).start()

    def take(self) -> GpuLoad | None:
        """Return the newest GPU load reading, or None if there is no new one. Each reading is returned only once."""
        load = self.latest
        self.latest = None
        return load

    def _poll(self) -> None:
        last_problem = ""
        while True:
            problem = ""
            try:
                self.latest = self._read()
            except (OSError, ValueError, HTTPException, pynvml.NVMLError) as error:
                self.latest = None
                source = "the NVIDIA driver" if isinstance(error, pynvml.NVMLError) else "Prometheus"
                problem = f"Cannot read the GPU load from {source}, so gradient accumulation is unchanged: {error}."
            if problem and problem != last_problem:
                self._warn(problem)
            last_problem = problem
            time.sleep(self._poll_seconds)


def read_nvml_load(uuid: str) -> GpuLoad:
    """Read the load of the GPU with this NVML UUID. Raises NVMLError, for example for a MIG instance."""
    pynvml.nvmlInit()  # Repeated calls only increase a reference count.
    device = pynvml.nvmlDeviceGetHandleByUUID(uuid)
    memory = pynvml.nvmlDeviceGetMemoryInfo(device)
    return GpuLoad(pynvml.nvmlDeviceGetUtilizationRates(device).gpu, 100 * memory.free / memory.total)


def read_prometheus_load(queries: LoadQueries) -> GpuLoad:
    """Query the load of the whole job. Raises OSError, HTTPException or ValueError."""
    return GpuLoad(_query(queries.url, queries.utilization), _query(queries.url, queries.free_memory))


def _query(server: str, query: str) -> float:
    url = f"{server.rstrip('/')}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        values = parse_query_values(json.load(response))
    if len(values) != 1 or not math.isfinite(values[0]):
        raise ValueError(f"{query} returned {values}, not one number; correct training.accumulation.prometheus")
    return values[0]


def parse_query_values(response: Any) -> list[float]:
    """Return the values of a Prometheus scalar or vector response, or an empty list for any other response."""
    match response:
        case {"data": {"resultType": "scalar", "result": [_, value]}}:
            return [float(value)]
        case {"data": {"resultType": "vector", "result": series}}:
            return [float(sample["value"][1]) for sample in series]
    return []
