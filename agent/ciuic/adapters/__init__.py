"""Everything that an adapter for a training framework needs. See docs/scripts/adapters.md for a complete example.

An adapter is an `Adapter` that a package names in an entry point of the group `ciuic.adapters`. It uses `wrap` on the functions
of its framework. The wrappers report steps to `heartbeats`, and stages, saves and loads to `checkpoints`. With `save_requests`,
they let the job save before a drain and automatically.

Every rank makes the same calls. A step is always the framework's own number of completed optimizer steps. Unless a method says
otherwise, it raises no error.

Example:
    # These are the calls of one training loop, in their order.
    restored = checkpoints.begin_stage("minitrain", directory)
    if restored:
        with checkpoints.loading():
            load(restored)
        checkpoints.report_load(restored)
    heartbeats.begin_training(trainer, trainer.step)
    save_requests.offer(Saver("minitrain", save))
    while trainer.step < total_steps:
        train_step()
        heartbeats.complete_batch(trainer.step)
        if trainer.step % 100 == 0:
            save()  # It writes within `checkpoints.saving`.
        save_requests.reach_boundary(trainer.step)
    save_requests.withdraw()
    checkpoints.end_stage()
    heartbeats.end_training()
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
from ciuic.hook.saves.save_requests import Saver, save_requests
from ciuic.ipc.checkpoint_directory import Scope
from ciuic.ipc.progress import Phase

__all__ = ["Adapter", "Phase", "Saver", "Scope", "checkpoints", "heartbeats", "save_requests", "wrap"]


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function of a module or class with a wrapper.

    The functions in `Adapter.modules` call this. The program gets the errors of the original function, but never those of
    `around`. After such an error, the original is called unless it has been already, and none of the adapter's wrappers runs
    again.

    Args:
        owner: The module or class that has the function. Class methods and static methods keep their kind.
        name: The name of the function.
        around: The wrapper, which is called as `around(original, *args, **kwargs)`. It must call `original` and return its
            result. For a method, `args` begins with the object.

    Raises:
        AttributeError: `owner` has no such function.

    Example:
        def train_step(original, trainer):
            result = original(trainer)
            heartbeats.complete_batch(trainer.step)
            return result

        wrap(module.Trainer, "train_step", train_step)
    """
    adapter = installer.current

    def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if installer.has_failed(adapter):
            return original(*args, **kwargs)
        outcome: dict[str, Any] = {}  # The result or the error of the last call of `original`.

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
        if "result" in outcome:
            return outcome["result"]
        return original(*args, **kwargs)

    attribute = inspect.getattr_static(owner, name)
    if inspect.isclass(owner) and isinstance(attribute, (classmethod, staticmethod)):
        holder = SimpleNamespace(function=attribute.__func__)
        patching.wrap(holder, "function", call)
        setattr(owner, name, type(attribute)(holder.function))
    else:
        patching.wrap(owner, name, call)
