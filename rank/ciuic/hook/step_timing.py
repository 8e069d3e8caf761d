"""Measures how much of a step is a rank's own work, so that the operator can tell a straggler from the ranks that wait
for it.

Lifecycle
---------
1. When a step completes and a sample is due, module hooks and wrappers of communication calls are installed for one
   step.
2. They split the step into segments. A segment that communicates or updates the weights is not the rank's own work. Of
   the others, those that lead up to a forward pass are data time, and the rest is compute time.
3. When that step completes, everything is removed. On a GPU, the sample is read at a later step, once the device has
   finished.
4. The medians of recent samples are published with a description of the work, by which the operator finds equivalent
   ranks.

Invariants
----------
- The device is never synchronized. GPU segments are bounded by events on the script's stream, which are only queried.
  The host's clock would blame a rank that waits in `loss.item()`, so it is used only if the model runs on the CPU.
- Nothing is installed while compiled code or a CUDA graph runs. A sample ends at the first such call.
- A step that cannot be interpreted gives no sample, and without enough samples nothing is published.
"""

from __future__ import annotations

import enum
import functools
import itertools
import re
import sys
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from ciuic import progress
from ciuic.ipc.progress import StepTiming

from .patching import after_fork, guarded, is_compiling

WINDOW_SAMPLES, MIN_SAMPLES = 9, 5
MIN_INTERVAL_SECONDS = 0.5
INTERVAL_SECONDS_PER_CALL = 0.005
"""Observing a call takes about 25 microseconds, so this pause between samples keeps their cost near 0.5% of the host's
time."""
MAX_CALLS, MAX_SEGMENTS = 20_000, 2048
"""The rest of a longer step is not observed."""
MAX_SPLIT_DEPTH = 3
"""Segments begin at modules down to this depth, which usually includes the layers of a wrapped model."""
MAX_SIZE_CHANGE = 0.1
"""If a rank's work changes by this fraction, its earlier times are no longer a reference."""
_HOOK_ID = -2
_COMMUNICATION = re.compile(
    r"_?(all_?(reduce|gather|to_?all)|reduce(?!_ex|__)|broadcast|scatter|gather|barrier|send|recv)"
)


class _Kind(enum.Enum):
    COMPUTE = enum.auto()
    DATA = enum.auto()
    OUTSIDE = enum.auto()
    """The time outside of the model becomes data time or compute time, depending on what follows it."""
    EXCLUDED = enum.auto()


class Measurement(NamedTuple):
    """The times of one step. See `StepTiming`."""

    workload: int
    size: float
    compute_seconds: float
    data_seconds: float
    step_seconds: float


def count_collectives() -> int:
    """Return the sum of the sequence numbers of all process groups."""
    total = 0
    for group in _list_groups():
        with suppress(RuntimeError, AttributeError):  # Not every backend has sequence numbers.
            total += group._get_sequence_number_for_group()
    return total


def find_backward_function(autograd: Any) -> str:
    """Return the name of the function in `torch.autograd` that is wrapped to observe a backward pass."""
    # torch.compile recognizes the public functions by identity. PyTorch 2.2 has no private one below them.
    return "_engine_run_backward" if hasattr(autograd, "_engine_run_backward") else "backward"


def _list_groups() -> list[Any]:
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return list(getattr(world, "pg_map", ()))


