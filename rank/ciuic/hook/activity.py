"""Samples collectives and forward passes, which show that a worker is busy even though it completes no step."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic.ipc.progress import Activity, ActivityWriter

from .patching import after_fork, after_import, before_call, guarded

_HOOK_ID = -1
"""PyTorch numbers its own hooks from 0."""
_COMPILED_CALL_PROLOGUE = "install_generation_tagging_init"
"""TorchDynamo calls this function before each call of compiled code, outside of tracing."""


def count_collectives() -> int:
    """Return the sum of the sequence numbers of all process groups."""
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    total = 0
    for group in list(getattr(world, "pg_map", ())):
        with suppress(RuntimeError, AttributeError):  # Not every backend has sequence numbers.
            total += group._get_sequence_number_for_group()
    return total


class _ForwardProbe:
    """Detects forward passes with a global module hook that removes itself, so only one call per sample is slower.

    torch.compile would trace a global hook and recompile when it changes. Once the script uses torch.compile, the
    probe therefore detects calls of compiled code instead.
    """

    def __init__(self) -> None:
        self._hooks: dict[int, Any] = {}
        self._is_hook_allowed = True
        self._has_fired = False
        self.reset_lock()

    def reset_lock(self) -> None:
        self._lock = threading.RLock()

    def attach_torch(self, torch: Any) -> None:
        self._hooks = torch.nn.modules.module._global_forward_pre_hooks
        self._has_fired = True  # A nonzero counter tells the agent that this worker uses PyTorch.
        # A CUDA graph replays forward passes and optimizer steps without calling their hooks.
        before_call(torch.cuda.CUDAGraph, "replay", self._on_replay)

    def attach_dynamo(self, eval_frame: Any) -> None:
        if not hasattr(eval_frame, _COMPILED_CALL_PROLOGUE):
            self._disable_hook()
        before_call(eval_frame, _COMPILED_CALL_PROLOGUE, self._on_compiled_call)
        # A compiled module warns about global hooks before it reaches the prologue.
        before_call(eval_frame.OptimizedModule, "__init__", self._on_compiled_module)

    def poll(self) -> bool:
        """Return whether a forward pass has started since the previous call."""
        has_fired = self._has_fired
        self._has_fired = False
        with self._lock:
            if self._is_hook_allowed:
                self._hooks[_HOOK_ID] = self._on_forward
        return has_fired

    def _on_forward(self, _module: object, _inputs: object) -> None:
        self._hooks.pop(_HOOK_ID, None)
        self._has_fired = True

    def _on_replay(self, _graph: object) -> None:
        self._has_fired = True

    def _on_compiled_call(self) -> None:
        self._has_fired = True
        if self._is_hook_allowed:
            self._disable_hook()

    def _on_compiled_module(self, /, *_args: object, **_kwargs: object) -> None:
        self._disable_hook()

    def _disable_hook(self) -> None:
        with self._lock:
            self._hooks.pop(_HOOK_ID, None)
            self._is_hook_allowed = False


_probe = _ForwardProbe()


def install() -> None:
    after_import("torch._dynamo.eval_frame", _probe.attach_dynamo)
    after_import("torch", _probe.attach_torch)
    after_fork(_probe.reset_lock)


class ActivitySampler:
    """Publishes this process's activity counters in a rank's progress file."""

    def __init__(self, progress_file: Path) -> None:
        self._writer = ActivityWriter(progress_file)
        self._activity = Activity()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._is_stopped = False
        atexit.register(self._stop)

    @guarded
    def sample(self) -> None:
        with self._lock:
            if self._is_stopped:
                return
            activity = Activity(count_collectives(), self._activity.forward_passes + _probe.poll())
        # An idle wrapper process must not overwrite the counters of the worker that has replaced it.
        if activity != self._activity:
            self._activity = activity
            self._writer.write(activity)

    def _stop(self) -> None:
        """Wait for the current sample. A thread that is inside torch while the interpreter exits aborts the process."""
        if self._pid == os.getpid():
            with self._lock:
                self._is_stopped = True
