"""Detects weights that have become NaN, and losses or gradient norms that stay non-finite. See docs/design/recovery.md.

Weights are read only just before an optimizer updates them, because sharded and offloaded tensors are certain to be
valid then. The first update after a save sees the weights that were saved, so a check always follows a save.

No step waits for the device. A result is copied to the host in the background, and read in a later step.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.protocol.records import Divergence

from . import exits, shell_scripts
from .checkpoints import checkpoints
from .patching import after_fork, find_distributed, guarded, is_capturing, log
from .resume import training_stages

PAUSE_FACTOR = 10_000
"""The pause after a check is this multiple of its cost."""
DEVICE_BYTES_PER_SECOND = 1e12
FINAL_WAIT_SECONDS = 2.0
PUBLISH_INTERVAL_SECONDS = 1.0
MAX_TENSORS = 100_000
MAX_OPTIMIZERS = 8
MAX_KEPT_BYTES = 16 * 2**20
FATAL_AFTER_SECONDS = 600.0
"""A script has this long to restore finite weights or to continue with another model."""
MIN_LOSS_SCALE = 1e-6
MIN_VALUES = 3
SUSTAINED = {
    "loss": (10, "The loss stays NaN or infinite"),
    "gradient_norm": (50, "The gradient norm stays NaN or infinite"),
    "loss_scale": (0, "The gradients keep overflowing, although the loss scale is almost 0"),
}
"""The steps for which each value must be bad, and the finding. A healthy fp16 run can begin with 40 overflows in a
row."""
_RATE_FINDERS = ("lr_find", "_lr_find", "range_test")
"""These functions raise the learning rate until the model diverges, and then restore it."""
_DTYPES = ("torch.float16", "torch.bfloat16", "torch.float32", "torch.float64")


@dataclass(eq=False)
class _Watch:
    """The observations of one optimizer. It stores tensor IDs, because a reference would keep their memory in use."""

    finite_steps: dict[int, int] = field(default_factory=dict)
    """The last step after which each tensor was seen without a NaN."""
    nan_since_seconds: dict[int, float] = field(default_factory=dict)
    """The time since which each tensor that is trained or was once finite has had a NaN in every check."""
    rounds: dict[int, int] = field(default_factory=dict)
    """The last round in which each set of tensors was checked. ZeRO passes one set after another to the same
    optimizer."""
    readings: list[tuple[Any, Any, Callable[[Any], None]]] = field(default_factory=list)
    """Each result that is on its way to the host, the event that follows its copy, and its receiver."""

    def request(self, result: Any, receive: Callable[[Any], None]) -> None:
        event = None
        if result.is_cuda:
            cuda = sys.modules["torch"].cuda
            stream = cuda.current_stream(result.device)
            result = result.to("cpu", non_blocking=True)
            event = cuda.Event()
            event.record(stream)
        self.readings.append((result, event, receive))

    def collect(self) -> None:
        """Pass each result that has arrived to its receiver, in the order of the requests."""
        while self.readings:
            result, event, receive = self.readings[0]
            if event is not None and not event.query():
                return
            del self.readings[0]
            receive(result.tolist())


class DivergenceMonitor:
    """Publishes a `Divergence` in the record of this process. Each `step` is the number of completed steps."""

    def __init__(self) -> None:
        self._watches: weakref.WeakKeyDictionary[Any, _Watch] = weakref.WeakKeyDictionary()
        self.reset()

    def reset(self) -> None:
        self._inherited = [*getattr(self, "_inherited", ()), *self._watches.values()]
        """A forked child must neither use nor destroy the events of its parent."""
        self._watches = weakref.WeakKeyDictionary()
        self._record = Divergence()
        self._subject = ""
        """The key in `SUSTAINED` that the record's cause is about, or `weights`."""
        self._bad_values: dict[str, tuple[int, int]] = {}
        """The first step and the length of each current series of bad values."""
        self._round = 0
        self._save: object = None
        self._due_at_seconds = self._published_at_seconds = -math.inf
        self._trained: set[_Watch] = set()
        self._has_other_work = False
        self._nan_weight: Any = None
        """One small NaN tensor is kept. It shows whether the script has restored its model after the last update."""

    # --- Weights ---

    def note_automatic_save(self) -> None:
        """Check the weights before the next update. `check_weights` notices only the script's own saves."""
        self._due_at_seconds = -math.inf

    @guarded
    def check_weights(self, optimizer: Any, step: int, loss_scale: Any = None) -> None:
        """Begin a check if one is due. Call this just before the optimizer's update."""
        watch = self._watches.get(optimizer) or self._watches.setdefault(optimizer, _Watch())
        if time.monotonic() >= self._due_at_seconds or checkpoints.reports.last is not self._save:
            self._round = self._round + 1
            self._save = checkpoints.reports.last
            self._due_at_seconds = time.monotonic()
        key = next((id(group["params"][0]) for group in optimizer.param_groups if group["params"]), 0)
        is_due = watch.rounds.get(key) != self._round
        if self._record.is_fatal or not (is_due or watch.readings) or is_capturing():
            return
        started_seconds = time.thread_time()
        if is_due:
            if len(watch.rounds) + len(watch.finite_steps) > MAX_TENSORS:
                watch.rounds = {}
                watch.finite_steps = {}
                watch.nan_since_seconds = {}
            watch.rounds[key] = self._round
            if not any(frame.f_code.co_name in _RATE_FINDERS for frame, _ in traceback.walk_stack(None)):
                self._request_weights(optimizer, watch, step, time.monotonic())
            if loss_scale is not None and _is_readable(loss_scale):
                watch.request(loss_scale.sum(), lambda scale: self._note("loss_scale", scale < MIN_LOSS_SCALE, step))
        self._collect(optimizer, watch)
        if is_due and self._round > 1:  # The first check also loads kernels.
            self._due_at_seconds += PAUSE_FACTOR * (time.thread_time() - started_seconds)

    def _request_weights(self, optimizer: Any, watch: _Watch, step: int, now_seconds: float | None) -> None:
        torch: Any = sys.modules["torch"]
        by_device: dict[Any, list[tuple[Any, Any]]] = {}
        for parameter, tensor in _list_weights(optimizer):
            by_device.setdefault((tensor.device, tensor.dtype), []).append((parameter, tensor))
        for entries in by_device.values():
            tensors = [tensor for _, tensor in entries]
            with torch.no_grad():  # A norm may overflow, but it is NaN only if an element is.
                has_nan = torch.stack(torch._foreach_norm(tensors)).isnan()
            is_trained = {id(item): item.is_leaf and item.grad is not None for item, _ in entries}
            if len(is_trained) == len(entries):  # PyTorch only warns about a parameter that is listed twice.
                watch.request(has_nan, partial(self._judge_weights, watch, step, is_trained, now_seconds))
            if has_nan.is_cuda:
                size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
                self._due_at_seconds += PAUSE_FACTOR * size_bytes / DEVICE_BYTES_PER_SECOND

    def _collect(self, optimizer: Any, watch: _Watch) -> None:
        watch.collect()
        if watch.nan_since_seconds and self._nan_weight is None:
            for parameter, tensor in _list_weights(optimizer):
                if id(parameter) in watch.nan_since_seconds and tensor.untyped_storage().nbytes() <= MAX_KEPT_BYTES:
                    self._nan_weight = tensor

    def _judge_weights(
        self, watch: _Watch, step: int, is_trained: dict[int, bool], now_seconds: float | None, has_nan: list[bool]
    ) -> None:
        """Judge one check. `now_seconds` is the time of its update, or None after the end of the training."""
        if watch not in self._trained and not self._has_other_work:
            self._has_other_work = self._subject == "weights" or len(self._trained) >= MAX_OPTIMIZERS
            self._trained.add(watch)
        since = watch.nan_since_seconds
        was_finite = not watch.nan_since_seconds
        for key, is_nan in zip(is_trained, has_nan):
            if not is_nan:
                watch.finite_steps[key] = step
                since.pop(key, None)
            elif key in watch.finite_steps or is_trained[key]:  # An unused one may never have been initialized.
                since.setdefault(key, time.monotonic())
        if since and was_finite:
            self._has_other_work |= _has_other_work()
            self._nan_weight = None
            cause = "The weights were already NaN when they were first checked"
            finite_step = self._record.finite_step
            if since.keys() <= watch.finite_steps.keys():
                cause = f"{len(since)} of {len(has_nan)} weight tensors have become NaN"
                finite_step = min(watch.finite_steps[key] for key in since)
            if not any(other.nan_since_seconds for other in self._watches.values() if other is not watch):
                self._report("weights", Divergence(cause, step, finite_step, has_nan_weights=True))
        elif since and any(has_nan):
            if now_seconds is not None and now_seconds - min(since.values()) >= FATAL_AFTER_SECONDS and not _is_trial():
                self._report("weights", replace(self._record, is_fatal=True))
        elif self._subject != "weights":
            self._report(self._subject, replace(self._record, finite_step=step))
        if self._record.would_be_fatal != self._has_only_nan_weights():
            self._report(self._subject, replace(self._record, would_be_fatal=self._has_only_nan_weights()))

    def _has_only_nan_weights(self) -> bool:
        """Return whether the command's only model had NaN weights in the latest check."""
        is_only_model = self._record.has_nan_weights and not self._has_other_work
        return is_only_model and all(watch.nan_since_seconds for watch in self._trained)

    @guarded
    def end_training(self, step: int) -> None:
        """Check the final weights of a training loop."""
        if self._record.is_fatal or hasattr(sys, "last_value"):
            return
        deadline = time.monotonic() + FINAL_WAIT_SECONDS
        for optimizer, watch in list(self._watches.items()):
            if watch.finite_steps:
                self._request_weights(optimizer, watch, step, None)
                self._collect(optimizer, watch)
            while watch.readings and time.monotonic() < deadline:
                time.sleep(0.005)
                self._collect(optimizer, watch)
            watch.finite_steps = {}  # The script may now move, free or replace them.

    @guarded
    def end_process(self) -> None:
        """Report a fatal divergence if the only model of the command ends with NaN weights."""
        if self._record.is_fatal or not self._record.would_be_fatal or hasattr(sys, "last_value"):
            return
        is_restored = _is_readable(self._nan_weight) and not self._nan_weight.isnan().any()
        self._report("weights", replace(self._record, is_fatal=not is_restored, would_be_fatal=False))

    # --- Losses and norms ---

    @guarded
    def note_metrics(self, step: int, values: Mapping[str, float | None]) -> None:
        """Note new values of the metrics in `SUSTAINED`."""
        for name, value in values.items():
            if value is not None:
                self._note(name, not math.isfinite(value), step)
        is_due = time.monotonic() - self._published_at_seconds >= PUBLISH_INTERVAL_SECONDS
        if is_due and not self._round and not self._bad_values and values.get("loss") is not None:
            # The weights are in another process or library. A finite loss speaks for those before the step.
            self._report("", Divergence(finite_step=max(0, step - 1)))

    def _note(self, name: str, is_bad: bool, step: int) -> None:
        """Extend or end the series of bad values of a metric, and report one that has lasted long enough."""
        if not is_bad:
            if self._bad_values.pop(name, None) and self._subject == name:
                self._report("", Divergence(finite_step=self._record.finite_step))
            return
        first_step, count = self._bad_values.get(name, (step, 0))
        count += 1
        self._bad_values[name] = first_step, count
        min_steps, finding = SUSTAINED[name]
        # Skipped steps are not always counted, and a framework may log only every 100 steps.
        if not self._subject and count >= MIN_VALUES and max(count, step - first_step) >= min_steps:
            self._report(name, Divergence(finding, first_step, self._record.finite_step))

    def _report(self, subject: str, record: Divergence) -> None:
        if record.cause and record.cause != self._record.cause:
            log(f"{record.cause}.")
        self._subject = subject
        self._record = record
        self._published_at_seconds = time.monotonic()
        directory = get_attempt_dir()
        # Only the driver knows the job's steps.
        if checkpoints.stages.is_follower and Fact.REPORTING_STAGE.read(directory):
            record = replace(record, step=None, finite_step=None)
        processes.publish(directory, divergence=record)


