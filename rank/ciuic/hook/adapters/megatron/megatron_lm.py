"""The adapter for Megatron-LM and its forks.

Saves on request
----------------
A step's boundary follows `checkpoint_and_decide_exit`, so `--exit-signal-handler` and the other exits come first. An
automatic save has its own pointers, and is loaded by pointing `--load` at its directory.

Forks
-----
Forks replace `pretrain` and `train`, and import the other functions by name. The adapter therefore wraps each function
as soon as its module has run, and depends only on `setup_model_and_optimizer`, `training_log` and `save_checkpoint`. A
program that uses only the last of these, as reinforcement learning frameworks do, owns its loop and may add files to
each save.
"""

from __future__ import annotations

import atexit
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir
from ciuic.protocol.phases import Phase

from ...checkpoints import checkpoints
from ...heartbeats import heartbeats
from ...patching import after_call, before_call, guarded, wrap
from ...requested_saves.save_hooks import list_methods, list_state_hooks
from ...requested_saves.save_requests import Saver, save_requests
from .. import saving
from ..adapter import BuiltInAdapter
from ..pipeline_metrics import pipeline_metrics
from . import NAME
from .automatic_saves import estimate_bytes, isolating_ranks, plan_cache
from .saves import POINTER_FILES, attach_checkpointing, attach_finalization, can_observe_saves
from .settings import Settings, describe_full_load, get_global, list_lost_state, name_arguments, override

_CHECKPOINTING = "megatron.training.checkpointing"
TRAINING = "megatron.training.training"
_UNKNOWN_LOOP = (
    "This version of Megatron saves in an unknown way.",
    "Use a version whose loop calls checkpoint_and_decide_exit, or save often.",
)


