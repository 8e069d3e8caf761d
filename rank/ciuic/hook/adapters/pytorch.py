"""Observes plain PyTorch: optimizer steps, `torch.save` and `torch.load`.

The script owns the loop, so its steps are counted and it loads its checkpoint itself. The other adapters build on this
one.
"""

from __future__ import annotations

import io
import math
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope

from ..checkpoints import checkpoints
from ..checkpoints.saving.buffers import buffered_saves
from ..divergence import divergence
from ..heartbeats import heartbeats
from ..patching import after_call, before_call, get_argument, guarded, is_compiling, replace_argument, wrap
from ..pending_files import pending_files
from ..requested_saves.file_pool import pooled_writer
from ..resume import local_evidence, state_digest
from . import remote_files
from .adapter import BuiltInAdapter

OLDEST_VERSIONS = {"torch": "2.1"}
MAX_DUMMY_STEPS = 8
"""An optimizer that steps more often than this without a backward pass trains without one."""
LOSS_INTERVAL_SECONDS = 2.0
"""Reading a loss from a GPU waits for its queued work, so it is not read in every step."""

_ZIP_OPTION = "_use_new_zipfile_serialization"

_loss_read_at_seconds = -math.inf


def sample_loss(loss: Any, scale: float = 1) -> None:
    """Report a scalar tensor times `scale` as the loss of the next step, if reading it is safe and cheap."""
    if not is_compiling():
        _read_loss(loss, scale)


@guarded
def _read_loss(loss: Any, scale: float) -> None:
    global _loss_read_at_seconds
    torch: Any = sys.modules["torch"]
    # Reading a subclass, such as a distributed tensor, can start a collective that other ranks do not join.
    if type(loss) is not torch.Tensor or loss.numel() != 1 or loss.device.type not in ("cpu", "cuda"):
        return
    if loss.device.type == "cuda":
        if time.monotonic() - _loss_read_at_seconds < LOSS_INTERVAL_SECONDS or torch.cuda.is_current_stream_capturing():
            return
        _loss_read_at_seconds = time.monotonic()
    heartbeats.note_loss(loss.item() * scale)


def _find_backward_function(autograd: Any) -> str:
    """Return the name of the function in `torch.autograd` that is wrapped to observe a backward pass."""
    # torch.compile recognizes the public functions by identity. PyTorch 2.2 has no private one below them.
    return "_engine_run_backward" if hasattr(autograd, "_engine_run_backward") else "backward"