def _list_weights(optimizer: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each readable parameter with this rank's part of it. Reading a whole DTensor would need a collective."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            tensor = getattr(parameter, "_local_tensor", parameter)
            if _is_readable(tensor):
                yield parameter, tensor


def _is_readable(tensor: Any) -> bool:
    torch = sys.modules["torch"]
    if not isinstance(tensor, torch.Tensor) or type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return False
    is_plain = tensor.device.type in ("cpu", "cuda") and tensor.layout is torch.strided and str(tensor.dtype) in _DTYPES
    return bool(is_plain and tensor.numel() and tensor.untyped_storage().nbytes())  # Offloading empties the storage.


def _is_trial() -> bool:
    """Return whether a search runs this training, or a shell or program that handles its failure."""
    return training_stages.is_called_by_search() or processes.read_record(get_attempt_dir(), os.getpid()).is_tolerated


def _has_other_work() -> bool:
    """Return whether the command trains other models too, or handles a failure of this process."""
    directory = get_attempt_dir()
    record = processes.read_record(directory, os.getpid())
    has_siblings = record.trains_for or record.worker.world_size > 1 or checkpoints.stages.is_follower
    return bool(
        _is_trial()
        or checkpoints.stages.to_job_step(0)
        or (has_siblings and find_distributed() is None)
        or shell_scripts.has_several_programs()
        or exits.is_launcher_called_by_program(directory)
    )


divergence = DivergenceMonitor()
after_fork(divergence.reset)
atexit.register(divergence.end_process)  # It runs after the handler of `heartbeats`, which is registered later.
