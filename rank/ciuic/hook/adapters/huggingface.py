"""Observes and resumes the Hugging Face Trainer and its subclasses, such as those of TRL, ms-swift and LLaMA-Factory.

Each call of `Trainer.train` is a stage. A save begins in `_save_checkpoint` and finishes after the `on_save` callbacks,
because they may add or rewrite files. No rank waits for the others, so each reports only its own part.

`_attach` lists what is wrapped. `_Session` follows the stages, the script's own saves and the Trainer's events. `_Loop`
adds the saves that the job requests.

A step's boundary follows `_maybe_log_save_evaluate`. The Trainer calls that twice for the last step of an epoch, and a
resumed Trainer begins with the next epoch, so that step's boundary follows the second call.
"""

from __future__ import annotations

import copy
import functools
import math
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..observations.findings import CauseAndRemedy
from ..patching import after_call, before_call, get_argument, guarded, replace_argument, wrap
from ..pending_files import pending_files
from ..requested_saves.save_hooks import find_user_code, list_methods, list_state_hooks
from ..requested_saves.save_requests import Saver, save_requests
from ..resume.data_digest import compute_data_digest
from ..resume.data_state import list_datasets
from ..resume.training_facts import agree_on_training
from ..resume.training_stages import LACKS_STATE
from . import deepspeed, remote_files, saving, state_storage
from .adapter import BuiltInAdapter
from .script_state import Conventions, ScriptState
from .trainer_loss import TrainerLoss

NAME = "Hugging Face Trainer"
STATE_FILE = "trainer_state.json"
FSDP_OPTIMIZER_FILE = "optimizer.bin"
"""The full state of an FSDP optimizer, which usually only rank 0 reads."""
TOKENIZER_BYTES = 32 * 2**20
_CONVENTIONS = Conventions(("on_step_end", "on_optimizer_step"), "state", "on_save")
_LOADERS = (
    "_load_from_checkpoint",
    "deepspeed_load_checkpoint",
    "load_from_json",
    "_load_callback_state",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "_load_rng_state",
)
_SAVE_METHODS = (
    "_save_checkpoint",
    "save_model",
    "_save",
    "_save_optimizer_and_scheduler",
    "_save_scaler",
    "_save_rng_state",
    "_get_output_dir",
    "_rotate_checkpoints",
    "store_flos",
)
_REFERENCE_COLUMN = re.compile(r"ref(erence)?_\w*logps")
"""TRL computes these columns with the model at each start, so their last digits depend on the hardware."""
_ENDED_EARLY = (
    "An epoch ended earlier than the Trainer expected, so a resume cannot find its position in the data.",
    "Use a dataset with a length, or a stream that lasts for max_steps.",
)
_SKIPS_NO_DATA = (
    "A resumed Trainer repeats the data of the current epoch because ignore_data_skip is set.",
    "Remove that option, unless the dataset restores its own position.",
)
_UNUSED_GENERATIONS = (
    "The Trainer has saved between steps that share generated samples, so a resume loses those samples.",
    "Make save_steps times gradient_accumulation_steps a multiple of steps_per_generation times num_iterations.",
)
_UNSAVED_PATIENCE = (
    "This version of EarlyStoppingCallback saves no state, so its patience starts again after a resume.",
    "Use transformers 4.46 or later.",
)


