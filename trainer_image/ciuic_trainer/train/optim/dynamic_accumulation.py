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

PAUSE_SECONDS = 5.0
TIMEOUT_SECONDS = 5.0
IDLE_PERCENT = 60.0
IDLE_STEPS = 3
SPARE_MEMORY_PERCENT, SHORT_MEMORY_PERCENT = 20.0, 5.0
MOST = 4
"""Dynamic accumulation grows to at most this multiple of gradientAccumulation."""


class Load(NamedTuple):
    utilization_percent: float
    free_memory_percent: float


class LoadState(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of dynamic gradient accumulation. It is checkpointed, so a resumed job keeps its batch size."""

    factor: float = 1.0
    """The multiplier on gradientAccumulation. It is relative, because that setting can change while the job is suspended."""
    idle_in_a_row: int = msgspec.field(default=0, name="consecutive_idle_steps")


def after(state: LoadState, load: Load) -> LoadState:
    """Return the accumulation state after one load reading.

    Low memory only undoes earlier increases. Going below `gradientAccumulation` would shrink the batch without freeing memory.
    """
    if load.free_memory_percent < SHORT_MEMORY_PERCENT:
        return LoadState(factor=max(1.0, state.factor / 2))
    if load.utilization_percent >= IDLE_PERCENT or load.free_memory_percent < SPARE_MEMORY_PERCENT:
        return LoadState(factor=state.factor)
    if state.idle_in_a_row + 1 < IDLE_STEPS:
        return LoadState(factor=state.factor, idle_in_a_row=state.idle_in_a_row + 1)
    return LoadState(factor=min(2 * state.factor, MOST))


class LoadWatch:
    """Polls Prometheus for the GPU load on a background thread, so that training never waits for it."""

    def __init__(self, queries: LoadQueries, say: Callable[[str], None], pause_seconds: float = PAUSE_SECONDS) -> None:
        self._queries = queries
        self._say = say
        self._pause_seconds = pause_seconds
        self._load: Load | None = None
        threading.Thread(target=self._work, name="load", daemon=True).start()

    def take(self) -> Load | None:
        """Return the newest GPU load reading, or None if there is no new one. Each reading is returned only once."""
        load, self._load = self._load, None
        return load

    def _work(self) -> None:
        said = ""
        while True:
            problem = ""
            try:
                self._load = Load(self._ask(self._queries.utilization), self._ask(self._queries.free_memory))
            except (OSError, ValueError, HTTPException) as error:
                problem = f"Cannot read the GPU load from Prometheus, so gradient accumulation is unchanged: {error}."
            if problem and problem != said:
                self._say(problem)
            said = problem
            time.sleep(self._pause_seconds)

    def _ask(self, query: str) -> float:
        url = f"{self._queries.url.rstrip('/')}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as answer:
            values = numbers(json.load(answer))
        if len(values) != 1 or not math.isfinite(values[0]):
            raise ValueError(f"{query} returned {values}, not one number; correct training.accumulation.prometheus")
        return values[0]


def numbers(answer: Any) -> list[float]:
    """Return the values of a Prometheus scalar or vector response, or an empty list for any other response."""
    match answer:
        case {"data": {"resultType": "scalar", "result": [_, value]}}:
            return [float(value)]
        case {"data": {"resultType": "vector", "result": series}}:
            return [float(one["value"][1]) for one in series]
    return []