class MegatronLoop:
    """Follows one call of `pretrain` at a time."""

    name = NAME
    training = TRAINING
    checkpointing = _CHECKPOINTING

    def __init__(self) -> None:
        self._state: Any = None
        """The state of Megatron-Bridge."""
        self._is_prepared = False
        """Whether the model is set up, and the first step has not begun."""
        self._step: int | None = None
        """The number of completed steps, or None while steps are not reported."""
        self._total_steps = 0
        self._obstacle: tuple[str, str] | None = None
        self._has_stepped = False
        self._boundary: dict[str, Any] = {}
        """The arguments of the last call of `checkpoint_and_decide_exit`."""
        self._automatic_context: dict[str, Any] = {}
        """The cached strategy of automatic saves. That of the script's saves may be in use by an asynchronous one."""

    @staticmethod
    def spell(name: str) -> str:
        """Return a setting as the user writes it."""
        return "--" + name.replace("_", "-")

    @property
    def _settings(self) -> Settings:
        return Settings.read(self._state)

    def _read_step(self) -> int:
        """Return the number of completed steps that Megatron has counted or loaded."""
        holders = (get_global("get_train_state"), get_global("get_args"))
        return max(getattr(holder, "iteration", None) or 0 for holder in holders)

    def set_up(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Begin the stage, and run the function that builds the model and loads its checkpoint."""
        self._begin_stage()
        with checkpoints.loading("load_checkpoint"):
            result = original(*args, **kwargs)
        self._is_prepared = checkpoints.findings.require(self.name, sys.modules[self.training], "training_log")
        return result

    @guarded
    def _begin_stage(self) -> None:
        """Begin the stage before the model is set up, and point Megatron's settings at the restored checkpoint."""
        settings = self._settings
        module = sys.modules.get(self.checkpointing, self.checkpointing)
        if settings.get("skip_train") or checkpoints.stages.is_running:
            return
        save = settings.get("save")
        load = settings.get("load")
        if not save:
            checkpoints.warn(
                f"{self.name} saves no checkpoints, because {self.spell('save')} is not set."
                " A restart loses all steps.",
                f"Set {self.spell('save')} to a directory and {self.spell('save_interval')} to a number of steps.",
            )
        reports_saves = can_observe_saves(settings, module, module)
        restored = checkpoints.begin_stage(
            self.name,
            save or None,
            reports_saves=reports_saves,
            has_whole_state=lambda _: not settings.get("no_save_optim"),
        )
        is_same_directory = bool(save and load) and Path(load).resolve() == Path(save).resolve()
        loads_own_checkpoint = is_same_directory and not settings.get("finetune")
        lost = list_lost_state(settings, self.spell, loads_own_checkpoint=loads_own_checkpoint)
        for cause, remedy in lost:
            checkpoints.warn(cause, remedy, affects_resume=True)
        self._obstacle = self._find_obstacle(reports_saves) or next(iter(lost), None)
        if restored is None:
            return
        if not loads_own_checkpoint:
            settings.update(**describe_full_load(settings))
        # The pointers were restored with the checkpoint. They select the iteration.
        directory = Path(restored)
        if directory.name.startswith("iter_"):
            directory = directory.parent
        settings.update(load=str(directory), ckpt_step=None, override_ckpt_iteration=None)
        settings.update(finetune=False, moe_use_upcycling=False)

    def begin_steps(self, *_args: Any, **_kwargs: Any) -> None:
        """Report the first step. This is later than the load, because building the data index can take very long."""
        if self._is_prepared:
            self._is_prepared = False
            self._step = self._read_step()
            self._total_steps = self._settings.get("train_iters") or 0
            heartbeats.begin_training(self, self._step)
            heartbeats.report_total_steps(self._total_steps)
            self._has_stepped = False
            self._offer()

    def decide_exit(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wrap `checkpoint_and_decide_exit`, and report the step's boundary after it."""
        should_exit = original(*args, **kwargs)
        if should_exit or self._step is None or self._obstacle is not None or self._step == self._total_steps:
            return should_exit
        self._boundary = name_arguments(original, args, kwargs)
        save_requests.reach_boundary(self._step)
        return should_exit

    def _offer(self) -> None:
        """Offer saves on request, or decline them with the obstacle."""
        if self._obstacle is not None:
            save_requests.decline(*self._obstacle)
            return
        automatic_obstacle = None
        if self._settings.get("verify_integrity"):
            automatic_obstacle = (
                "--verify-integrity needs the files of all pods in one directory.",
                "Remove it, or lower --save-interval.",
            )
        saver = Saver(
            self.name,
            self._save,
            self._save_automatically,
            self._estimate_bytes,
            self._wait_for_saves,
            self._list_hooks,
        )
        save_requests.offer(saver, automatic_obstacle=automatic_obstacle)

    def _estimate_bytes(self) -> int:
        return estimate_bytes(self._boundary["model"], self._boundary["optimizer"], self._settings)

    def _list_hooks(self) -> Iterator[object]:
        """Yield the functions that a save calls and that a script may have replaced or added."""
        named = self._boundary
        modules = (sys.modules[self.training], sys.modules[self.checkpointing])  # Scripts replace their functions.
        yield from list_methods(modules, "save_checkpoint_and_time", "save_checkpoint", "generate_state_dict")
        yield from list_methods([getattr(named.get("train_data_iterator"), "iterable", None)], "save_state")
        yield from list_state_hooks(*named["model"], named["optimizer"], named.get("opt_param_scheduler"))

    def _call_save(self, **changes: object) -> None:
        """Call `save_checkpoint_and_time` with those arguments of the last boundary that it accepts."""
        function = sys.modules[self.training].save_checkpoint_and_time
        named = {**self._boundary, **changes}
        accepted = inspect.signature(function).parameters
        function(**{name: value for name, value in named.items() if name in accepted})

    def _save(self) -> None:
        self._call_save()
        self._wait_for_saves()

    def _wait_for_saves(self) -> None:
        if self._settings.get("async_save"):
            sys.modules[TRAINING].maybe_finalize_async_save(blocking=True)

    def _save_automatically(self, directory: Path) -> Path:
        """Save into a directory synchronously and without telling the trackers, and return the checkpoint's path."""
        training = sys.modules[self.training]
        checkpointing = sys.modules[self.checkpointing]
        manager = self._boundary.get("checkpoint_manager")
        caller = training if manager is None else checkpointing
        save_checkpoint = caller.save_checkpoint
        errors = []

        def save(*args: Any, **kwargs: Any) -> None:
            try:
                with isolating_ranks(), plan_cache.reusing():
                    save_checkpoint(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - the caller has stopped timers, which it must start again
                errors.append(error)

        changes = {"save": str(directory), "async_save": False, "save_retain_interval": None, "log_progress": False}
        changes.update(most_recent_k=-1, also_save_hf_checkpoint=False)
        changes.update(ckpt_assume_constant_structure=True)  # Only the first save distributes and checks the shards.
        trackers = dict.fromkeys(("on_save_checkpoint_success", "on_save_checkpoint_end"), saving.do_nothing)
        with ExitStack() as stack:
            stack.enter_context(override(self._settings, **changes))
            stack.enter_context(saving.replacing(caller, save_checkpoint=save))
            stack.enter_context(saving.replacing(manager, _context=self._automatic_context))
            for name in ("wandb_utils", "one_logger_utils", "mlflow_utils", "comet_utils"):
                module = getattr(checkpointing, name, sys.modules.get(f"megatron.training.{name}"))
                stack.enter_context(saving.replacing(module, **trackers))
            stack.enter_context(saving.replacing(checkpointing, **trackers))
            self._call_save(checkpointing_context=self._automatic_context, callback_manager=None)
        if errors:
            raise errors[0]
        return directory / f"iter_{self._step:07d}"

    def log(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wrap `training_log`, which follows each step."""
        self._complete_step(name_arguments(original, args, kwargs))
        return original(*args, **kwargs)

    @guarded
    def _complete_step(self, named: dict[str, Any]) -> None:
        """Report a step and its metrics from the arguments of `training_log`."""
        self.begin_steps()
        if self._step is None:
            return
        if self._has_stepped and not self._boundary and self._obstacle is None:
            self._obstacle = _UNKNOWN_LOOP  # A fork's loop does not call `checkpoint_and_decide_exit`.
            self._offer()
        self._step = named.get("iteration") or self._read_step()
        self._has_stepped = True
        pipeline_metrics.complete_step(self._step)
        losses = named["loss_dict"]  # Only the last pipeline stage has entries.
        loss = losses.get("lm loss", next(iter(losses.values()), None))
        rate = named.get("learning_rate")
        norm = named.get("grad_norm")
        pipeline_metrics.report_loss(self._step, loss, learning_rate=rate, gradient_norm=norm)

    def train(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wrap the training loop, and report its beginning and its end."""
        guarded(self.begin_steps)()
        try:
            result = original(*args, **kwargs)
        finally:
            self._boundary = {}
            self._automatic_context = {}
            save_requests.withdraw()
        pipeline_metrics.collect_loss()
        heartbeats.end_training()
        return result

    def end_pretrain(self, /, *_args: Any, **_kwargs: Any) -> None:
        self._step = None
        checkpoints.end_stage()

    def end_replaced_pretrain(self) -> None:
        """End the stage at exit for a fork that has its own `pretrain`."""
        if self._step is not None and 0 < self._total_steps <= self._step:
            checkpoints.end_stage()

    def _find_obstacle(self, reports_saves: bool) -> tuple[str, str] | None:
        """Return the cause and the remedy if the loop cannot save on request."""
        functions = ("checkpoint_and_decide_exit", "save_checkpoint_and_time")
        save = self.spell("save")
        if not self._settings.get("save"):
            return f"{self.name} has no checkpoint directory, because {save} is not set.", f"Set {save} to a directory."
        if not reports_saves or not all(hasattr(sys.modules[self.training], name) for name in functions):
            return _UNKNOWN_LOOP
        if self._settings.get("dataloader_type") == "external":
            return (
                f"{self.name}'s checkpoint does not have the data position of {self.spell('dataloader_type')}"
                " external.",
                f"Use the type single or cyclic, or rely on {self.spell('save_interval')}.",
            )
        return None

    def attach_steps(self, module: Any) -> None:
        """Wrap the functions of a module that run the loop and its steps."""
        wrap(module, "training_log", self.log)
        wrap(module, "checkpoint_and_decide_exit", self.decide_exit)
        wrap(module, "train", self.train)
        before_call(module, "train", _mark_attempt)
        before_call(module, "train_step", self.begin_steps)


def _mark_attempt(*_args: object, **_kwargs: object) -> None:
    """Tell the agent that this attempt runs Megatron's loop."""
    if ATTEMPT_DIR in os.environ:
        Fact.MEGATRON.record(get_attempt_dir())


def _attach_training(module: Any) -> None:
    if not checkpoints.findings.require(NAME, module, "setup_model_and_optimizer"):
        return
    loop = MegatronLoop()
    wrap(module, "setup_model_and_optimizer", loop.set_up)
    after_call(module, "pretrain", loop.end_pretrain)
    loop.attach_steps(module)
    heartbeats.report_as_phase(module, "evaluate", Phase.EVAL)
    attach_finalization(module)
    atexit.register(loop.end_replaced_pretrain)


ADAPTER = BuiltInAdapter(
    "megatron",
    {_CHECKPOINTING: attach_checkpointing, TRAINING: _attach_training},
    {"megatron-core": "0.6"},
    framework=NAME,
    # Every rank looks for the first rank's file, to learn the format.
    on_demand_files=r"(^|/)iter_\d+/(?!mp_rank[0_]+/model)mp_rank[\d_]+/(model_optim_rng|distrib_optim)\.pt$",
    pointer_files=POINTER_FILES,
    group_timeouts={"megatron.training": timedelta(minutes=10), "megatron.core": timedelta(minutes=30)},
    trusted_packages=("megatron", "transformer_engine"),
)