class _StepCounter:
    """Counts optimizer steps, except those that only create the optimizer's state so that a checkpoint can be
    loaded."""

    def __init__(self) -> None:
        self._is_training = self._has_backward = False
        self._dummy_steps: Counter[int] = Counter()

    def watch_first_backward(self, autograd: Any) -> None:
        """Wrap the entry to the autograd engine until its first call, so that later steps cost nothing."""
        name = _find_backward_function(autograd)
        original = getattr(autograd, name)

        def run_backward(*args: Any, **kwargs: Any) -> Any:
            self._is_training = self._has_backward = True
            if getattr(autograd, name) is run_backward:
                setattr(autograd, name, original)
            return original(*args, **kwargs)

        setattr(autograd, name, run_backward)

    def begin_step(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Verify a resume and check the weights. PyTorch calls this before the step of any optimizer."""
        if is_compiling():
            return
        buffered_saves.end_step()
        # With a closure, as in Lightning, the first backward pass is part of the step.
        if self._has_backward or get_argument(args, kwargs, 1, "closure") is not None:
            checkpoints.verification.begin_update(optimizer)
        if self._is_training:
            divergence.check_weights(optimizer, heartbeats.step)

    def on_step(self, optimizer: Any, _args: object, _kwargs: object) -> None:
        """Count a step. PyTorch calls this after the step of any optimizer."""
        if is_compiling():
            return
        if not self._is_training:
            self._dummy_steps[id(optimizer)] += 1
            self._is_training = self._dummy_steps[id(optimizer)] > MAX_DUMMY_STEPS
        if self._is_training:
            heartbeats.report_learning_rate(optimizer)
            heartbeats.count_optimizer_step(optimizer)


def _take_scaled_step(original: Callable[..., Any], scaler: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Check the weights here too, because a GradScaler does not call the optimizer after an overflow."""
    if not is_compiling() and (scale := getattr(scaler, "_scale", None)) is not None:
        divergence.check_weights(get_argument(args, kwargs, 0, "optimizer"), heartbeats.step, scale)
    return original(scaler, *args, **kwargs)


def _attach_optimizers(torch: Any) -> None:
    counter = _StepCounter()
    counter.watch_first_backward(torch.autograd)
    sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(counter.begin_step)
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(counter.on_step)
    wrap(getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler, "step", _take_scaled_step)
    scheduler = getattr(torch.optim.lr_scheduler, "LRScheduler", None)
    before_call(scheduler, "_initial_step", lambda self: state_digest.schedulers.add(self))
    _attach_settings(torch.optim.Optimizer, scheduler)


def _attach_settings(optimizer: type, scheduler: type | None) -> None:
    resume = checkpoints.resume
    after_call(optimizer, "__init__", lambda self, *_, **__: resume.new_optimizers.note_constructor(self))
    after_call(optimizer, "add_param_group", lambda self, *_, **__: resume.new_optimizers.note_new_group(self))
    before_call(scheduler, "_initial_step", lambda self: resume.new_optimizers.note_scheduler(self.optimizer))


def _save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap `torch.save`.

    A file of an automatic save is pooled, and any other is reported as a save or a part of one.
    """
    content = get_argument(args, kwargs, 0, "obj")
    path = get_argument(args, kwargs, 1, "f")
    if is_compiling():
        return original(*args, **kwargs)
    has_known_options = len(args) <= 2 and kwargs.keys() <= {"obj", "f", "pickle_protocol", _ZIP_OPTION}
    has_default_format = has_known_options and kwargs.get(_ZIP_OPTION, True)
    pooled_writer.refuse_nested_save()
    if has_default_format and pooled_writer.save_object(original, content, path, kwargs.get("pickle_protocol", 2)):
        return None
    if _is_new_file_of_script(path):
        path = path.name
    if not isinstance(path, (str, os.PathLike)):
        result = original(*args, **kwargs)
        if isinstance(path, io.BytesIO):
            buffered_saves.note_buffer(path, content)
        return result
    with checkpoints.saving(path, Scope.FILES, names_directory=False, content=content):
        result = original(*args, **kwargs)
    if checkpoints.directories.has_unwatched_saves:
        local_evidence.note_save(path, heartbeats.step)
    return result


def _is_new_file_of_script(file: object) -> bool:
    """Return whether a plain loop has opened a file for this save.

    Libraries write their shards in other threads or processes.
    """
    if (
        not heartbeats.step
        or checkpoints.stages.is_running
        or threading.current_thread() is not threading.main_thread()
    ):
        return False
    return isinstance(file, io.BufferedWriter) and file.seekable() and file.tell() == 0


def _load(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap `torch.load`. A file that is still in the store is downloaded first, and the load is reported."""
    source = get_argument(args, kwargs, 0, "f")
    if source is None or is_compiling():
        return original(*args, **kwargs)
    args, kwargs = replace_argument(args, kwargs, 0, "f", remote_files.fetch_file(source))
    path = source if isinstance(source, (str, os.PathLike)) else getattr(source, "name", None)
    remote_files.refuse_outdated_copy(path)
    with checkpoints.loads.reading(path):
        result = original(*args, **kwargs)
    if isinstance(path, (str, os.PathLike)):
        checkpoints.report_load(path)
        if checkpoints.directories.has_unwatched_saves:
            local_evidence.note_load(path, heartbeats.step)
    return result


def _save_safetensors(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    tensors = get_argument(args, kwargs, 0, "tensors")
    path = get_argument(args, kwargs, 1, "filename")
    if pooled_writer.save_tensors(tensors, path, get_argument(args, kwargs, 2, "metadata")):
        return None
    with checkpoints.saving(path, Scope.FILES, names_directory=False, content=tensors):
        return original(*args, **kwargs)


def _load_safetensors(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    path = get_argument(args, kwargs, 0, "filename")
    remote_files.refuse_outdated_copy(path)
    with checkpoints.loads.reading(path):
        tensors = original(*args, **kwargs)
    checkpoints.report_load(path)
    return tensors


def _attach_safetensors(module: Any) -> None:
    wrap(module, "load_file", _load_safetensors)
    wrap(module, "save_file", _save_safetensors)
    # It opens the file in native code, which raises no audit event.
    before_call(module, "load_file", lambda filename, *_, **__: pending_files.wait_for_path(filename))


def _attach_serialization(module: Any) -> None:
    torch = sys.modules["torch"]
    for name, around in (("save", _save), ("load", _load)):
        original = getattr(module, name)
        # Pickling a function requires that its own module holds it. `torch` copies the name later, unless it has
        # already.
        wrap(module, name, around)
        if vars(torch).get(name) is original:
            setattr(torch, name, getattr(module, name))


ADAPTER = BuiltInAdapter(
    "torch",
    {
        "torch.serialization": _attach_serialization,
        "torch": _attach_optimizers,
        "safetensors.torch": _attach_safetensors,
    },
    OLDEST_VERSIONS,
    trusted_packages=("torch", "torchao", "torchdata", "torchmetrics", "bitsandbytes", "apex"),
)
