"""Observes Accelerate's `save_state`, `load_state`, loaders and loss.

The script owns the loop. Accelerate has no step number, so steps are counted, and the script calls `load_state` itself.
"""

from __future__ import annotations

import builtins
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..patching import get_argument, guarded, is_compiling, wrap
from . import pytorch
from .adapter import BuiltInAdapter
from .saving import replacing

NAME = "Accelerate"

_companion_watch = ExitStack()
_unused_batches: dict[object, object] = {}
"""The batch that each running iteration has yielded since the last backward pass, the newest one last."""


def _find_save_path(accelerator: Any, requested: Any) -> Path | None:
    with suppress(AttributeError, TypeError):
        if accelerator.project_configuration.automatic_checkpoint_naming:
            return Path(accelerator.project_dir, "checkpoints", f"checkpoint_{accelerator.save_iteration}")
    with suppress(TypeError):
        return Path(requested)
    return None


def _save_state(original: Callable[..., Any], accelerator: Any, /, *args: Any, **kwargs: Any) -> Any:
    path = _find_save_path(accelerator, get_argument(args, kwargs, 0, "output_dir"))
    if path is None:
        return original(accelerator, *args, **kwargs)
    _companion_watch.close()
    with checkpoints.saving(path, Scope.FILES):
        result = original(accelerator, *args, **kwargs)
    if not checkpoints.stages.is_running:
        _report_auxiliary_files(path.absolute().parent)
    return result


@guarded
def _report_auxiliary_files(directory: Path) -> None:
    """Report the files that the script writes directly in `directory` before it trains on, such as one with its
    step."""

    @guarded
    def report(path: object) -> None:
        if isinstance(path, (str, Path)) and Path(path).absolute().parent == directory:
            checkpoints.report_written(path)

    def open_file(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode:
            report(file)
        return original_open(file, mode, *args, **kwargs)

    def move_file(original: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        report(dst)
        original(src, dst, **kwargs)

    original_open = builtins.open
    for module in (builtins, io):
        _companion_watch.enter_context(replacing(module, open=partial(open_file)))  # Like `open`, it is no method.
    _companion_watch.enter_context(
        replacing(os, replace=partial(move_file, os.replace), rename=partial(move_file, os.rename))
    )


def _load_state(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    directory = get_argument(args, kwargs, 0, "input_dir")
    with checkpoints.loads.reading(directory):
        result = original(*args, **kwargs)
    checkpoints.report_load(directory)
    return result


def _iterate(original: Callable[..., Any], loader: Any, /) -> Any:
    return original(loader) if checkpoints.stages.is_running or is_compiling() else _follow_batches(original(loader))


def _follow_batches(batches: Iterator[object]) -> Iterator[object]:
    """Remember the current batch. Only a backward pass shows that it is neither skipped nor part of an evaluation."""
    iteration = object()
    try:
        for batch in batches:
            if threading.current_thread() is threading.main_thread():  # Another thread reads ahead by any amount.
                _unused_batches[iteration] = batch
            yield batch
            _unused_batches.pop(iteration, None)
    finally:
        _unused_batches.pop(iteration, None)


def _backward(original: Callable[..., Any], accelerator: Any, /, *args: Any, **kwargs: Any) -> Any:
    if not is_compiling():
        _companion_watch.close()
        # A trainer above Accelerate reports the mean over all ranks, which is better.
        if not checkpoints.stages.is_running:
            pytorch.sample_loss(get_argument(args, kwargs, 0, "loss"))
            checkpoints.consume_batch(_unused_batches.popitem()[1] if _unused_batches else None)
            _unused_batches.clear()
    return original(accelerator, *args, **kwargs)


def _attach(module: Any) -> None:
    accelerator = module.Accelerator
    checkpoints.findings.require(NAME, accelerator, "save_state")
    wrap(accelerator, "save_state", _save_state)
    checkpoints.exports.observe(accelerator, "save_model", 1, "save_directory")
    # Unlike `load_state`, this function also receives the path when Accelerate has chosen it.
    wrap(module, "load_accelerator_state", _load_state)
    wrap(accelerator, "backward", _backward)
    for method in ("save_state", "save_model"):
        heartbeats.report_as_phase(accelerator, method, Phase.CHECKPOINT)
    heartbeats.report_as_phase(accelerator, "load_state", Phase.RESTORE)


def _attach_loaders(module: Any) -> None:
    for name in ("DataLoaderShard", "DataLoaderDispatcher"):
        wrap(getattr(module, name, None), "__iter__", _iterate)


def _read_default_timeout() -> timedelta:
    """Return the default timeout of process groups, which depends on the version."""
    timeout: timedelta = sys.modules["accelerate"].InitProcessGroupKwargs().timeout
    return timeout


ADAPTER = BuiltInAdapter(
    "accelerate",
    {"accelerate.accelerator": _attach, "accelerate.data_loader": _attach_loaders},
    {"accelerate": "0.27"},
    private_files=r"(^|/)(random_states_\d+\.pkl|(pytorch_model_fsdp(_\d+)?|optimizer_\d+)_rank\d+\.bin)$",
    group_timeouts={"accelerate": _read_default_timeout},
    trusted_packages=("accelerate",),
)
