"""Observes the steps, losses, saves and loads of DeepSpeed engines.

The script or a trainer owns the loop and calls `load_checkpoint`. Without a trainer, the first engine that takes a step
numbers the job's steps.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..patching import after_call, get_argument, guarded, is_compiling, replace_argument, wrap
from . import pytorch, remote_files, saving
from .adapter import BuiltInAdapter

NAME = "DeepSpeed"
POINTER_FILE = "latest"

_uncommitted: dict[int, tuple[Path, int | None]] = {}
"""The path and step of the save that a background process is writing, by the ID of the engine."""


def _take_step(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    _begin_step(engine)
    checkpoints.verification.begin_update(getattr(engine, "optimizer", None), getattr(engine, "module", None))
    result = original(engine, *args, **kwargs)
    _end_step(engine)
    return result


@guarded
def _begin_step(engine: Any) -> None:
    if heartbeats.has_owner:
        return
    # A script that loads only the weights keeps its own step, so the engine's 0 does not show that it started again.
    is_real = engine.global_steps > 0 or not (checkpoints.loads.has_loaded or heartbeats.has_earlier_steps())
    heartbeats.begin_training(engine, engine.global_steps, is_real=is_real)


@guarded
def _end_step(engine: Any) -> None:
    if heartbeats.is_owner(engine):
        heartbeats.complete_batch(engine.global_steps)
    else:
        heartbeats.refresh()


def _backward(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (
        not is_compiling()
        and not checkpoints.stages.is_running
        and (heartbeats.is_owner(engine) or not heartbeats.has_owner)
    ):
        pytorch.sample_loss(get_argument(args, kwargs, 0, "loss"))
    return original(engine, *args, **kwargs)


def _train_pipeline_batch(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    loss = original(engine, *args, **kwargs)
    if heartbeats.is_owner(engine):
        pytorch.sample_loss(loss)
    return loss


def _find_save_path(engine: Any, directory: Any, tag: object) -> Path | None:
    with suppress(AttributeError, TypeError):
        if tag is None:
            tag = f"global_step{engine.global_steps}"
        return Path(directory, str(tag))
    return None


def is_decoupled(engine: Any) -> bool:
    """Return whether a background process writes the engine's saves."""
    with suppress(AttributeError):
        return bool(engine.checkpoint_engine.is_decoupled())
    return False


@contextmanager
def writing_pointer_last(engine: Any) -> Iterator[None]:
    """Write the small files of the engine's saves after a block.

    An error before its barrier would block the other ranks.
    """
    original = engine.save_checkpoint
    pointers = []

    @functools.wraps(original)
    def save(directory: Any, tag: object = None, *args: Any, **kwargs: Any) -> Any:
        pointers.append(_find_save_path(engine, directory, tag))
        args, kwargs = replace_argument(args, kwargs, 1, "save_latest", False)
        return original(directory, tag, *args, **kwargs)

    with saving.replacing(engine, save_checkpoint=save, _copy_recovery_script=saving.do_nothing):
        yield
    if engine.global_rank == 0:
        for path in filter(None, pointers):
            path.with_name(POINTER_FILE).write_text(path.name)


def _save_checkpoint(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    path = _find_save_path(engine, get_argument(args, kwargs, 0, "save_dir"), get_argument(args, kwargs, 1, "tag"))
    if path is None:
        return original(engine, *args, **kwargs)
    step = engine.global_steps if heartbeats.is_owner(engine) and heartbeats.has_real_steps else None
    if not is_decoupled(engine):
        with checkpoints.saving(path, Scope.FILES, step=step):
            _report_auxiliary_files(path)
            return original(engine, *args, **kwargs)
    checkpoints.begin_save(path)
    _report_auxiliary_files(path)
    with checkpoints.nesting.hiding_saves():
        result = original(engine, *args, **kwargs)
    _uncommitted[id(engine)] = path, step
    return result


def _report_auxiliary_files(save: Path) -> None:
    checkpoints.report_written(save.with_name(POINTER_FILE), save.with_name("zero_to_fp32.py"))


def _finish_decoupled_save(engine: Any, /, *_args: Any, **_kwargs: Any) -> None:
    if id(engine) in _uncommitted:
        path, step = _uncommitted.pop(id(engine))
        checkpoints.finish_save(path, Scope.FILES, step=step)


def _load_checkpoint(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    with remote_files.listing_remote_files(), checkpoints.loads.reading():
        result = original(engine, *args, **kwargs)
    _report_load(engine, result, args, kwargs)
    return result


@guarded
def _report_load(engine: Any, result: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if not result or not result[0]:  # The engine only logs a warning if it finds no checkpoint.
        return
    directory = Path(result[0]).parent
    checkpoints.report_load(directory)
    if engine.optimizer is not None:
        checkpoints.verification.state.use_model(engine.optimizer, engine.module)
    if not checkpoints.restored.contains(directory):
        return  # These settings are right for loading initial weights.
    for position, name, complete in (
        (3, "load_optimizer_states", True),
        (4, "load_lr_scheduler_states", True),
        (5, "load_module_only", False),
    ):
        if bool(get_argument(args, kwargs, position, name, complete)) != complete:
            checkpoints.warn(
                f"DeepSpeed loaded only a part of the checkpoint because {name} is {not complete}.",
                f"Pass {name}={complete} to load_checkpoint when the script resumes.",
                affects_resume=True,
            )


def _attach(module: Any) -> None:
    engine = module.DeepSpeedEngine
    # Unlike `step`, `_take_model_step` runs once per optimizer step, and also in the pipeline engine.
    for method, around in (("_take_model_step", _take_step), ("save_checkpoint", _save_checkpoint)):
        checkpoints.findings.require(NAME, engine, method)
        wrap(engine, method, around)
    after_call(engine, "_commit_decoupled_checkpoint", _finish_decoupled_save)
    wrap(engine, "load_checkpoint", _load_checkpoint)
    checkpoints.exports.observe(engine, "save_16bit_model", 0, "save_dir")
    wrap(engine, "backward", _backward)
    for method in ("save_checkpoint", "save_16bit_model"):
        heartbeats.report_as_phase(engine, method, Phase.CHECKPOINT)


def _attach_pipeline(module: Any) -> None:
    wrap(module.PipelineEngine, "train_batch", _train_pipeline_batch)


def _read_default_timeout() -> timedelta:
    """Return the default timeout of process groups, which depends on the version."""
    if "DEEPSPEED_TIMEOUT" in os.environ:  # The variable is the user's choice.
        return timedelta()
    timeout: timedelta = sys.modules["deepspeed.constants"].default_pg_timeout
    return timeout


ADAPTER = BuiltInAdapter(
    "deepspeed",
    {"deepspeed.runtime.engine": _attach, "deepspeed.runtime.pipe.engine": _attach_pipeline},
    {"deepspeed": "0.12"},
    private_files=r"zero_pp_rank_\d+_mp_rank_\d+_optim_states\.pt$",
    on_demand_files=r"(expert|expp_rank|zero_pp_rank)_\d+_mp_rank_\d+_(model|optim)_states\.pt$",
    pointer_files=rf"(^|/){POINTER_FILE}(_universal)?$",
    group_timeouts={"deepspeed": _read_default_timeout},
    trusted_packages=("deepspeed",),
)