class _Session:
    """The state of the training loop in this process."""

    def __init__(self) -> None:
        self.reports_saves = False
        self.is_resumed = False
        self._wrapped_classes: set[type] = set()
        self._is_saving = False
        self._own_saves: set[Path] = set()
        self._written: tuple[Path, Any] | None = None
        """The path and the Trainer state of a checkpoint that waits for its callbacks."""
        self._loop: _Loop | None = None
        self._batch_loss: Any = None

    # --- Stages ---

    def train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap `Trainer.train` as a stage.

        After a restart, the restored checkpoint becomes `resume_from_checkpoint`.
        """
        trial = get_argument(args, kwargs, 1, "trial")
        loop = _Loop(trainer, trial, self)
        checkpoint = self._begin_stage(loop, get_argument(args, kwargs, 0, "resume_from_checkpoint"), trial)
        self.is_resumed = checkpoint is not None
        if checkpoint is not None:
            args, kwargs = replace_argument(args, kwargs, 0, "resume_from_checkpoint", checkpoint)
            loop.script_state.read(Path(checkpoint), _read_step(Path(checkpoint)))
        outer_loop = self._loop
        self._loop = loop
        try:
            with checkpoints.loading(*_LOADERS):
                result = original(trainer, *args, **kwargs)
        finally:
            self._loop = outer_loop
            save_requests.withdraw()
        checkpoints.end_stage()
        return result

    @guarded
    def _begin_stage(self, loop: _Loop, requested: object, trial: object) -> str | None:
        trainer = loop.trainer
        if self.reports_saves:
            self.watch_saves(type(trainer))
        arguments = trainer.args
        lost_weights = loop.script_state.find_obstacle(trainer.callback_handler.callbacks)
        facts, lacks_state = agree_on_training(
            trainer.model, lambda: _read_data_digest(trainer), arguments.world_size, lacks_state=bool(lost_weights)
        )
        obstacle = _find_load_obstacle()
        # DeepSpeed reads most files of its checkpoint itself, so the Trainer's refusal does not stop a resume.
        load_obstacle = None if getattr(trainer, "is_deepspeed_enabled", False) else obstacle
        checkpoint = checkpoints.begin_stage(
            NAME,
            arguments.output_dir,
            _list_settings(trainer),
            facts=facts,
            requested=requested,
            reports_saves=self.reports_saves and arguments.save_strategy != "no",
            is_trial=trial is not None,
            has_whole_state=_has_whole_state,
            obstacle=(lost_weights or LACKS_STATE) if lacks_state else load_obstacle,
        )
        if obstacle is not None:
            checkpoints.warn(*obstacle)
        _warn_about_settings(arguments)
        state_storage.declare()
        return checkpoint

    def get_batch_samples(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Withhold data from a finished stage.

        The Trainer checks `max_steps` only after a step, so it would take one more.
        """
        if self._loop is not None and self._loop.was_finished:
            trainer.control.should_training_stop = True
            return [], None
        return original(trainer, *args, **kwargs)

    def skip_first_batches(self, original: Callable[..., Any], loader: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Keep the epoch of a resumed loader. Older versions of Accelerate would shuffle as in the first epoch."""
        if self._loop is not None and self._loop.was_finished:
            return []
        skipping = original(loader, *args, **kwargs)
        if self.is_resumed and hasattr(loader, "iteration"):
            skipping.iteration = loader.iteration
        return skipping

    # --- Saves ---

    def watch_saves(self, trainer_class: type) -> None:
        """Wrap the class that the script uses, because an override may write more or never call the base class."""
        if trainer_class not in self._wrapped_classes:
            self._wrapped_classes.add(trainer_class)
            wrap(trainer_class, "_save_checkpoint", self._save_checkpoint)
            heartbeats.report_as_phase(trainer_class, "_save_checkpoint", Phase.CHECKPOINT)
            wrap(trainer_class, "_maybe_log_save_evaluate", self._conclude_step)
            wrap(trainer_class, "_load_optimizer_and_scheduler", _load_optimizer)
            wrap(trainer_class, "training_step", self._run_batch)

    def finalize_training(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._loop is None or self._loop.trainer is not trainer:
            return original(trainer, *args, **kwargs)
        return self._loop.loss.finalize_with(lambda: original(trainer, *args, **kwargs))

    def _run_batch(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        checkpoints.consume_batch(get_argument(args, kwargs, 2, "inputs"))
        loss = original(*args, **kwargs)
        self._batch_loss = loss.detach() if hasattr(loss, "detach") else None
        return loss

    @guarded
    def _reveal_loss(self, logs: dict[str, Any]) -> dict[str, Any]:
        """Undo `logging_nan_inf_filter`, which logs 0 if no loss since the last log entry was finite."""
        if logs.get("loss") != 0 or self._batch_loss is None:
            return logs
        loss = float(self._batch_loss)
        return logs if math.isfinite(loss) else {**logs, "loss": loss}

    def _conclude_step(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._loop is None or self._loop.trainer is not trainer:
            return original(trainer, *args, **kwargs)
        self._loop.loss.follow(get_argument(args, kwargs, 0, "tr_loss"))
        return self._loop.conclude_step(lambda: original(trainer, *args, **kwargs))

    def _save_checkpoint(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap the Trainer's own save, and report its beginning. `call_event` reports its end after `on_save`."""
        if self._is_saving:  # An override calls its base class, or this is an automatic save.
            return original(trainer, *args, **kwargs)
        path = _find_save_path(trainer, get_argument(args, kwargs, 1, "trial"))
        if path is None:
            return original(trainer, *args, **kwargs)
        self._finish_save()
        checkpoints.begin_save(path)
        self._is_saving = True
        try:
            with checkpoints.nesting.hiding_saves():
                result = original(trainer, *args, **kwargs)
        finally:
            self._is_saving = False
        self._written = path, trainer
        self._own_saves = {*filter(Path.exists, self._own_saves), path.resolve()}
        if not getattr(getattr(trainer, "control", None), "should_save", False):
            self._finish_save()  # The loop did not ask for this save, so no callback follows.
        return result

    @guarded
    def _finish_save(self) -> None:
        """Report the checkpoint that was written last, if there is one. A resume also needs the best one."""
        if self._written is None:
            return
        (path, trainer) = self._written
        self._written = None
        step = _read_step(path)
        if self._loop is not None and self._loop.trainer is trainer:
            self._loop.keep_script_state(step)
        best = getattr(trainer.state, "best_model_checkpoint", None)
        kept = [best] if best and Path(best) != path else []
        defect = self._loop.find_defect() if self._loop is not None else None
        checkpoints.finish_save(
            path, Scope.RANK, step=step, kept=kept, defect=defect, later_saves=_count_later_saves(trainer, path)
        )
        state_storage.delete_older(step)

    def has_foreign_checkpoint(self, directory: str) -> bool:
        """Return whether a directory has a checkpoint that this run has neither written nor restored."""
        paths = [path.resolve() for path in Path(directory).glob("checkpoint-*")]
        return any(path not in self._own_saves and not checkpoints.restored.is_earlier_save(path) for path in paths)

    # --- Events ---

    def call_event(self, original: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Observe the dispatcher of callbacks.

        Frameworks replace the list of callbacks, so one of ours could get lost.
        """
        event = get_argument(args, kwargs, 0, "event")
        if event != "on_save":
            self._on_event(handler, event, get_argument(args, kwargs, 2, "state"), kwargs.get("logs"))
            loop = self._loop
            if loop is None or getattr(loop.trainer, "callback_handler", None) is not handler:
                return original(handler, *args, **kwargs)
            loop.observe(event)
            result = original(handler, *args, **kwargs)
            loop.conclude_event(event)
            return result
        written = self._written
        self._written = None  # If a callback fails, the save never finishes.
        with checkpoints.nesting.hiding_saves(), heartbeats.within(Phase.CHECKPOINT):
            result = original(handler, *args, **kwargs)
        self._written = written
        self._finish_save()
        return result

    @guarded
    def _on_event(self, handler: Any, event: str, state: Any, logs: dict[str, Any] | None) -> None:
        if event == "on_train_begin":
            heartbeats.begin_training(handler, state.global_step)
            heartbeats.report_total_steps(state.max_steps)
        elif event == "on_step_begin":
            self._finish_save()  # A subclass with its own loop may not send `on_save`.
        elif event in ("on_step_end", "on_substep_end"):
            heartbeats.complete_batch(state.global_step)
        elif event == "on_prediction_step":
            heartbeats.refresh()
        elif event == "on_log":
            heartbeats.report_losses(self._reveal_loss(logs or {}) or logs or {})
        elif event == "on_train_end":
            self._finish_save()
            heartbeats.end_training()


class _Loop:
    """Completes the resume and saves on request during one call of `train`."""

    def __init__(self, trainer: Any, trial: object, session: _Session) -> None:
        self.trainer = trainer
        self.loss = TrainerLoss(trainer)
        self.script_state = ScriptState(_CONVENTIONS, getattr(trainer.args, "world_size", 1), self._list_datasets)
        self._trial = trial
        self._session = session
        self._is_offered = False
        self._has_new_step = False
        self._has_epoch_ended = False
        self.was_finished = False
        """Whether the resumed checkpoint is from the end of the training."""
        self._early_end_step = math.inf
        """The first step at which an epoch ended before the Trainer expected it."""
        self._conclude: Callable[[], Any] | None = None
        """Repeats the running call of `_maybe_log_save_evaluate`."""

    def _list_datasets(self) -> Iterator[tuple[str, Any]]:
        yield from list_datasets("train", self.trainer.train_dataset)
        yield from list_datasets("validation", self.trainer.eval_dataset)

    @guarded
    def observe(self, event: str) -> None:
        """Follow an event of this loop's Trainer, before its callbacks get it."""
        state = self.trainer.state
        if event == "on_train_begin":
            if self._session.is_resumed:
                self.was_finished = 0 < state.max_steps <= state.global_step
                self._restore_callbacks()
            self.loss.begin(checkpoints.resume.injected, self.script_state.entries.get("loss"))
            self._offer()
            checkpoints.verification.state.check_load(self.trainer.optimizer)
        elif event == "on_step_end":
            self._has_new_step = True
            self._has_epoch_ended = False
        elif event == "on_epoch_end":
            self._has_epoch_ended = True
            if not self._is_last_step_of_epoch and not self.trainer.control.should_training_stop:
                self._is_offered = False
                self._early_end_step = min(self._early_end_step, state.global_step)
                save_requests.decline(*_ENDED_EARLY)
        elif event == "on_train_end":
            self._is_offered = False
            save_requests.withdraw()
            self.script_state.put_back()  # A finished training may begin no epoch.

    @guarded
    def conclude_event(self, event: str) -> None:
        """Follow an event of this loop's Trainer, after its callbacks have handled it."""
        trainer = self.trainer
        if event == "on_train_begin":
            foreign = (trainer, trainer.model_wrapped, trainer.optimizer, trainer.lr_scheduler, trainer.args)
            self.script_state.begin(trainer.model, trainer.callback_handler.callbacks, foreign)
            if self._is_last_step_of_epoch:
                self.script_state.put_back()
            elif getattr(trainer.args, "eval_on_start", False):  # It comes before the repeated `on_epoch_begin`.
                self.script_state.put_back(is_final=False)
        elif event == "on_epoch_begin":
            self.script_state.put_back()
        elif event == "on_step_end":
            self.script_state.end_step()

    def keep_script_state(self, step: int) -> None:
        if not getattr(self.trainer.args, "save_only_model", False):
            with heartbeats.within(Phase.CHECKPOINT):
                self.script_state.write_apart(step, loss=self.loss.describe())

    @guarded
    def _restore_callbacks(self) -> None:
        """Give the callbacks their saved attributes.

        The Trainer's option for this would replace the script's objects.
        """
        callbacks = self.trainer.callback_handler.callbacks
        for name, saved in (getattr(self.trainer.state, "stateful_callbacks", None) or {}).items():
            named = [callback for callback in callbacks if type(callback).__name__ == name]
            # For several callbacks of one class, each save appends to a list.
            for callback, state in zip(named, saved[-len(named) :] if isinstance(saved, list) else [saved]):
                vars(callback).update(state.get("attributes", {}))
        for callback in self._list_early_stopping_callbacks():
            is_stock = not find_user_code(list_methods([callback], "on_evaluate"))
            if is_stock and callback.early_stopping_patience_counter >= callback.early_stopping_patience:
                self.was_finished = True

    def _list_early_stopping_callbacks(self) -> list[Any]:
        """Return the early stopping callbacks whose last evaluation was no improvement."""
        callbacks = self.trainer.callback_handler.callbacks
        return [callback for callback in callbacks if getattr(callback, "early_stopping_patience_counter", 0)]

    @guarded
    def find_defect(self) -> CauseAndRemedy | None:
        """Return why a resume from the current step would be inexact, or None if no such cause is known."""
        trainer = self.trainer
        state = self.trainer.state
        if state.global_step >= state.max_steps:
            return None
        if not all(hasattr(callback, "state") for callback in self._list_early_stopping_callbacks()):
            return _UNSAVED_PATIENCE
        if state.global_step > self._early_end_step:
            return _ENDED_EARLY
        if self._has_unused_generations():
            return _UNUSED_GENERATIONS
        if self._is_last_step_of_epoch:  # The next order is drawn from the restored random state.
            has_generator = getattr(_find_sampler(trainer), "generator", None) is not None
            return self._find_sampler_defect() if has_generator else None
        if trainer.args.ignore_data_skip:
            return _SKIPS_NO_DATA
        return self._find_sampler_defect() if state.epoch > 1 else None

    def _find_sampler_defect(self) -> CauseAndRemedy | None:
        sampler = _find_sampler(self.trainer)
        if hasattr(sampler, "set_epoch") or not hasattr(sampler, "generator"):
            return None
        return (
            f"A resumed Trainer restores the order of {type(sampler).__name__} only in the first epoch.",
            "Use the default sampler of transformers 4.38 or later, or one with a set_epoch method.",
        )

    def _offer(self) -> None:
        if obstacle := self._find_obstacle():
            save_requests.decline(*obstacle)
            return
        automatic_obstacle = None
        if _has_callback_with_files(self.trainer):
            automatic_obstacle = (
                "A callback has both on_save and on_train_begin, so a resume may need files that it writes.",
                "Keep its state in its attributes instead of files, or lower save_steps.",
            )
        saver = Saver(
            NAME,
            self._save,
            self._save_automatically,
            lambda: _estimate_bytes(self.trainer) + self.script_state.estimate_bytes(),
            list_hooks=lambda: _list_hooks(self.trainer),
            allows_rank_local=True,
        )
        save_requests.offer(saver, limitation=self._find_sampler_defect(), automatic_obstacle=automatic_obstacle)
        self._is_offered = True

    def _find_obstacle(self) -> tuple[str, str] | None:
        arguments = self.trainer.args
        if not self._session.reports_saves or not hasattr(self.trainer, "_maybe_log_save_evaluate"):
            return "This version of the Trainer saves in an unknown way.", "Use another version of transformers."
        if arguments.save_strategy == "no":
            return 'The Trainer has save_strategy "no".', 'Set it to "steps" and set save_steps.'
        if getattr(arguments, "save_only_model", False):
            return "The Trainer saves no optimizer or random state because of save_only_model.", "Remove that option."
        if getattr(arguments, "ignore_data_skip", False):
            return _SKIPS_NO_DATA
        if self._trial is not None:
            return "The Trainer runs a hyperparameter search.", "Run each trial as a job."
        if deepspeed.is_decoupled(self.trainer.model_wrapped):
            return "DeepSpeed finishes a save only in the next step.", "Turn off checkpoint.writer.decoupled."
        return None

    @property
    def _is_last_step_of_epoch(self) -> bool:
        return float(self.trainer.state.epoch or 0).is_integer()

    def conclude_step(self, conclude: Callable[[], Any]) -> Any:
        """Let the Trainer log, evaluate and save, and then report the boundary."""
        if self._conclude is not None:  # An override calls its base class.
            return conclude()
        self._conclude = conclude
        try:
            result = conclude()
            if self._is_offered and self._is_at_boundary():
                self._has_new_step = False
                save_requests.reach_boundary(self.trainer.state.global_step, is_resumable=self.find_defect() is None)
            return result
        finally:
            self._conclude = None

    def _is_at_boundary(self) -> bool:
        control = self.trainer.control
        if not self._has_new_step or control.should_training_stop or self._has_unused_generations():
            return False
        return self._has_epoch_ended or not (self._is_last_step_of_epoch or control.should_epoch_stop)

    def _has_unused_generations(self) -> bool:
        """Return whether an online trainer of TRL holds generated samples for the next step. It does not save them."""
        state = self.trainer.state
        arguments = self.trainer.args
        reuses = (getattr(arguments, "steps_per_generation", 1) or 1) * (getattr(arguments, "num_iterations", 1) or 1)
        return bool(state.global_step * arguments.gradient_accumulation_steps % reuses)

    def _save(self) -> None:
        """Make the Trainer conclude the step once more, now only with a save."""
        assert self._conclude is not None
        control = self.trainer.control
        control.should_save = True
        control.should_log = False
        control.should_evaluate = False
        arguments = self.trainer.args
        # The limit would delete another run's checkpoints, which the script might never have done.
        limit = None if self._session.has_foreign_checkpoint(arguments.output_dir) else arguments.save_total_limit
        with saving.replacing(arguments, save_total_limit=limit):
            self._conclude()

    def _save_automatically(self, directory: Path) -> Path:
        """Run `_save_checkpoint`, which a subclass may extend, with copies of the arguments and the state."""
        trainer = self.trainer
        arguments = copy.copy(trainer.args)
        state = copy.copy(trainer.state)
        arguments.output_dir = str(directory)
        arguments.push_to_hub = False
        arguments.save_total_limit = None
        state.stateful_callbacks = copy.deepcopy(getattr(state, "stateful_callbacks", None))
        path = directory / f"checkpoint-{state.global_step}"
        with ExitStack() as stack:
            stack.enter_context(saving.preserving_random_state())
            stack.enter_context(saving.replacing(self._session, _is_saving=True))
            stack.enter_context(
                saving.replacing(
                    trainer,
                    args=arguments,
                    state=state,
                    current_flos=trainer.current_flos,
                    create_model_card=saving.do_nothing,
                )
            )
            stack.enter_context(saving.deferring_errors((trainer, "_save"), (state, "save_to_json")))
            if trainer.is_deepspeed_enabled:
                stack.enter_context(deepspeed.writing_pointer_last(trainer.model_wrapped))
            if _is_export_redundant(trainer):
                os.makedirs(path, exist_ok=True)  # noqa: PTH103 - `deferring_errors` covers this function
                stack.enter_context(saving.replacing(trainer, save_model=saving.do_nothing))
            trainer._save_checkpoint(trainer.model_wrapped, None)
        if state.best_model_checkpoint != trainer.state.best_model_checkpoint and arguments.should_save:
            state.best_model_checkpoint = trainer.state.best_model_checkpoint  # An automatic save does not last.
            state.save_to_json(str(path / STATE_FILE))
        self.script_state.write(path, state.global_step, loss=self.loss.describe())
        return path


def _is_export_redundant(trainer: Any) -> bool:
    """Return whether `save_model` only gathers a second copy of the weights, which a resume with DeepSpeed or FSDP
    ignores."""
    methods = (getattr(type(trainer), name, None) for name in ("save_model", "_save", "_load_from_checkpoint"))
    is_standard = all(getattr(method, "__module__", "") == "transformers.trainer" for method in methods)
    is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
    return bool(is_standard and is_sharded and not hasattr(trainer.model, "peft_config"))


def _find_sampler(trainer: Any) -> Any:
    """Return the sampler below the batch samplers of Accelerate and PyTorch."""
    holder = trainer.callback_handler.train_dataloader
    while getattr(holder, "batch_sampler", None) is not None:
        holder = holder.batch_sampler
    return getattr(holder, "sampler", None)


def _has_callback_with_files(trainer: Any) -> bool:
    """Return whether a callback of the script may write its state in `on_save` and read it when training begins."""
    return any(
        all(find_user_code(list_methods([callback], event)) for event in ("on_save", "on_train_begin"))
        for callback in trainer.callback_handler.callbacks
    )


def _list_hooks(trainer: Any) -> Iterator[object]:
    """Yield what `_save_checkpoint` calls.

    That includes neither `on_save` nor the hooks of Accelerate's `save_state`. A callback's `state` is left out,
    because it only describes the callback.
    """
    yield from list_methods([trainer], *_SAVE_METHODS)
    yield from list_methods([trainer.model, getattr(trainer, "processing_class", None)], "save_pretrained")
    yield from list_state_hooks(trainer.model, trainer.optimizer, trainer.lr_scheduler)


def _estimate_bytes(trainer: Any) -> int:
    """Return an upper bound of what this rank writes in an automatic save."""
    weights, optimizer = _measure_state_bytes(trainer)
    main_rank_bytes = shared_bytes = 0
    if not _is_export_redundant(trainer):
        main_rank_bytes += weights
        if getattr(trainer, "processing_class", None) is not None:
            main_rank_bytes += TOKENIZER_BYTES
    if not (trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled):
        main_rank_bytes += saving.count_tensor_bytes(trainer.optimizer.state) or optimizer
    elif _is_state_gathered(trainer):
        main_rank_bytes += weights + optimizer
    else:
        shared_bytes = (weights + optimizer) // trainer.args.world_size
        if trainer.is_deepspeed_enabled and trainer.model_wrapped.zero_optimization_stage() < 3:
            main_rank_bytes += weights
    return int(saving.SMALL_FILES_BYTES + shared_bytes + (main_rank_bytes if trainer.args.should_save else 0))


def _measure_state_bytes(trainer: Any) -> tuple[int, int]:
    """Return the size of the weights that a checkpoint holds, and of their optimizer's state, over all ranks."""
    model = trainer.model
    plugin = _get_fsdp_plugin(trainer)
    # The parameters of FSDP 1 show only their local part.
    is_partial = plugin is not None and getattr(plugin, "fsdp_version", 1) == 1
    scale = trainer.args.world_size if is_partial else 1
    return saving.measure_model_bytes(model, scale, saves_frozen=not hasattr(model, "peft_config"))


def _get_fsdp_plugin(trainer: Any) -> Any:
    return getattr(trainer.accelerator.state, "fsdp_plugin", None) if trainer.is_fsdp_enabled else None


def _is_state_gathered(trainer: Any) -> bool:
    """Return whether one rank writes the whole state of a Trainer with DeepSpeed or FSDP."""
    if trainer.is_deepspeed_enabled:
        return bool(trainer.model_wrapped.zero_optimization_stage() == 0)
    return "FULL" in str(getattr(_get_fsdp_plugin(trainer), "state_dict_type", "FULL"))


def _count_later_saves(trainer: Any, newest: Path) -> int | None:
    """Return how many more checkpoints the directory will hold at its fullest, or None if that is not planned."""
    state = trainer.state
    strategy = getattr(trainer.args, "save_strategy", None)
    interval_steps = getattr(state, "save_steps", None)
    if strategy == "steps" and interval_steps:
        remaining = math.ceil((state.max_steps - state.global_step) / interval_steps)
    elif strategy == "epoch":
        remaining = math.ceil(state.num_train_epochs - (state.epoch or 0))
    else:
        return None
    if limit := getattr(trainer.args, "save_total_limit", None):  # The Trainer saves first, and deletes afterwards.
        remaining = min(remaining, limit + 1 - len(list(newest.parent.glob("checkpoint-*"))))
    return max(0, int(remaining))


def _find_save_path(trainer: Any, trial: object) -> Path | None:
    with suppress(Exception):
        directory = trainer.args.output_dir if trial is None else trainer._get_output_dir(trial)
        return Path(directory, f"checkpoint-{int(trainer.state.global_step)}")
    return None


def _read_step(checkpoint: Path) -> int:
    """Return the number in a name such as `checkpoint-100`, or 0 without one."""
    number = checkpoint.name.rpartition("-")[2]
    return int(number) if number.isdecimal() else 0


def _has_whole_state(checkpoint: Path) -> bool:
    """Return whether the Trainer has saved a checkpoint with its optimizer, which DeepSpeed puts into
    `global_step<N>`."""
    has_optimizer = any(checkpoint.glob("*optimizer*")) or any(checkpoint.glob("global_step*"))
    is_remote = str(checkpoint.resolve() / FSDP_OPTIMIZER_FILE) in checkpoints.restored.remote_files
    return (has_optimizer or is_remote) and (checkpoint / STATE_FILE).is_file()


def _read_data_digest(trainer: Any) -> str:
    """Return the digest of the training data, without the columns that the Trainer removes."""
    kept = None
    has_stock_loader = type(trainer).get_train_dataloader.__module__ == "transformers.trainer"
    if trainer.args.remove_unused_columns and has_stock_loader:
        with saving.replacing(trainer, _signature_columns=trainer._signature_columns):
            trainer._set_signature_columns_if_needed()
            kept = trainer._signature_columns
    return compute_data_digest(
        trainer.train_dataset,
        is_used=lambda column: (kept is None or column in kept) and not _REFERENCE_COLUMN.fullmatch(column),
    )


def _list_settings(trainer: Any) -> list[object]:
    """Return the settings that usually differ between stages but stay the same after a restart."""
    settings = [type(trainer).__name__, getattr(trainer.args, "learning_rate", None)]
    with suppress(Exception):  # A streaming dataset has no length.
        if trainer.args.world_size == 1:  # Otherwise each rank may hold a shard of its own length.
            settings.append(len(trainer.train_dataset))
    with suppress(AttributeError):
        settings.append([parameter.requires_grad for parameter in trainer.model.parameters()])
    return settings


def _warn_about_settings(arguments: Any) -> None:
    if arguments.save_strategy == "no":
        checkpoints.warn(
            'The Trainer saves no checkpoints because save_strategy is "no".', 'Set it to "steps" and set save_steps.'
        )
    if getattr(arguments, "save_only_model", False):
        checkpoints.stages.rule_out_resume()
        checkpoints.warn(
            "A restart loses all steps, because the Trainer saves no optimizer with save_only_model.",
            "Remove that option.",
            affects_resume=True,
        )


def _find_load_obstacle() -> CauseAndRemedy | None:
    """Run the check with which the Trainer refuses to read its own optimizer files on an older PyTorch."""
    try:
        getattr(sys.modules["transformers.trainer"], "check_torch_load_is_safe", saving.do_nothing)()
    except ValueError:
        return (
            "This version of transformers refuses to load its checkpoints with torch"
            f" {sys.modules['torch'].__version__}.",
            "Use torch 2.6 or later, or transformers 4.51 or earlier.",
        )
    return None


def _attach(module: Any) -> None:
    """Wrap the Trainer. The installer calls this when the script has imported `transformers.trainer`."""
    session = _Session()
    trainer = module.Trainer
    handler = getattr(module, "CallbackHandler", None)
    checkpoints.findings.require(NAME, trainer, "train")
    has_events = checkpoints.findings.require(NAME, handler, "call_event")
    session.reports_saves = checkpoints.findings.require(NAME, trainer, "_save_checkpoint") and has_events
    wrap(trainer, "train", session.train)
    wrap(trainer, "get_batch_samples", session.get_batch_samples)
    wrap(trainer, "_finalize_training", session.finalize_training)
    wrap(module, "skip_first_batches", session.skip_first_batches)
    wrap(handler, "call_event", session.call_event)
    if session.reports_saves:
        session.watch_saves(trainer)
    # Callbacks are notified only after an evaluation or a save, not before it.
    for method in ("evaluate", "predict", "evaluation_loop"):
        heartbeats.report_as_phase(trainer, method, Phase.EVAL)
    wrap(trainer, "save_model", _save_model)
    for method in ("save_state", "save_metrics", "create_model_card"):
        wrap(trainer, method, _save_results)
    # The Trainer only logs a warning if it does not find the weights of its best checkpoint.
    before_call(trainer, "_load_best_model", lambda *_: pending_files.wait_for_own_save())
    heartbeats.report_as_phase(trainer, "_load_best_model", Phase.RESTORE)
    for method in ("_load_from_checkpoint", "_load_optimizer_and_scheduler"):
        after_call(trainer, method, _report_load)
    wrap(trainer, "_load_from_checkpoint", _load_weights)
    wrap(trainer, "_load_optimizer_and_scheduler", _load_optimizer)


def _save_model(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Report the files of an exported model. They are no save, because no training can resume from them."""
    directory = get_argument(args, kwargs, 0, "output_dir") or getattr(trainer.args, "output_dir", None)
    with checkpoints.writing(directory), checkpoints.nesting.hiding_saves(), heartbeats.within(Phase.CHECKPOINT):
        return original(trainer, *args, **kwargs)


def _save_results(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    with checkpoints.writing(getattr(trainer.args, "output_dir", None)):
        return original(trainer, *args, **kwargs)


def _attach_exporter(class_name: str, module: Any) -> None:
    checkpoints.exports.observe(getattr(module, class_name, None), "save_pretrained", 0, "save_directory")


def _report_load(_trainer: Any, /, *args: Any, **_kwargs: Any) -> None:
    if args and isinstance(args[0], (str, Path)):
        checkpoints.report_load(args[0])


def _load_optimizer(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Each rank checks that the optimizer's file exists, even if it does not read it."""
    with remote_files.listing_remote_files():
        return original(*args, **kwargs)


def _load_weights(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Complete the load of a restored checkpoint whose tensors `save_pretrained` has converted.

    Transformers 5 saves fused experts under one name each, but a resuming Trainer skips the names that the model lacks.
    """
    path = get_argument(args, kwargs, 0, "resume_from_checkpoint")
    warn = getattr(trainer, "_issue_warnings_after_load", None)
    model = get_argument(args, kwargs, 1, "model") or trainer.model

    def complete(result: Any) -> None:
        if result.missing_keys and result.unexpected_keys and checkpoints.restored.contains(path):
            result = _load_converted(model, path, result) or result
        if warn is not None:
            warn(result)

    with saving.replacing(trainer, _issue_warnings_after_load=complete):
        return original(trainer, *args, **kwargs)


@guarded
def _load_converted(model: Any, path: str, result: Any) -> Any:
    """Load the missing tensors through `from_pretrained`, which reverses the conversion.

    Returns what is still missing.
    """
    if not hasattr(model, "from_pretrained"):
        return None
    missing = {name: tensor for name, tensor in model.state_dict().items() if name in result.missing_keys}
    kinds = (tensor.dtype for tensor in missing.values() if tensor.is_floating_point())
    widest = max(kinds, key=lambda kind: kind.itemsize)
    saved, report = model.from_pretrained(
        path, config=copy.deepcopy(model.config), dtype=widest, output_loading_info=True
    )
    found = missing.keys() - set(report["missing_keys"])
    model.load_state_dict({name: tensor for name, tensor in saved.state_dict().items() if name in found}, False)
    return type(result)(sorted(missing.keys() - found), sorted(report["unexpected_keys"]))


ADAPTER = BuiltInAdapter(
    "transformers",
    {
        "transformers.trainer": _attach,
        "transformers.modeling_utils": functools.partial(_attach_exporter, "PreTrainedModel"),
        "transformers.tokenization_utils_base": functools.partial(_attach_exporter, "PreTrainedTokenizerBase"),
        "transformers.processing_utils": functools.partial(_attach_exporter, "ProcessorMixin"),
        "peft.peft_model": functools.partial(_attach_exporter, "PeftModel"),
    },
    {"transformers": "4.37"},
    framework=NAME,
    private_files=rf"(^|/)checkpoint-\d+/rng_state_\d+\.pth$|{state_storage.PRIVATE_FILES}",
    on_demand_files=rf"(^|/)checkpoint-\d+/{re.escape(FSDP_OPTIMIZER_FILE)}$",
    group_timeouts={"transformers": timedelta(minutes=30)},
    trusted_packages=("transformers", "datasets", "peft", "trl", "sentence_transformers", "swift", "llamafactory"),
)
