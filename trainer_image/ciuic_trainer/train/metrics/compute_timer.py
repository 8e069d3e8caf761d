"""How long this rank works itself in a micro-step, without the time it waits for others. Used by `step` and `device_speed`.

All ranks of a step take equally long: who is slow holds up all. ZeRO-3 gathers the parameters of a module from all ranks
just before it runs, so what a forward pass takes within modules that have parameters is this rank's own; but for experts whose
tokens come from other ranks. Together with the time to fetch its samples that tells the slow one from those that wait for it.
"""

import statistics
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ciuic_trainer.train.base.device import Device
from ciuic_trainer.train.engine.adapter import Engine
from ciuic_trainer.train.model.zero_partition import RUNS

STEPS = 16
"""A step that something disturbed says nothing: the median of so many does."""
LEAST_STEPS = 5


class OwnWork:
    def __init__(self, engine: Engine, device: Device) -> None:
        """After DeepSpeed has put its hooks on the modules: these run between them and the module."""
        self._device = device
        self._measures = False
        self._began: list[Any] = []
        self._spans: list[tuple[Any, Any]] = []
        self._steps: deque[float] = deque(maxlen=STEPS)
        for module in engine.module.modules():
            if any(not hasattr(parameter, RUNS) for parameter in module.parameters(recurse=False)):
                module.register_forward_pre_hook(self._begin)
                module.register_forward_hook(self._end, prepend=True)

    @contextmanager
    def measured(self) -> Iterator[None]:
        """The forward pass of a micro-step."""
        self._began.clear()
        self._spans.clear()
        self._measures = True
        try:
            yield
        finally:
            self._measures = False

    def seconds(self) -> float:
        """Of the last forward pass, once its results are on the host."""
        return sum(self._between(began, ended) for began, ended in self._spans)

    def step(self, fetching_seconds: float) -> float | None:
        """Once the results of the step are on the host: the seconds of a usual micro-step, None while too few were made."""
        self._steps.append(fetching_seconds + self.seconds())
        return statistics.median(self._steps) if len(self._steps) >= LEAST_STEPS else None

    def _begin(self, _module: Any, _inputs: Any) -> None:
        if self._measures:
            self._began.append(self._now())

    def _end(self, _module: Any, _inputs: Any, _output: Any) -> None:
        if self._measures and self._began:
            began = self._began.pop()
            if not self._began:  # else it is part of one that still runs
                self._spans.append((began, self._now()))

    def _now(self) -> Any:
        """An accelerator works behind the host's back: there it is a mark in its own queue."""
        if self._device.is_cpu:
            return time.perf_counter()
        mark = self._device.module.Event(enable_timing=True)
        mark.record()
        return mark

    def _between(self, began: Any, ended: Any) -> float:
        return float(ended - began) if self._device.is_cpu else float(began.elapsed_time(ended)) / 1000
