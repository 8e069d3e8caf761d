"""Connects PyTorch optimizers, DeepSpeed, the Hugging Face Trainer and Lightning to the heartbeats."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.ipc import workers
from ciuic.ipc.checkpoint_directory import SAVES_LAST_FILE
from ciuic.ipc.progress import Phase

from .heartbeats import heartbeats
from .patching import after_import, before_call, guarded, wrap


def install() -> None:
    after_import("torch", _attach_optimizers)
    after_import("deepspeed.runtime.engine", _attach_deepspeed)
    after_import("transformers.trainer", _attach_trainer)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        after_import(f"{package}.trainer.trainer", _attach_lightning)


def _attach_optimizers(torch: Any) -> None:
    compiler = getattr(torch, "compiler", None)
    is_compiling = getattr(compiler, "is_compiling", None) or torch._utils.is_compiling

    def on_step(optimizer: object, _args: object, _kwargs: object) -> None:
        if not is_compiling():  # Tracing the heartbeat would break the graph.
            heartbeats.report_learning_rate(optimizer)
            heartbeats.count_optimizer_step(optimizer)

    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(on_step)


def _attach_deepspeed(module: Any) -> None:
    def take_step(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
        heartbeats.begin_engine_step(engine)
        result = original(engine, *args, **kwargs)
        heartbeats.end_engine_step(engine)
        return result

    # Unlike `step`, this method runs once per optimizer step, and also in the pipeline engine.
    wrap(module.DeepSpeedEngine, "_take_model_step", take_step)
    for method in ("save_checkpoint", "save_16bit_model"):
        heartbeats.report_as_phase(module.DeepSpeedEngine, method, Phase.CHECKPOINT)


class HeartbeatCallback:
    """A Hugging Face Trainer callback. It does not extend TrainerCallback, because that would import transformers."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        if not name.startswith("on_"):
            raise AttributeError(name)
        return lambda *_args, **_kwargs: None

    @guarded
    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        heartbeats.begin_training(self, state.global_step)
        heartbeats.report_total_steps(state.max_steps)

    @guarded
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        heartbeats.complete_batch(state.global_step)

    on_substep_end = on_step_end

    def on_prediction_step(self, *_args: Any, **_: Any) -> None:
        heartbeats.refresh()

    def on_log(self, *_args: Any, logs: dict[str, Any] | None = None, **_: Any) -> None:
        heartbeats.report_losses(logs or {})

    def on_train_end(self, *_args: Any, **_: Any) -> None:
        heartbeats.end_training()


def _attach_trainer(module: Any) -> None:
    def add_callback(*_args: Any, **_kwargs: Any) -> None:
        if HeartbeatCallback not in module.DEFAULT_CALLBACKS:
            module.DEFAULT_CALLBACKS.append(HeartbeatCallback)

    # Frameworks such as ms-swift replace the list of default callbacks after the import.
    before_call(module.Trainer, "__init__", add_callback)
    # Callbacks are notified only after an evaluation or a save, not before it.
    for method in ("evaluate", "predict", "evaluation_loop"):
        heartbeats.report_as_phase(module.Trainer, method, Phase.EVAL)
    for method in ("_save_checkpoint", "save_model"):
        heartbeats.report_as_phase(module.Trainer, method, Phase.CHECKPOINT)
    heartbeats.report_as_phase(module.Trainer, "_load_best_model", Phase.RESTORE)


def _attach_lightning(module: Any) -> None:
    # Observing the dispatcher leaves the script's list of callbacks unchanged.
    before_call(module.call, "_call_callback_hooks", _on_lightning_event)
    heartbeats.report_as_phase(module.Trainer, "save_checkpoint", Phase.CHECKPOINT)
    heartbeats.report_as_phase(module._EvaluationLoop, "run", Phase.EVAL)


def _on_lightning_event(trainer: Any, hook_name: str, *_args: Any, **_kwargs: Any) -> None:
    if hook_name == "on_train_start":
        heartbeats.begin_training(trainer, trainer.global_step)
        heartbeats.report_total_steps(getattr(trainer, "max_steps", 0))
        if any(getattr(callback, "save_last", None) for callback in getattr(trainer, "callbacks", ())):
            Path(os.environ[workers.ATTEMPT_DIR], SAVES_LAST_FILE).touch()
    elif hook_name == "on_train_batch_end":
        heartbeats.complete_batch(trainer.global_step)
    elif hook_name in ("on_validation_batch_end", "on_test_batch_end"):
        heartbeats.refresh()
    elif hook_name == "on_train_end":
        heartbeats.end_training()
