"""Reports the saves of Megatron's checkpointing module, which may finish asynchronously.

A save writes `<save>/iter_0000100/`. Rank 0 then overwrites two pointers in `<save>`: `latest_train_state.pt`, in newer
versions, and the tracker `latest_checkpointed_iteration.txt`. A load prefers the first. With an asynchronous save, rank
0 writes them in a finalization function, after other ranks have run theirs, so each rank reports only its own part.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ...checkpoints import checkpoints
from ...heartbeats import heartbeats
from ...patching import before_call, wrap
from . import NAME
from .settings import Settings, name_arguments

_POINTER_NAMES = ("latest_checkpointed_iteration.txt", "latest_train_state.pt")
POINTER_FILES = rf"(^|/)({'|'.join(map(re.escape, _POINTER_NAMES))})$"


class PendingSave:
    """A save that is finished when its function has returned and its asynchronous requests are finalized."""

    current: PendingSave | None = None
    """The save whose function is running."""

    def __init__(self, path: Path, step: int) -> None:
        self._path = path
        self._step: int | None = step
        self._scope = Scope.RANK
        if not checkpoints.stages.is_running:  # The program owns its loop, and may add files.
            self._step = None
            self._scope = Scope.FILES
        self._unfinished_parts = 1

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Report the beginning of the save, and call the function that writes it."""
        checkpoints.begin_save(self._path)
        checkpoints.report_written(*map(self._path.with_name, (*_POINTER_NAMES, "args.json", "energon")))
        PendingSave.current = self
        try:
            with checkpoints.nesting.hiding_saves():
                result = function(*args, **kwargs)
        finally:
            PendingSave.current = None
        self._finish_part()
        return result

    def add_request(self, request: Any) -> None:
        """Keep the save open until an asynchronous request is finalized."""
        self._unfinished_parts += 1
        request.add_finalize_fn(self._finish_part)

    def _finish_part(self) -> None:
        """Count the function or a request as finished, and report the save after the last of them."""
        self._unfinished_parts -= 1
        if not self._unfinished_parts:
            checkpoints.finish_save(self._path, self._scope, step=self._step)


def attach_asynchronous_saves(module: Any) -> None:
    """Add each asynchronous request that a module schedules to the running save."""

    def add_request(*args: Any, **kwargs: Any) -> None:
        if PendingSave.current is not None:
            PendingSave.current.add_request(kwargs.get("async_request") or args[-1])

    before_call(module, "schedule_async_save", add_request)


def can_observe_saves(settings: Settings, owner: object, scheduler_module: object) -> bool:
    """Return whether the beginning and the end of a save can be seen, and warn about a missing function."""
    if settings.get("async_save") and not checkpoints.findings.require(NAME, scheduler_module, "schedule_async_save"):
        return False
    return not settings.get("custom_manager_class") and checkpoints.findings.require(NAME, owner, "save_checkpoint")


def attach_checkpointing(module: Any) -> None:
    """Report the calls of a module's `save_checkpoint` that write an ordinary checkpoint."""

    def save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        named = name_arguments(original, args, kwargs)
        settings = Settings.read(named.get("state"))
        directory = settings.get("save")
        iteration = named.get("iteration", args[0] if args else None)
        with suppress(AttributeError, KeyError):
            iteration = named["state"].train_state.step
        is_other_kind = any(named.get(name) for name in ("non_persistent_ckpt", "release", "save"))
        if is_other_kind or not directory or not isinstance(iteration, int):
            return original(*args, **kwargs)
        if not can_observe_saves(settings, module, module):
            return original(*args, **kwargs)
        return PendingSave(Path(directory, f"iter_{iteration:07d}"), iteration).run(original, *args, **kwargs)

    wrap(module, "save_checkpoint", save)
    heartbeats.report_as_phase(module, "save_checkpoint", Phase.CHECKPOINT)
    attach_asynchronous_saves(module)


def attach_finalization(module: Any) -> None:
    """Report the wait for asynchronous saves at the end of the loop, which can take much longer than a step."""

    def finalize(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("blocking"):
            return original(*args, **kwargs)
        with heartbeats.within(Phase.CHECKPOINT):
            return original(*args, **kwargs)

    wrap(module, "maybe_finalize_async_save", finalize)
