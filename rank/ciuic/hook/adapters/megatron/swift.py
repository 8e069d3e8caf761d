"""The adapter for `megatron sft` of ms-swift, whose trainer has a loop of its own.

It writes Megatron's layout into `checkpoint-100/`, but its tracker file comes before the data.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import TrainingFacts
from ciuic.protocol.phases import Phase

from ...checkpoints import checkpoints
from ...heartbeats import heartbeats
from ...patching import before_call, wrap
from ...requested_saves.save_hooks import list_state_hooks
from ...requested_saves.save_requests import Saver, save_requests
from ...resume.training_facts import to_model_name
from ..adapter import BuiltInAdapter
from ..pipeline_metrics import pipeline_metrics
from .automatic_saves import estimate_bytes, isolating_ranks, plan_cache
from .megatron_lm import TRAINING
from .saves import PendingSave, attach_asynchronous_saves, attach_finalization, can_observe_saves
from .settings import Settings, describe_full_load, list_lost_state, override

NAME = "megatron sft"
_TRAINERS = "swift.megatron.trainers.base"


def _attach_trainer(module: Any) -> None:
    trainer = module.BaseMegatronTrainer
    if not hasattr(trainer, "call_event") and TRAINING in sys.modules:
        return  # Older versions run Megatron's own loop.
    if checkpoints.findings.require(NAME, trainer, "_load_checkpoint"):
        wrap(trainer, "_load_checkpoint", _load_checkpoint)
    if checkpoints.findings.require(NAME, trainer, "call_event"):
        before_call(trainer, "call_event", _on_event)
    wrap(trainer, "save_checkpoint", _save_checkpoint)
    wrap(trainer, "train", _train)
    heartbeats.report_as_phase(trainer, "save_checkpoint", Phase.CHECKPOINT)
    heartbeats.report_as_phase(trainer, "evaluate", Phase.EVAL)
    attach_finalization(module)


def _can_observe_trainer(trainer: Any) -> bool:
    """Return whether the beginning and the end of a trainer's saves can be seen."""
    utilities = sys.modules.get("swift.megatron.utils.megatron_lm_utils", "swift.megatron.utils")
    return can_observe_saves(Settings(trainer.args), type(trainer), utilities)


def _load_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Begin the stage, and make the trainer load the restored checkpoint in full if there is one."""
    settings = Settings(trainer.args)
    asks_to_resume = not settings.get("finetune")
    restored = checkpoints.begin_stage(
        NAME,
        settings.get("output_dir"),
        (type(trainer).__name__,),
        facts=None if asks_to_resume else TrainingFacts(to_model_name(settings.get("model"))),
        reports_saves=_can_observe_trainer(trainer),
        has_whole_state=lambda path: not settings.get("no_save_optim") and any(path.glob("iter_*/.metadata")),
    )
    for cause, remedy in list_lost_state(settings):
        checkpoints.warn(cause, remedy, affects_resume=True)
    if restored is None:
        return original(trainer, *args, **kwargs)
    is_adapter = settings.get("tuner_type") not in (None, "full")
    source = {"mcore_adapter" if is_adapter else "mcore_model": restored}
    with override(settings, finetune=False, **source, **describe_full_load(settings)), checkpoints.loading():
        return original(trainer, *args, **kwargs)


def _save_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wrap the trainer's save, and report it."""
    directory = Settings(trainer.args).get("output_dir")
    step = Settings(getattr(trainer, "state", None)).get("iteration")
    if not directory or step is None or not _can_observe_trainer(trainer):
        return original(trainer, *args, **kwargs)
    return PendingSave(Path(directory, f"checkpoint-{step}"), step).run(original, trainer, *args, **kwargs)


