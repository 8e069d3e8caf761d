"""Everything that an adapter for a training framework needs. See docs/scripts/adapters.md for a complete example.

An adapter is an `Adapter` that a package names in an entry point of the group `ciuic.adapters`. It uses `wrap` on the
functions of its framework. The wrappers report steps to `heartbeats`, and stages, saves and loads to `checkpoints`.
With `save_requests`, they let the job save before a drain and automatically.

Every rank makes the same calls. A step is always the framework's own number of completed optimizer steps. Unless a
method says otherwise, it raises no error.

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

from collections.abc import Callable
from typing import Any

from ciuic.hook import patching
from ciuic.hook.adapters.adapter import Adapter
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.ipc.checkpoint_directory import Scope, TrainingFacts
from ciuic.protocol.phases import Phase

__all__ = ["Adapter", "Phase", "Saver", "Scope", "TrainingFacts", "checkpoints", "heartbeats", "save_requests", "wrap"]


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function of a module or class with a wrapper.

    The functions in `Adapter.modules` call this. The program gets the errors of the original function, but never those
    of `around`. After such an error, the original is called unless it has been already, and none of the adapter's
    wrappers runs again.

    Args:
        owner: The module or class that has the function. Class methods and static methods keep their kind.
        name: The name of the function.
        around: The wrapper, which is called as `around(original, *args, **kwargs)`. It must call `original` and return
            its result. For a method, `args` begins with the object.

    Raises:
        AttributeError: `owner` has no such function.

    Example:
        def train_step(original, trainer):
            result = original(trainer)
            heartbeats.complete_batch(trainer.step)
            return result

        wrap(module.Trainer, "train_step", train_step)
    """
    getattr(owner, name)
    patching.wrap(owner, name, around)
