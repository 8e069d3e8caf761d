"""Detects weights that have become NaN, and losses or gradient norms that stay non-finite. See docs/design/recovery.md.

Weights are read only just before an optimizer updates them, because sharded and offloaded tensors are certain to be valid
then. The first update after a save sees the weights that were saved, so a check always follows a save.

No step waits for the device. A result is copied to the host in the background, and read in a later step.
"""

from __future__ import annotations

import dis
import math
import os
import sys
import time
import traceback
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from types import CodeType
from typing import Any

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.protocol.records import Divergence

from . import exits, shell_scripts, training_stages
from .checkpoints import checkpoints
from .patching import after_fork, find_distributed, guarded, is_capturing, log

PAUSE_FACTOR = 500
"""The pause after a check is this multiple of its cost."""
DEVICE_BYTES_PER_SECOND = 1e12
FINAL_WAIT_SECONDS = 2.0
PUBLISH_INTERVAL_SECONDS = 1.0
MAX_TENSORS = 100_000
MIN_LOSS_SCALE = 1e-6
MIN_VALUES = 3
SUSTAINED = {
    "loss": (10, "The loss stays NaN or infinite"),
    "gradient_norm": (50, "The gradient norm stays NaN or infinite"),
    "loss_scale": (0, "The gradients keep overflowing, although the loss scale is almost 0"),
}
"""The steps for which each value must be bad, and the finding. A healthy fp16 run can begin with 40 overflows in a row."""
_RATE_FINDERS = ("lr_find", "_lr_find", "range_test")
"""These functions raise the learning rate until the model diverges, and then restore it."""
_NAME_LOADS = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FAST", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD")
_DTYPES = ("torch.float16", "torch.bfloat16", "torch.float32", "torch.float64")


@dataclass
class _Watch:
    """The observations of one optimizer. It stores tensor IDs, because a reference would keep their memory in use."""

    origin: list[tuple[CodeType, int]] = field(default_factory=list)
    """The code and the instruction offset of each frame that has led to its creation."""
    follows_training: bool = False
    finite_steps: dict[int, int] = field(default_factory=dict)
    """The last step after which each tensor was seen without a NaN."""
    rounds: dict[int, int] = field(default_factory=dict)
    """The last round in which each set of tensors was checked. ZeRO passes one set after another to the same optimizer."""
    readings: list[tuple[Any, Any, Callable[[Any], None]]] = field(default_factory=list)
    """Each result that is on its way to the host, the event that follows its copy, and its receiver."""

    def request(self, result: Any, receive: Callable[[Any], None]) -> None:
        event = None
        if result.is_cuda:
            cuda = sys.modules["torch"].cuda
            stream, result = cuda.current_stream(result.device), result.to("cpu", non_blocking=True)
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
        self._has_ended = False

    @guarded
    def add_optimizer(self, optimizer: Any) -> None:
        origin = [(frame.f_code, frame.f_lasti) for frame, _ in traceback.walk_stack(None)]
        self._watches[optimizer] = _Watch(origin, follows_training=self._round > 0)

    # --- Weights ---

    @guarded
    def check_weights(self, optimizer: Any, step: int, loss_scale: Any = None) -> None:
        """Begin a check if one is due. Call this just before the optimizer's update."""
        watch = self._watches.get(optimizer) or self._watches.setdefault(optimizer, _Watch())
        started_seconds = time.thread_time()
        if time.monotonic() >= self._due_at_seconds or checkpoints.last_save is not self._save:
            self._round, self._save, self._due_at_seconds = self._round + 1, checkpoints.last_save, time.monotonic()
        key = next((id(group["params"][0]) for group in optimizer.param_groups if group["params"]), 0)
        is_due = watch.rounds.get(key) != self._round
        if self._subject == "weights" or not (is_due or watch.readings) or is_capturing():
            return
        if is_due:
            if len(watch.rounds) + len(watch.finite_steps) > MAX_TENSORS:
                watch.rounds, watch.finite_steps = {}, {}
            watch.rounds[key] = self._round
            if not any(frame.f_code.co_name in _RATE_FINDERS for frame, _ in traceback.walk_stack(None)):
                self._request_weights(optimizer, watch, step)
            if loss_scale is not None and _is_readable(loss_scale):
                watch.request(loss_scale.sum(), lambda scale: self._note("loss_scale", scale < MIN_LOSS_SCALE, step))
        watch.collect()
        if is_due and self._round > 1:  # The first check also loads kernels.
            self._due_at_seconds += PAUSE_FACTOR * (time.thread_time() - started_seconds)

    def _request_weights(self, optimizer: Any, watch: _Watch, step: int) -> None:
        torch: Any = sys.modules["torch"]
        by_device: dict[Any, list[tuple[Any, Any]]] = {}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                tensor = getattr(parameter, "_local_tensor", parameter)  # A whole DTensor would need a collective.
                if _is_readable(tensor):
                    by_device.setdefault((tensor.device, tensor.dtype), []).append((parameter, tensor))
        for entries in by_device.values():
            tensors = [tensor for _, tensor in entries]
            with torch.no_grad():  # A norm may overflow, but it is NaN only if an element is.
                has_nan = torch.stack(torch._foreach_norm(tensors)).isnan()
            is_trained = {id(item): item.is_leaf and item.grad is not None for item, _ in entries}
            if len(is_trained) == len(entries):  # PyTorch only warns about a parameter that is listed twice.
                watch.request(has_nan, partial(self._judge_weights, watch, step, is_trained))
            if has_nan.is_cuda:
                size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
                self._due_at_seconds += PAUSE_FACTOR * size_bytes / DEVICE_BYTES_PER_SECOND

    def _judge_weights(self, watch: _Watch, step: int, is_trained: dict[int, bool], has_nan: list[bool]) -> None:
        bad = [key for key, flag in zip(is_trained, has_nan) if flag]
        earlier = [watch.finite_steps[key] for key in bad if key in watch.finite_steps]
        if self._subject == "weights":
            return
        if earlier:
            cause = f"{len(earlier)} of {len(has_nan)} weight tensors have become NaN"
            is_fatal = not self._has_ended and not _has_other_work(watch)
            self._report("weights", Divergence(cause, step, min(earlier), has_nan_weights=True, is_fatal=is_fatal))
        elif any(is_trained[key] for key in bad):  # An unused parameter may never have been initialized.
            self._report("weights", Divergence("The weights were already NaN when they were first checked", step))
        else:
            watch.finite_steps.update((key, step) for key, flag in zip(is_trained, has_nan) if not flag)
            self._report(self._subject, replace(self._record, finite_step=step))

    @guarded
    def end_training(self, step: int) -> None:
        """Check the final weights. The script may have stopped because of them, so they only cause a warning."""
        if self._subject == "weights" or hasattr(sys, "last_value"):
            return
        deadline = time.monotonic() + FINAL_WAIT_SECONDS
        self._has_ended = True
        try:
            for optimizer, watch in list(self._watches.items()):
                if watch.finite_steps:
                    self._request_weights(optimizer, watch, step)
                    watch.collect()
                while watch.readings and time.monotonic() < deadline:
                    time.sleep(0.005)
                    watch.collect()
                watch.finite_steps = {}  # The script may now move, free or replace them.
        finally:
            self._has_ended = False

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
        self._subject, self._record, self._published_at_seconds = subject, record, time.monotonic()
        directory = get_attempt_dir()
        if checkpoints.is_follower and Fact.REPORTING_STAGE.read(directory):  # Only the driver knows the job's steps.
            record = replace(record, step=None, finite_step=None)
        processes.publish(directory, divergence=record)


