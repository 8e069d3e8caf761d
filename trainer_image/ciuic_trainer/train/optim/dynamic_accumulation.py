"""Adjusts gradient accumulation to the GPU load that Prometheus reports.

Rank 0 queries Prometheus and broadcasts the reading, so all ranks compute the same number of micro-steps.
"""

import json
import math
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from http.client import HTTPException
from typing import Any, NamedTuple

import msgspec

from ciuic_api.training.accumulation import LoadQueries

POLL_SECONDS = 5.0
TIMEOUT_SECONDS = 5.0
IDLE_PERCENT = 60.0
IDLE_STEPS = 3
SPARE_MEMORY_PERCENT, LOW_MEMORY_PERCENT = 20.0, 5.0
MAX_FACTOR = 4
"""Dynamic accumulation grows to at most this multiple of gradientAccumulation."""


class GpuLoad(NamedTuple):
    utilization_percent: float
    free_memory_percent: float


class AccumulationState(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of dynamic gradient accumulation. It is checkpointed, so a resumed job keeps its batch size."""

    factor: float = 1.0
    """The multiplier on gradientAccumulation. It is relative, because that setting can change while the job is suspended."""
    consecutive_idle_steps: int = msgspec.field(default=0, name="consecutive_idle_steps")


def update_accumulation(state: AccumulationState, load: GpuLoad) -> AccumulationState:
    """Return the accumulation state after one load reading.

    Low memory only undoes earlier increases. Going below `gradientAccumulation` would shrink the batch without freeing memory.
    """
    if load.free_memory_percent < LOW_MEMORY_PERCENT:
        return AccumulationState(factor=max(1.0, state.factor / 2))
    if load.utilization_percent >= IDLE_PERCENT or load.free_memory_percent < SPARE_MEMORY_PERCENT:
        return AccumulationState(factor=state.factor)
    if state.consecutive_idle_steps + 1 < IDLE_STEPS:
        return AccumulationState(factor=state.factor, consecutive_idle_steps=state.consecutive_idle_steps + 1)
    return AccumulationState(factor=min(2 * state.factor, MAX_FACTOR))


class LoadMonitor:
    """Polls Prometheus for the GPU load on a background thread, so that training never waits for it."""

    def __init__(self, queries: LoadQueries, warn: Callable[[str], None], poll_seconds: float = POLL_SECONDS) -> None:
        self._queries = queries
        self._warn = warn
        self._poll_seconds = poll_seconds
        self._load: GpuLoad | None = None
        threading.Thread(target=self._poll, name="load", daemon=True).start()

    def take(self) -> GpuLoad | None:
        """Return the newest GPU load reading, or None if there is no new one. Each reading is returned only once."""
        load, self._load = self._load, None
        return load

    def _poll(self) -> None:
        last_problem = ""
        while True:
            problem = ""
            try:
                self._load = GpuLoad(self._query(self._queries.utilization), self._query(self._queries.free_memory))
            except (OSError, ValueError, HTTPException) as error:
                problem = f"Cannot read the GPU load from Prometheus, so gradient accumulation is unchanged: {error}."
            if problem and problem != last_problem:
                self._warn(problem)
            last_problem = problem
            time.sleep(self._poll_seconds)

    def _query(self, query: str) -> float:
        url = f"{self._queries.url.rstrip('/')}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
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
