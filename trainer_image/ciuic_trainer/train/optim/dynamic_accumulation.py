"""How busy the job's devices are, and what follows from it for the accumulation. Rank 0 asks Prometheus; used by the loop.

What was read is given to all ranks, and each computes the same number of micro-steps from it. No torch here.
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
"""Times gradientAccumulation."""


class Load(NamedTuple):
    utilization_percent: float
    free_memory_percent: float


class LoadState(msgspec.Struct, frozen=True, kw_only=True):
    """Part of the checkpoint: a resumed job goes on with the same number."""

    factor: float = 1.0
    """On gradientAccumulation, which may be another one after the job was suspended."""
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
    """Reads in a thread, so that no step waits for it."""

    def __init__(self, queries: LoadQueries, say: Callable[[str], None], pause_seconds: float = PAUSE_SECONDS) -> None:
        self._queries = queries
        self._say = say
        self._pause_seconds = pause_seconds
        self._load: Load | None = None
        threading.Thread(target=self._work, name="load", daemon=True).start()

    def take(self) -> Load | None:
        """What was read since the last call, if anything was: one reading counts for one step."""
        load, self._load = self._load, None
        return load

    def _work(self) -> None:
        said = ""
        while True:
            problem = ""
            try:
                self._load = Load(self._ask(self._queries.utilization), self._ask(self._queries.free_memory))
            except (OSError, ValueError, HTTPException) as error:
                problem = f"the accumulation stays as it is: {error}"
            if problem and problem != said:
                self._say(problem)
            said = problem
            time.sleep(self._pause_seconds)

    def _ask(self, query: str) -> float:
        url = f"{self._queries.url.rstrip('/')}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as answer:
            values = numbers(json.load(answer))
        if len(values) != 1 or not math.isfinite(values[0]):
            raise ValueError(
                f"{query} has the answer {values}, not one number; correct training.accumulation.prometheus"
            )
        return values[0]


def numbers(answer: Any) -> list[float]:
    """Of an instant query. None in a range, a text, or what is no Prometheus."""
    match answer:
        case {"data": {"resultType": "scalar", "result": [_, value]}}:
            return [float(value)]
        case {"data": {"resultType": "vector", "result": series}}:
            return [float(one["value"][1]) for one in series]
    return []
