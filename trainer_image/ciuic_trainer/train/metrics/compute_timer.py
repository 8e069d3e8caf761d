"""Measures a rank's compute time per micro-step, excluding the time it waits for other ranks.

Step time is the same on all ranks, because they wait for the slowest. ZeRO-3 gathers a module's parameters before it runs, so the
forward time inside modules with parameters is local work. Expert-parallel modules communicate and are excluded. Together with the
data loading time, this measurement distinguishes a straggler from the ranks that wait for it.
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
"""The reported compute time is the median over this many steps, which filters out outliers."""
LEAST_STEPS = 5


class OwnWork:
    def __init__(self, engine: Engine, device: Device) -> None:
        """Register timing hooks. DeepSpeed's hooks must be installed first, so that parameter gathering is not timed."""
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
        """Time the forward pass that runs inside this context."""
        self._began.clear()
        self._spans.clear()
        self._measures = True
        try:
            yield
        finally:
            self._measures = False

    def seconds(self) -> float:
        """Return the compute seconds of the last timed forward pass. The device must be synchronized first."""
        return sum(self._between(began, ended) for began, ended in self._spans)

    def step(self, fetching_seconds: float) -> float | None:
        """Record a step after device synchronization. Return the median seconds per micro-step, or None if it is too early."""
        self._steps.append(fetching_seconds + self.seconds())
        return statistics.median(self._steps) if len(self._steps) >= LEAST_STEPS else None

    def _begin(self, _module: Any, _inputs: Any) -> None:
        if self._measures:
            self._began.append(self._now())

    def _end(self, _module: Any, _inputs: Any, _output: Any) -> None:
        if self._measures and self._began:
            began = self._began.pop()
            if not self._began:  # Nested modules are already covered by their parent's span.
                self._spans.append((began, self._now()))

    def _now(self) -> Any:
        """Return a timestamp on a CPU, or a recorded timing event on an accelerator, which runs asynchronously."""
        if self._device.is_cpu:
            return time.perf_counter()
        mark = self._device.module.Event(enable_timing=True)
        mark.record()
        return mark

    def _between(self, began: Any, ended: Any) -> float:
        return float(ended - began) if self._device.is_cpu else float(began.elapsed_time(ended)) / 1000