class _Patches:
    """Replaces attributes of classes and modules until `remove` is called."""

    def __init__(self) -> None:
        self._entries: list[tuple[Any, str, Any, Any]] = []

    def add(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        if owner is None or name not in vars(owner):
            return
        original = getattr(owner, name)

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return around(original, *args, **kwargs)

        self._entries.append((owner, name, vars(owner)[name], call))
        setattr(owner, name, call)

    def remove(self) -> None:
        entries, self._entries = self._entries, []
        for owner, name, original, replacement in reversed(entries):
            if vars(owner).get(name) is replacement:
                setattr(owner, name, original)


def _list_blocking_calls(torch: Any) -> Iterator[tuple[Any, str]]:
    """Yield the owner and name of each function in which a rank or its stream can wait for other ranks."""
    c10d = torch._C._distributed_c10d
    yield from ((c10d.ProcessGroup, name) for name in list(vars(c10d.ProcessGroup)) if _COMMUNICATION.match(name))
    yield from ((c10d.Work, "wait"), (torch._C.Future, "wait"), (torch.cuda, "synchronize"))
    yield from ((torch.cuda.Stream, name) for name in ("wait_event", "wait_stream", "synchronize"))
    yield from ((torch.cuda.Event, name) for name in ("wait", "synchronize"))
    yield sys.modules.get("torch.distributed._functional_collectives"), "wait_tensor"


def _has_python_backend(torch: Any) -> bool:
    """Return whether a library subclasses the process group in Python.

    It would mistake a wrapper for its own override.
    """
    c10d = torch._C._distributed_c10d
    subclasses = (*c10d.ProcessGroup.__subclasses__(), *c10d.Work.__subclasses__())
    return any(not subclass.__module__.startswith("torch.") for subclass in subclasses)


class _Sample:
    """The observation of one step, on the thread that has completed the step before it."""

    def __init__(self, torch: Any, device: Any) -> None:
        self._torch = torch
        self._stream = torch.cuda.current_stream(device) if device.type == "cuda" else None
        self._thread = threading.get_ident()
        self._patches = _Patches()
        self._collectives = count_collectives()
        self._kinds: list[_Kind] = []
        self._first_undecided = 0
        self._depth = 0
        self._is_in_call = self._is_updating = self._has_waited = self._is_observing = False
        self._layers: set[str] = set()
        self._size = 0
        self.operations: dict[str, None] = {}
        """The kinds of operations in the order of their first calls, which differs between the stages of a pipeline."""
        self.device = device
        """The device on which the model was seen to run. If it is not the expected one, the sample is invalid."""
        self.calls = 0
        self.is_valid = True
        self._marks = [self._read_clock()]

    def start(self, *, may_hook_modules: bool) -> None:
        self._is_observing = True
        for owner, name in _list_blocking_calls(self._torch):
            self._patches.add(owner, name, functools.partial(self._run_call, name))
        autograd = self._torch.autograd
        self._patches.add(autograd, find_backward_function(autograd), functools.partial(self._run_call, "backward"))
        if may_hook_modules:
            modules = self._torch.nn.modules.module
            modules._global_forward_pre_hooks[_HOOK_ID] = functools.partial(_enter_module, self)
            modules._global_forward_hooks[_HOOK_ID] = functools.partial(_leave_module, self)

    def stop(self) -> None:
        self._is_observing = False
        self._patches.remove()
        self._torch.nn.modules.module._global_forward_pre_hooks.pop(_HOOK_ID, None)
        self._torch.nn.modules.module._global_forward_hooks.pop(_HOOK_ID, None)

    def discard(self) -> None:
        self.is_valid = False
        self.stop()

    def _is_active(self) -> bool:
        return self._is_observing and not self._is_in_call and threading.get_ident() == self._thread

    def _read_clock(self) -> Any:
        if self._stream is None:
            return time.perf_counter()
        if self._torch.cuda.is_current_stream_capturing():
            self.discard()
            return None
        event = self._torch.cuda.Event(enable_timing=True)
        event.record(self._stream)
        return event

    def _end_segment(self, kind: _Kind | None = None) -> None:
        """End the current segment.

        Without `kind`, that follows from where the step is. One that has waited is excluded.
        """
        if kind is None and self._depth:
            kind = _Kind.COMPUTE
        elif kind is None:  # Sharded optimizers divide their work unevenly.
            kind = _Kind.EXCLUDED if self._is_updating else _Kind.OUTSIDE
        collectives = count_collectives()  # This also shows collectives that native code starts, such as those of DDP.
        if self._has_waited or collectives != self._collectives:
            kind = _Kind.EXCLUDED
        self._collectives, self._has_waited = collectives, False
        self._kinds.append(kind)
        self._marks.append(self._read_clock())
        if len(self._kinds) >= MAX_SEGMENTS:
            self.stop()

    def _begin_operation(self, name: str, preceding: _Kind) -> None:
        """End the current segment, and decide the kind of the time outside of the model that led up to this
        operation."""
        self._end_segment()
        self.operations[name] = None
        for index in range(self._first_undecided, len(self._kinds)):
            if self._kinds[index] is _Kind.OUTSIDE:
                self._kinds[index] = preceding
        self._first_undecided = len(self._kinds)

    def enter_module(self) -> None:
        if not self._is_active():
            return
        if self._torch._C._get_tracing_state():
            self.discard()
        elif self._depth == 0:
            self._begin_operation("forward", _Kind.DATA)
        elif self._depth <= MAX_SPLIT_DEPTH:
            self._end_segment()
        self._depth += 1

    def leave_module(self, module: Any, inputs: Any, output: Any) -> None:
        if not self._is_active():
            return
        self._describe_work(module, (*inputs, output))
        if self._depth == 1:
            self._end_segment()
        self._depth -= 1
        self.calls += 1
        if self._depth < 0:
            self.discard()
        elif self.calls >= MAX_CALLS:
            self.stop()

    def _describe_work(self, module: Any, values: tuple[Any, ...]) -> None:
        kind = type(module)
        # The shapes of parameters change while they are sharded, but the description of a standard layer does not.
        description = module.extra_repr() if kind.__module__.startswith("torch.nn.") else ""
        self._layers.add(kind.__name__ + description)
        for value in values:
            if isinstance(value, self._torch.Tensor):
                self._size += value.numel()
                if value.device.type != "cpu" and value.device != self.device:
                    self.device = value.device
                    self.discard()

    def _run_call(self, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._is_active():
            self._has_waited |= self._is_in_call and name != "backward"  # The backward pass has its own threads.
            return original(*args, **kwargs)
        _enter_call(self, name)
        try:
            return original(*args, **kwargs)
        finally:
            _leave_call(self, name)

    def enter_call(self, name: str) -> None:
        if name == "backward":
            self._begin_operation(name, _Kind.COMPUTE)
        else:
            self._end_segment()
            if name in ("send", "recv"):
                self.operations[name] = None
        self.calls += 1
        self._is_in_call = True

    def leave_call(self, name: str) -> None:
        self._is_in_call = False
        if self._is_active():
            self._end_segment(_Kind.COMPUTE if name == "backward" else _Kind.EXCLUDED)

    def set_updating(self, is_updating: bool) -> None:
        if self._is_active():
            self._begin_operation("update", _Kind.COMPUTE)
            self._is_updating = is_updating

    def enter_opaque_code(self) -> None:
        if self._is_active():
            self._begin_operation("forward", _Kind.DATA)
        self.stop()

    def finish(self) -> None:
        if (self._is_active() and self._depth) or "forward" not in self.operations:
            self.discard()  # A forward pass has raised an exception, or it has run in another thread.
        if self.is_valid:
            self._end_segment(None if self._is_active() else _Kind.EXCLUDED)
        self.stop()

    def is_ready(self) -> bool:
        if self._stream is None or not self.is_valid:
            return True
        return not self._torch.cuda.is_current_stream_capturing() and bool(self._marks[-1].query())

    def measure(self) -> Measurement | None:
        if not self.is_valid:
            return None
        seconds, index = dict.fromkeys(_Kind, 0.0), 0
        for kind, segments in itertools.groupby(self._kinds):
            start, index = self._marks[index], index + len(list(segments))
            end = self._marks[index]
            if self._stream is None:
                seconds[kind] += end - start
            else:
                seconds[kind] += start.elapsed_time(end) / 1000
        workload = zlib.crc32(repr((sorted(self._layers), list(self.operations))).encode())
        own_seconds = seconds[_Kind.COMPUTE] + seconds[_Kind.OUTSIDE] + seconds[_Kind.DATA]
        return Measurement(workload, self._size, own_seconds, seconds[_Kind.DATA], sum(seconds.values()))


def _discard_on_error(method: Callable[..., None]) -> Callable[..., None]:
    @guarded
    @functools.wraps(method)
    def call(sample: _Sample, *args: Any) -> None:
        try:
            method(sample, *args)
        except Exception:
            sample.discard()
            raise

    return call


_enter_module = _discard_on_error(lambda sample, _module, _inputs: sample.enter_module())
_leave_module = _discard_on_error(_Sample.leave_module)
_enter_call = _discard_on_error(_Sample.enter_call)
_leave_call = _discard_on_error(_Sample.leave_call)


class TimingWindow:
    """Summarizes the recent samples of a rank."""

    def __init__(self) -> None:
        self._samples: deque[Measurement | None] = deque(maxlen=WINDOW_SAMPLES)
        self._usual: Measurement | None = None

    def add(self, sample: Measurement | None) -> tuple[float, StepTiming] | None:
        """Return the median compute seconds and timing, or None unless most of the recent samples show the same
        work."""
        self._samples.append(sample)
        counts = Counter(entry.workload for entry in self._samples if entry is not None)
        workload, count = max(counts.items(), key=lambda item: item[1], default=(0, 0))
        if count < MIN_SAMPLES:
            return None
        same = (entry[1:] for entry in self._samples if entry is not None and entry.workload == workload)
        median = Measurement(workload, *(sorted(values)[count // 2] for values in zip(*same)))
        usual = self._usual
        if usual is None or usual.workload != workload or abs(median.size - usual.size) > MAX_SIZE_CHANGE * usual.size:
            usual = self._usual = median
        return median.compute_seconds, StepTiming(
            workload=workload,
            size=median.size,
            data_seconds=median.data_seconds,
            step_seconds=median.step_seconds,
            usual_compute_seconds=usual.compute_seconds,
            usual_data_seconds=usual.data_seconds,
            usual_step_seconds=usual.step_seconds,
        )


def wait_for_peer(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Show a wait in the stack trace. Gloo records no sends and receives, and `Work.wait` itself has no frame."""
    return original(*args, **kwargs)


def _is_below_compiled_call() -> bool:
    """Return whether a compiled function has called this one. The rest of that function must not see any wrappers."""
    if is_compiling():
        return True
    frame: Any = sys._getframe()
    while frame is not None and not frame.f_code.co_filename.endswith("_dynamo/eval_frame.py"):
        frame = frame.f_back
    return frame is not None


class StepTimer:
    """Decides which steps are sampled, and publishes the result in the rank's progress record."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._may_hook_modules = True
        self._is_compiled = False
        self._device: Any = None
        self._sample: _Sample | None = None
        self._unread: _Sample | None = None
        self._inherited: list[_Sample | None] = []
        self._window = TimingWindow()
        self._due_at_seconds = 0.0
        self._visible_waits: _Patches | None = None

    def reset(self) -> None:
        """Stop observing in a forked child. It must neither use nor destroy the events of its parent."""
        if self._sample is not None:
            self._sample.stop()
        self._inherited += [self._sample, self._unread]
        self._sample = self._unread = None
        self._window = TimingWindow()

    @guarded
    def complete_step(self) -> None:
        """End the sample of the step that has just completed, publish an earlier one, and start the next if it is
        due."""
        if self._is_compiled and _is_below_compiled_call():
            return
        if self._sample is not None:
            self._finish_sample(self._sample)
        if self._unread is not None and self._unread.is_ready():
            sample, self._unread = self._unread, None
            self._publish(sample.measure())
        if self.is_enabled and self._unread is None and time.monotonic() >= self._due_at_seconds:
            self._start_sample()

    def _finish_sample(self, sample: _Sample) -> None:
        self._sample, self._device = None, sample.device
        self._due_at_seconds = time.monotonic() + max(MIN_INTERVAL_SECONDS, sample.calls * INTERVAL_SECONDS_PER_CALL)
        try:
            sample.finish()
        finally:
            sample.stop()
        self._unread = sample
        uses_gloo_transfers = sample.device.type == "cpu" and not {"send", "recv"}.isdisjoint(sample.operations)
        if uses_gloo_transfers and self._visible_waits is None and not self._is_compiled:
            self._visible_waits = _Patches()
            self._visible_waits.add(sys.modules["torch"]._C._distributed_c10d.Work, "wait", wait_for_peer)

    def _start_sample(self) -> None:
        self._due_at_seconds = time.monotonic() + MIN_INTERVAL_SECONDS
        torch: Any = sys.modules.get("torch")
        if not _list_groups() or _has_python_backend(torch):
            return
        device = self._device or torch.device("cpu")
        if device.type not in ("cpu", "cuda"):
            self._publish(None)
            return
        sample = self._sample = _Sample(torch, device)
        # A sample on the wrong clock still finds the model's device for the next one.
        sample.is_valid &= device.type == "cuda" or not torch.cuda.is_initialized()
        sample.start(may_hook_modules=self._may_hook_modules)

    def _publish(self, measurement: Measurement | None) -> None:
        compute_seconds, timing = self._window.add(measurement) or (None, None)
        if writer := progress.get_writer():
            writer.set_compute_seconds(compute_seconds, timing)

    @guarded
    def begin_update(self, optimizer: Any) -> None:
        if self._device is None:
            self._device = next((value.device for group in optimizer.param_groups for value in group["params"]), None)
        if self._sample is not None:
            self._sample.set_updating(True)

    @guarded
    def end_update(self) -> None:
        if self._sample is not None:
            self._sample.set_updating(False)

    def enter_opaque_code(self) -> None:
        """End the observation before compiled code or a CUDA graph runs."""
        self._is_compiled = True
        if self._sample is not None:
            self._sample.enter_opaque_code()
        if self._visible_waits is not None:
            self._visible_waits.remove()

    def forbid_module_hooks(self) -> None:
        """Stop using global module hooks, about which a compiled module would warn."""
        self._may_hook_modules = False
        if self._sample is not None:
            self._sample.discard()


step_timer = StepTimer()
after_fork(step_timer.reset)