def _on_event(trainer: Any, event: str, logs: dict[str, Any] | None = None, **_: Any) -> None:
    """Report the steps and metrics that the trainer announces to its callbacks."""
    if event == "on_train_begin":
        heartbeats.begin_training(trainer, trainer.state.iteration)
        heartbeats.report_total_steps(trainer.args.train_iters)
        _offer_saves(trainer)
    elif event == "on_step_end":
        pipeline_metrics.complete_step(trainer.state.iteration)
    elif event == "on_eval_step":
        heartbeats.refresh()
    elif event == "on_log" and logs is not None and "grad_norm" in logs:
        rate = logs.get("learning_rate")
        norm = logs["grad_norm"]
        pipeline_metrics.report_loss(trainer.state.iteration, logs.get("loss"), learning_rate=rate, gradient_norm=norm)
    elif event == "on_log" and logs is not None:
        heartbeats.report_losses(logs)


def _offer_saves(trainer: Any) -> None:
    """Offer saves on request, or decline them if a resume would be inexact."""
    settings = Settings(trainer.args)
    if not hasattr(trainer, "run_train_step") or not _can_observe_trainer(trainer):
        save_requests.decline("This version of ms-swift saves in an unknown way.", "Use ms-swift 4.6 or later.")
    elif settings.get("streaming"):
        save_requests.decline("ms-swift restores no data position because of --streaming.", "Remove --streaming.")
    elif lost := list_lost_state(settings):
        save_requests.decline(*lost[0])
    else:
        models = trainer.wrapped_models
        saver = Saver(
            NAME,
            partial(_save, trainer),
            partial(_save_automatically, trainer),
            partial(estimate_bytes, models, trainer.optimizer, settings),
            partial(_wait_for_saves, trainer),
            partial(list_state_hooks, *models, trainer.optimizer, trainer.opt_param_scheduler),
        )
        save_requests.offer(saver)
        wrap(trainer, "run_train_step", partial(_run_step, trainer))


def _run_step(trainer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap a training step, and report the boundary after it unless it is the last one."""
    result = original(*args, **kwargs)
    if trainer.state.iteration < trainer.args.train_iters:
        save_requests.reach_boundary(trainer.state.iteration)
    return result


@contextmanager
def _gathering_parameters(trainer: Any) -> Iterator[None]:
    """Complete the overlapped gathering of parameters, which would otherwise happen in the next forward pass."""
    module = sys.modules[_TRAINERS]
    is_overlapped = getattr(trainer, "_pre_hook_enabled", False)
    if is_overlapped:
        module.disable_forward_pre_hook(trainer.wrapped_models)
    try:
        yield
    finally:
        if is_overlapped:
            module.enable_forward_pre_hook(trainer.wrapped_models)


def _save(trainer: Any) -> None:
    """Save as the trainer's loop does, and wait until the save is complete."""
    with _gathering_parameters(trainer):
        trainer.save_checkpoint()
        trainer.call_event("on_save", output_dir=trainer.state.last_model_checkpoint)
    _wait_for_saves(trainer)


def _wait_for_saves(trainer: Any) -> None:
    sys.modules[_TRAINERS].maybe_finalize_async_save(trainer.args, blocking=True)


def _save_automatically(trainer: Any, directory: Path) -> Path:
    """Write only the Megatron checkpoint, without the exported weights."""
    arguments = copy.copy(trainer.args)
    step = trainer.state.iteration
    arguments.async_save = False
    arguments.consumed_train_samples = trainer.state.consumed_train_samples
    path = directory / f"checkpoint-{step}"
    with _gathering_parameters(trainer), isolating_ranks(), plan_cache.reusing():
        sys.modules[_TRAINERS].save_mcore_checkpoint(
            arguments,
            trainer.wrapped_models,
            trainer.optimizer,
            trainer.opt_param_scheduler,
            iteration=step,
            peft_format=arguments.tuner_type == "lora",
            output_dir=str(path),
        )
    return path


def _train(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap the training loop, and report its end."""
    try:
        result = original(*args, **kwargs)
    finally:
        save_requests.withdraw()
    pipeline_metrics.collect_loss()
    checkpoints.end_stage()
    heartbeats.end_training()
    return result


ADAPTER = BuiltInAdapter(
    "swift.megatron",
    {"swift.megatron.utils.megatron_lm_utils": attach_asynchronous_saves, _TRAINERS: _attach_trainer},
    {"ms-swift": "4.0"},
    framework=NAME,
)
