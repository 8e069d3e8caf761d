"""Everything that an adapter for a training framework needs. See docs/scripts/adapters.md.

An adapter is an `Adapter` that a package names in an entry point of the group `ciuic.adapters`. It `wrap`s the functions of its
framework, and reports steps to `heartbeats`, and stages, saves and loads to `checkpoints`. With `save_requests`, it lets the job
save before a drain and automatically.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from ciuic.hook import patching
from ciuic.hook.adapters.adapter import Adapter
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.hook.installer import installer
from ciuic.hook.save_requests import Saver, save_requests
from ciuic.ipc.checkpoint_directory import Scope
from ciuic.ipc.progress import Phase

__all__ = ["Adapter", "Phase", "Saver", "Scope", "checkpoints", "heartbeats", "save_requests", "wrap"]


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function of a module or class with `around(original, *args, **kwargs)`. Raises AttributeError without one.

    The program gets the errors of `original`, but never those of `around`. After such an error, `original` is called unless it
    has been already, and none of the adapter's wrappers runs again.
    """
    adapter = installer.current

    def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if installer.has_failed(adapter):
            return original(*args, **kwargs)
        outcome: dict[str, Any] = {}

        def observe(*args: Any, **kwargs: Any) -> Any:
            outcome.clear()
            try:
                outcome["result"] = original(*args, **kwargs)
            except BaseException as error:
                outcome["error"] = error
                raise
            return outcome["result"]

        try:
            return around(observe, *args, **kwargs)
        except Exception as error:
            if error is outcome.get("error"):
                outcome.clear()  # The traceback refers to it, and the cycle would keep the program's tensors alive.
                raise
            installer.report_failure(adapter, error)
        if "error" in outcome:
            raise outcome.pop("error")
        return outcome["result"] if outcome else original(*args, **kwargs)

    attribute = inspect.getattr_static(owner, name)
    if inspect.isclass(owner) and isinstance(attribute, (classmethod, staticmethod)):
        holder = SimpleNamespace(function=attribute.__func__)
        patching.wrap(holder, "function", call)
        setattr(owner, name, type(attribute)(holder.function))
    else:
        patching.wrap(owner, name, call)