def _is_readable(tensor: Any) -> bool:
    torch = sys.modules["torch"]
    if not isinstance(tensor, torch.Tensor) or type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return False
    is_plain = tensor.device.type in ("cpu", "cuda") and tensor.layout is torch.strided and str(tensor.dtype) in _DTYPES
    return bool(is_plain and tensor.numel() and tensor.untyped_storage().nbytes())  # Offloading empties the storage.


def _has_other_work(watch: _Watch) -> bool:
    """Return whether the command trains other models too, or handles a failure of this process."""
    directory = get_attempt_dir()
    record = processes.read_record(directory, os.getpid())
    has_siblings = record.trains_for or record.worker.world_size > 1 or checkpoints.is_follower
    return bool(
        training_stages.is_called_by_search()
        or _is_created_in_running_loop(watch)
        or _is_called_again()
        or watch.follows_training
        or checkpoints.to_job_step(0)
        or (has_siblings and find_distributed() is None)
        or record.is_tolerated
        or shell_scripts.has_several_programs()
        or exits.is_launcher_called_by_program(directory)
    )


def _is_created_in_running_loop(watch: _Watch) -> bool:
    """Return whether a `for` loop both creates the optimizer and trains with it, as one over learning rates or folds does."""
    running = {frame.f_code: frame.f_lasti for frame, _ in traceback.walk_stack(None)}
    for code, created_at in watch.origin:
        if code not in running:
            continue
        for instruction in dis.get_instructions(code):
            if instruction.opname == "FOR_ITER":
                body = range(instruction.offset, instruction.argval)
                if created_at in body and running[code] in body:
                    return True
    return False


def _is_called_again() -> bool:
    """Return whether the script names a running function again further down, as in `train(first); train(second)`."""
    for callee, _ in traceback.walk_stack(None):
        caller = callee.f_back
        if caller is None or caller.f_globals.get("__name__") != "__main__":
            continue
        if "step" in callee.f_code.co_name:  # `scheduler.step()` after `optimizer.step()` is no other stage.
            continue
        for instruction in dis.get_instructions(caller.f_code):
            is_later_name = instruction.offset > caller.f_lasti and instruction.opname in _NAME_LOADS
            if is_later_name and instruction.argval == callee.f_code.co_name:
                return True
    return False


divergence = DivergenceMonitor()
after_fork(divergence.reset)
