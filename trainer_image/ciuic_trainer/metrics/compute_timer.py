"""Measures a rank's compute time per micro-step, excluding the time it waits for other ranks.

Step time is the same on all ranks, because they wait for the slowest. ZeRO-3 gathers a module's parameters before it
runs, so the forward time inside modules with parameters is local work. Expert-parallel modules communicate and are
excluded. Together with the data loading time, this measurement distinguishes a straggler from the ranks that wait for
it.
"""

import statistics
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.partition import EXPERT_SLICES_ATTRIBUTE

WINDOW_STEPS = 16
"""The reported compute time is the median over this many steps, which filters out outliers."""
MIN_STEPS = 5


def _computes_locally(module: Any) -> bool:
    owner = getattr(module, "base_layer", module)  # An adapted layer does not call its parts.
    return any(not hasattr(parameter, EXPERT_SLICES_ATTRIBUTE) for parameter in owner.parameters(recurse=False))


class ComputeTimer:
    def __init__(self, model: Any, device: Device, world_size: int) -> None:
        """Register timing hooks.

        DeepSpeed's hooks must be installed first, so that parameter gathering is not timed.
        """
        self._device = device
        self._active = False
        self._starts: list[Any] = []
        self._spans: list[tuple[Any, Any]] = []
        self._steps: deque[float] = deque(maxlen=WINDOW_STEPS)
        # A single rank waits for nobody, so one span replaces hundreds.
        for module in filter(_computes_locally, model.modules()) if world_size > 1 else [model]:
            module.register_forward_pre_hook(self._begin)
            module.register_forward_hook(self._end, prepend=True)

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Time the forward pass that runs inside this context."""
        self._starts.clear()
        self._spans.clear()
        self._active = True
        try:
            yield
        finally:
            self._active = False

    def seconds(self) -> float:
        """Return the compute seconds of the last timed forward pass. The device must be synchronized first."""
        return sum(self._elapsed_seconds(start, end) for start, end in self._spans)

    def record_step(self, data_seconds: float) -> float | None:
        """Record a step after device synchronization.

        Return the median seconds per micro-step, or None if it is too early.
        """
        self._steps.append(data_seconds + self.seconds())
        if len(self._steps) < MIN_STEPS:
            return None
        return statistics.median(self._steps)

    def _begin(self, _module: Any, _inputs: Any) -> None:
        if self._active:
            self._starts.append(self._now())

    def _end(self, _module: Any, _inputs: Any, _output: Any) -> None:
        if self._active and self._starts:
            start = self._starts.pop()
            if not self._starts:  # Nested modules are already covered by their parent's span.
                self._spans.append((start, self._now()))

    def _now(self) -> Any:
        """Return a timestamp on a CPU, or a recorded timing event on an accelerator, which runs asynchronously."""
        if self._device.is_cpu:
            return time.perf_counter()
        event = self._device.module.Event(enable_timing=True)
        event.record()
        return event

    def _elapsed_seconds(self, start: Any, end: Any) -> float:
        if self._device.is_cpu:
            return float(end - start)
        return float(start.elapsed_time(end)) / 1000
