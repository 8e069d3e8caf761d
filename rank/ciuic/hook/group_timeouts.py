"""Reports a process group timeout that the script has raised, which says that its ranks may wait that long for each
other.

Frameworks pass their own defaults to PyTorch, and several are longer than PyTorch's default for NCCL. A timeout
therefore counts only if it also exceeds the default of each framework on the call stack.
"""

from __future__ import annotations

import sys
import traceback
from datetime import timedelta
from typing import Any

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import get_attempt_dir

from . import frameworks
from .patching import before_call, get_argument

RAY_TRAIN_DEFAULT = timedelta(minutes=30)
"""Ray has no adapter that could declare this in `group_timeouts`."""


def find_default_timeout(module: str) -> timedelta:
    """Return the default group timeout of the framework to which a module belongs, or zero if it has none."""
    for adapter in (*frameworks.installed, *frameworks.built_in):
        for package, default in adapter.group_timeouts.items():
            if f"{module}.".startswith(f"{package}."):
                return default if isinstance(default, timedelta) else default()
    return timedelta()


class TimeoutObserver:
    """Publishes the longest raised timeout of this process.

    `c10d` is the module `torch.distributed.distributed_c10d`.
    """

    def __init__(self, c10d: Any) -> None:
        self._c10d = c10d
        self._longest = timedelta()
        """The longest timeout so far, raised or not. A later group may inherit it without its framework on the
        stack."""
        before_call(c10d, "_new_process_group_helper", self._observe_new_group)
        before_call(c10d, "set_timeout" if hasattr(c10d, "set_timeout") else "_set_pg_timeout", self._observe_change)

    def _observe_new_group(self, *args: Any, **kwargs: Any) -> None:
        self._observe(get_argument(args, kwargs, 7, "timeout"), get_argument(args, kwargs, 3, "backend"))

    def _observe_change(self, timeout: timedelta, group: object = None) -> None:
        self._observe(timeout, self._c10d.get_backend(group))

    def _observe(self, timeout: object, backend: str) -> None:
        if not isinstance(timeout, timedelta) or timeout <= self._longest:
            return
        self._longest = timeout
        if timeout > self._find_default(backend):
            processes.publish(get_attempt_dir(), group_timeout_seconds=timeout.total_seconds())

    def _find_default(self, backend: str) -> timedelta:
        default: timedelta = self._c10d.default_pg_timeout
        if hasattr(self._c10d, "_get_default_timeout"):  # Older versions have one default for all backends.
            default = self._c10d._get_default_timeout(backend)
        for frame, _ in traceback.walk_stack(sys._getframe()):
            module = frame.f_globals.get("__name__", "")
            default = max(default, find_default_timeout(module))
            if module.startswith("ray.train."):
                default = max(default, RAY_TRAIN_DEFAULT)
        return default
