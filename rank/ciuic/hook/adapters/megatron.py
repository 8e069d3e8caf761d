"""The adapters for Megatron-LM and its forks, and for Megatron-Bridge and `megatron sft` of ms-swift, which have their
own loops.

Files
-----
A save writes `<save>/iter_0000100/`. Rank 0 then overwrites two pointers in `<save>`: `latest_train_state.pt`, in newer
versions, and the tracker `latest_checkpointed_iteration.txt`. A load prefers the first. With an asynchronous save, rank
0 writes them in a finalization function, after other ranks have run theirs, so each rank reports only its own part.
ms-swift writes the same layout into `checkpoint-100/`, but its tracker comes before the data.

Resuming
--------
`--load`, `--finetune` and the `--no-load-*` flags usually describe the first start, from another run's weights. After a
restart they would discard the run's progress, so the adapter replaces them and the run's own checkpoint is loaded in
full.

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

Megatron-Bridge has a copy of this loop in other modules. It passes a `GlobalState` to each function instead of using
globals.
"""

from __future__ import annotations

import atexit
import copy
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir
from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..patching import after_call, before_call, get_argument, guarded, wrap
from ..saves.save_hooks import list_methods, list_state_hooks
from ..saves.save_requests import Saver, save_requests
from . import saving
from .adapter import BuiltInAdapter
from .pipeline_metrics import pipeline_metrics

NAME = "Megatron"
SWIFT = "megatron sft"
_POINTER_NAMES = ("latest_checkpointed_iteration.txt", "latest_train_state.pt")
POINTER_FILES = rf"(^|/)({'|'.join(map(re.escape, _POINTER_NAMES))})$"
_CHECKPOINTING = "megatron.training.checkpointing"
_TRAINING = "megatron.training.training"
_BRIDGE = "megatron.bridge.training"
_UNKNOWN_LOOP = (
    "This version of Megatron saves in an unknown way.",
    "Use a version whose loop calls checkpoint_and_decide_exit, or save often.",
)
_SWIFT_TRAINERS = "swift.megatron.trainers.base"


def _name_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a call by name. Their positions differ between versions."""
    try:
        return {**dict(zip(inspect.signature(function).parameters, args)), **kwargs}
    except (TypeError, ValueError):
        return kwargs


# --- Settings ---


def _get_global(getter: str) -> Any:
    """Return one of Megatron's global objects, or None if this version lacks it or has not set it."""
    with suppress(AssertionError, AttributeError, KeyError):
        return getattr(sys.modules["megatron.training.global_vars"], getter)()
    return None


class Settings:
    """Megatron's settings, by the names of its command-line arguments.

    Newer versions read a configuration object instead of the arguments. It has `load_optim` in place of
    `no_load_optim`.
    """

    def __init__(self, *holders: object) -> None:
        self._holders = holders

    @classmethod
    def read(cls, state: Any = None) -> Settings:
        """Return the settings in a state of Megatron-Bridge, or else the global ones."""
        if hasattr(state, "cfg"):
            names = ("checkpoint", "train", "validation", "logger", "dataset")
            return cls(*(getattr(state.cfg, name, None) for name in names))
        config = _get_global("get_run_config")
        sections = [getattr(config, name, None) for name in ("checkpoint", "train", "logger")]
        return cls(*sections, getattr(getattr(config, "data", None), "dataloader", None), _get_global("get_args"))

    def _locate(self, name: str) -> Iterator[tuple[object, str]]:
        for holder in self._holders:
            for attribute in dict.fromkeys((name, name.removeprefix("no_"))):
                if hasattr(holder, attribute):
                    yield holder, attribute

    def get(self, name: str) -> Any:
        for holder, attribute in self._locate(name):
            value = getattr(holder, attribute)
            return value if attribute == name else not value
        return None

    def update(self, **values: object) -> None:
        for name, value in values.items():
            for holder, attribute in self._locate(name):
                setattr(holder, attribute, value if attribute == name else not value)


@contextmanager
def _override(settings: Settings, **values: object) -> Iterator[None]:
    previous = {name: settings.get(name) for name in values}
    settings.update(**values)
    try:
        yield
    finally:
        settings.update(**previous)


_LOST_STATE = {"optim": "the optimizer's state and the learning rate schedule", "rng": "the random state"}


def _list_lost_state(
    settings: Settings, spell: Callable[[str], str] = "--{}".format, *, loads_own_checkpoint: bool = False
) -> list[tuple[str, str]]:
    """Return the cause and the remedy for each flag that makes a resume inexact.

    `spell` returns the user's name for one.
    """
    lost = []
    actions = ["save"]
    if loads_own_checkpoint:
        actions.append("load")
    for part, state in _LOST_STATE.items():
        for action in actions:
            if settings.get(f"no_{action}_{part}"):
                flag = spell(f"no_{action}_{part}")
                lost.append((f"Because of {flag}, a restart does not restore {state}.", f"Remove {flag}."))
    return lost


def _describe_full_load(settings: Settings) -> dict[str, Any]:
    """Return the flags that load everything that this run saves."""
    return {f"no_load_{part}": bool(settings.get(f"no_save_{part}")) for part in _LOST_STATE}


# --- Saves ---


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
        self._unfinished_parts += 1
        request.add_finalize_fn(self._finish_part)

    def _finish_part(self) -> None:
        self._unfinished_parts -= 1
        if not self._unfinished_parts:
            checkpoints.finish_save(self._path, self._scope, step=self._step)


def _attach_asynchronous_saves(module: Any) -> None:
    def add_request(*args: Any, **kwargs: Any) -> None:
        if PendingSave.current is not None:
            PendingSave.current.add_request(kwargs.get("async_request") or args[-1])

    before_call(module, "schedule_async_save", add_request)


def _can_observe_saves(settings: Settings, owner: object, scheduler_module: object) -> bool:
    if settings.get("async_save") and not checkpoints.findings.require(NAME, scheduler_module, "schedule_async_save"):
        return False
    return not settings.get("custom_manager_class") and checkpoints.findings.require(NAME, owner, "save_checkpoint")


def _attach_checkpointing(module: Any) -> None:
    def save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        named = _name_arguments(original, args, kwargs)
        settings = Settings.read(named.get("state"))
        directory = settings.get("save")
        iteration = named.get("iteration", args[0] if args else None)
        with suppress(AttributeError, KeyError):
            iteration = named["state"].train_state.step
        is_other_kind = any(named.get(name) for name in ("non_persistent_ckpt", "release", "save"))
        if is_other_kind or not directory or not isinstance(iteration, int):
            return original(*args, **kwargs)
        if not _can_observe_saves(settings, module, module):
            return original(*args, **kwargs)
        return PendingSave(Path(directory, f"iter_{iteration:07d}"), iteration).run(original, *args, **kwargs)

    wrap(module, "save_checkpoint", save)
    heartbeats.report_as_phase(module, "save_checkpoint", Phase.CHECKPOINT)
    _attach_asynchronous_saves(module)


class PlanCache:
    """Connects Megatron's planner to PyTorch's cache. Newer versions use their own only for asynchronous saves."""

    def __init__(self) -> None:
        self._saved_plan: Any = None
        """This rank's plan in the last automatic save, if that has succeeded."""

    @contextmanager
    def reusing(self) -> Iterator[None]:
        module = sys.modules.get("torch.distributed.checkpoint")
        with saving.replacing(module, save=partial(self._save, getattr(module, "save", None))):
            yield

    def _save(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        planner: Any = kwargs.get("planner")
        if type(planner).__name__ != "MCoreSavePlanner" or not hasattr(planner, "_cached_metadata"):
            return original(*args, **kwargs)
        previous = self._saved_plan
        self._saved_plan = None
        create_plan = planner.create_local_plan
        plan = None

        def create_if_changed() -> Any:
            nonlocal plan
            plan = create_plan()
            return type(plan)([], usable=False) if plan == previous else plan

        caching = {"_enable_plan_caching": True, "_cached_plans_key": __name__}
        with saving.replacing(planner, create_local_plan=create_if_changed, **caching):
            result = original(*args, **kwargs)
        self._saved_plan = plan
        return result


_plan_cache = PlanCache()


@contextmanager
def _isolating_ranks() -> Iterator[None]:
    """Keep a rank's write error from blocking the others.

    The barriers of a save only order writes to a shared directory.
    """
    without_barriers = saving.replacing(sys.modules["torch.distributed"], barrier=saving.do_nothing)
    with saving.preserving_random_state(), without_barriers, saving.deferring_errors():
        yield


def _estimate_bytes(models: Any, optimizer: Any, settings: Settings) -> int:
    parameters = [parameter for model in models for parameter in model.parameters()]
    # A distributed optimizer holds only this rank's part, but some formats gather the parts before they are written.
    is_gathered = settings.get("ckpt_format") == "torch" or settings.get("dist_ckpt_optim_fully_reshardable")
    optimized = parameters
    if not is_gathered:
        optimized = [item for group in optimizer.param_groups for item in group["params"]]
    optimizer_bytes = sum(item.numel() for item in optimized) * saving.OPTIMIZER_BYTES_PER_PARAMETER
    return int(saving.SMALL_FILES_BYTES + saving.count_tensor_bytes(parameters) + optimizer_bytes)


# --- Megatron's loop ---


class MegatronLoop:
    """Follows one call of `pretrain` at a time."""

    name = NAME
    training = _TRAINING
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
        holders = (_get_global("get_train_state"), _get_global("get_args"))
        return max(getattr(holder, "iteration", None) or 0 for holder in holders)

    def set_up(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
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
        reports_saves = _can_observe_saves(settings, module, module)
        restored = checkpoints.begin_stage(
            self.name,
            save or None,
            reports_saves=reports_saves,
            has_whole_state=lambda _: not settings.get("no_save_optim"),
        )
        is_same_directory = bool(save and load) and Path(load).resolve() == Path(save).resolve()
        loads_own_checkpoint = is_same_directory and not settings.get("finetune")
        lost = _list_lost_state(settings, self.spell, loads_own_checkpoint=loads_own_checkpoint)
        for cause, remedy in lost:
            checkpoints.warn(cause, remedy, affects_resume=True)
        self._obstacle = self._find_obstacle(reports_saves) or next(iter(lost), None)
        if restored is None:
            return
        if not loads_own_checkpoint:
            settings.update(**_describe_full_load(settings))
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
        self._boundary = _name_arguments(original, args, kwargs)
        save_requests.reach_boundary(self._step)
        return should_exit

    def _offer(self) -> None:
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
        return _estimate_bytes(self._boundary["model"], self._boundary["optimizer"], self._settings)

    def _list_hooks(self) -> Iterator[object]:
        named = self._boundary
        modules = (sys.modules[self.training], sys.modules[self.checkpointing])  # Scripts replace their functions.
        yield from list_methods(modules, "save_checkpoint_and_time", "save_checkpoint", "generate_state_dict")
        yield from list_methods([getattr(named.get("train_data_iterator"), "iterable", None)], "save_state")
        yield from list_state_hooks(*named["model"], named["optimizer"], named.get("opt_param_scheduler"))

    def _call_save(self, **changes: object) -> None:
        function = sys.modules[self.training].save_checkpoint_and_time
        named = {**self._boundary, **changes}
        accepted = inspect.signature(function).parameters
        function(**{name: value for name, value in named.items() if name in accepted})

    def _save(self) -> None:
        self._call_save()
        self._wait_for_saves()

    def _wait_for_saves(self) -> None:
        if self._settings.get("async_save"):
            sys.modules[_TRAINING].maybe_finalize_async_save(blocking=True)

    def _save_automatically(self, directory: Path) -> Path:
        training = sys.modules[self.training]
        checkpointing = sys.modules[self.checkpointing]
        manager = self._boundary.get("checkpoint_manager")
        caller = training if manager is None else checkpointing
        save_checkpoint = caller.save_checkpoint
        errors = []

        def save(*args: Any, **kwargs: Any) -> None:
            try:
                with _isolating_ranks(), _plan_cache.reusing():
                    save_checkpoint(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - the caller has stopped timers, which it must start again
                errors.append(error)

        changes = {"save": str(directory), "async_save": False, "save_retain_interval": None, "log_progress": False}
        changes.update(most_recent_k=-1, also_save_hf_checkpoint=False)
        changes.update(ckpt_assume_constant_structure=True)  # Only the first save distributes and checks the shards.
        trackers = dict.fromkeys(("on_save_checkpoint_success", "on_save_checkpoint_end"), saving.do_nothing)
        with ExitStack() as stack:
            stack.enter_context(_override(self._settings, **changes))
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
        self._complete_step(_name_arguments(original, args, kwargs))
        return original(*args, **kwargs)

    @guarded
    def _complete_step(self, named: dict[str, Any]) -> None:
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
        wrap(module, "training_log", self.log)
        wrap(module, "checkpoint_and_decide_exit", self.decide_exit)
        wrap(module, "train", self.train)
        before_call(module, "train", _mark_attempt)
        before_call(module, "train_step", self.begin_steps)


def _attach_finalization(module: Any) -> None:
    """Report the wait for asynchronous saves at the end of the loop, which can take much longer than a step."""

    def finalize(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("blocking"):
            return original(*args, **kwargs)
        with heartbeats.within(Phase.CHECKPOINT):
            return original(*args, **kwargs)

    wrap(module, "maybe_finalize_async_save", finalize)


def _mark_attempt(*_args: object, **_kwargs: object) -> None:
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
    _attach_finalization(module)
    atexit.register(loop.end_replaced_pretrain)


# --- The loop of Megatron-Bridge ---


class BridgeLoop(MegatronLoop):
    name = "Megatron-Bridge"
    training = f"{_BRIDGE}.train"
    checkpointing = f"{_BRIDGE}.checkpointing"

    @staticmethod
    def spell(name: str) -> str:
        if name.startswith("no_"):
            return f"checkpoint.{name.removeprefix('no_')}=false"
        if name == "dataloader_type":
            return f"dataset.{name}"
        return f"checkpoint.{name}"

    def _read_step(self) -> int:
        return int(self._state.train_state.step)

    def set_up(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._state = get_argument(args, kwargs, 0, "state")
        if self.training not in sys.modules:  # The script has a loop of its own.
            return original(*args, **kwargs)
        return super().set_up(original, *args, **kwargs)

    def decide_exit(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._settings.get("skip_train_metrics_log"):
            self._complete_step({"loss_dict": {}})
        return super().decide_exit(original, *args, **kwargs)

    def _wait_for_saves(self) -> None:
        self._boundary["checkpoint_manager"].finalize_async_saves(state=self._state, blocking=True)


_bridge = BridgeLoop()


def _attach_bridge_checkpointing(module: Any) -> None:
    _attach_checkpointing(module)
    _attach_finalization(module)


# --- The loop of ms-swift ---


def _attach_swift(module: Any) -> None:
    trainer = module.BaseMegatronTrainer
    if not hasattr(trainer, "call_event") and _TRAINING in sys.modules:
        return  # Older versions run Megatron's own loop.
    if checkpoints.findings.require(SWIFT, trainer, "_load_checkpoint"):
        wrap(trainer, "_load_checkpoint", _load_swift_checkpoint)
    if checkpoints.findings.require(SWIFT, trainer, "call_event"):
        before_call(trainer, "call_event", _on_swift_event)
    wrap(trainer, "save_checkpoint", _save_swift_checkpoint)
    wrap(trainer, "train", _train_swift)
    heartbeats.report_as_phase(trainer, "save_checkpoint", Phase.CHECKPOINT)
    heartbeats.report_as_phase(trainer, "evaluate", Phase.EVAL)
    _attach_finalization(module)


def _can_observe_swift_saves(trainer: Any) -> bool:
    utilities = sys.modules.get("swift.megatron.utils.megatron_lm_utils", "swift.megatron.utils")
    return _can_observe_saves(Settings(trainer.args), type(trainer), utilities)


def _load_swift_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    settings = Settings(trainer.args)
    restored = checkpoints.begin_stage(
        SWIFT,
        settings.get("output_dir"),
        (type(trainer).__name__,),
        reports_saves=_can_observe_swift_saves(trainer),
        has_whole_state=lambda path: not settings.get("no_save_optim") and any(path.glob("iter_*/.metadata")),
    )
    for cause, remedy in _list_lost_state(settings):
        checkpoints.warn(cause, remedy, affects_resume=True)
    if restored is None:
        return original(trainer, *args, **kwargs)
    is_adapter = settings.get("tuner_type") not in (None, "full")
    source = {"mcore_adapter" if is_adapter else "mcore_model": restored}
    with _override(settings, finetune=False, **source, **_describe_full_load(settings)), checkpoints.loading():
        return original(trainer, *args, **kwargs)


def _save_swift_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    directory = Settings(trainer.args).get("output_dir")
    step = Settings(getattr(trainer, "state", None)).get("iteration")
    if not directory or step is None or not _can_observe_swift_saves(trainer):
        return original(trainer, *args, **kwargs)
    return PendingSave(Path(directory, f"checkpoint-{step}"), step).run(original, trainer, *args, **kwargs)


def _on_swift_event(trainer: Any, event: str, logs: dict[str, Any] | None = None, **_: Any) -> None:
    if event == "on_train_begin":
        heartbeats.begin_training(trainer, trainer.state.iteration)
        heartbeats.report_total_steps(trainer.args.train_iters)
        _offer_swift_saves(trainer)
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


def _offer_swift_saves(trainer: Any) -> None:
    settings = Settings(trainer.args)
    if not hasattr(trainer, "run_train_step") or not _can_observe_swift_saves(trainer):
        save_requests.decline("This version of ms-swift saves in an unknown way.", "Use ms-swift 4.6 or later.")
    elif settings.get("streaming"):
        save_requests.decline("ms-swift restores no data position because of --streaming.", "Remove --streaming.")
    elif lost := _list_lost_state(settings):
        save_requests.decline(*lost[0])
    else:
        models = trainer.wrapped_models
        saver = Saver(
            SWIFT,
            partial(_save_swift, trainer),
            partial(_save_swift_automatically, trainer),
            partial(_estimate_bytes, models, trainer.optimizer, settings),
            partial(_wait_for_swift_saves, trainer),
            partial(list_state_hooks, *models, trainer.optimizer, trainer.opt_param_scheduler),
        )
        save_requests.offer(saver)
        wrap(trainer, "run_train_step", partial(_run_swift_step, trainer))


def _run_swift_step(trainer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    if trainer.state.iteration < trainer.args.train_iters:
        save_requests.reach_boundary(trainer.state.iteration)
    return result


@contextmanager
def _gathering_swift_parameters(trainer: Any) -> Iterator[None]:
    """Complete the overlapped gathering of parameters, which would otherwise happen in the next forward pass."""
    module = sys.modules[_SWIFT_TRAINERS]
    is_overlapped = getattr(trainer, "_pre_hook_enabled", False)
    if is_overlapped:
        module.disable_forward_pre_hook(trainer.wrapped_models)
    try:
        yield
    finally:
        if is_overlapped:
            module.enable_forward_pre_hook(trainer.wrapped_models)


def _save_swift(trainer: Any) -> None:
    with _gathering_swift_parameters(trainer):
        trainer.save_checkpoint()
        trainer.call_event("on_save", output_dir=trainer.state.last_model_checkpoint)
    _wait_for_swift_saves(trainer)


def _wait_for_swift_saves(trainer: Any) -> None:
    sys.modules[_SWIFT_TRAINERS].maybe_finalize_async_save(trainer.args, blocking=True)


def _save_swift_automatically(trainer: Any, directory: Path) -> Path:
    """Write only the Megatron checkpoint, without the exported weights."""
    arguments = copy.copy(trainer.args)
    step = trainer.state.iteration
    arguments.async_save = False
    arguments.consumed_train_samples = trainer.state.consumed_train_samples
    path = directory / f"checkpoint-{step}"
    with _gathering_swift_parameters(trainer), _isolating_ranks(), _plan_cache.reusing():
        sys.modules[_SWIFT_TRAINERS].save_mcore_checkpoint(
            arguments,
            trainer.wrapped_models,
            trainer.optimizer,
            trainer.opt_param_scheduler,
            iteration=step,
            peft_format=arguments.tuner_type == "lora",
            output_dir=str(path),
        )
    return path


def _train_swift(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        result = original(*args, **kwargs)
    finally:
        save_requests.withdraw()
    pipeline_metrics.collect_loss()
    checkpoints.end_stage()
    heartbeats.end_training()
    return result


ADAPTER = BuiltInAdapter(
    "megatron",
    {_CHECKPOINTING: _attach_checkpointing, _TRAINING: _attach_training},
    {"megatron-core": "0.6"},
    framework=NAME,
    # Every rank looks for the first rank's file, to learn the format.
    on_demand_files=r"(^|/)iter_\d+/(?!mp_rank[0_]+/model)mp_rank[\d_]+/(model_optim_rng|distrib_optim)\.pt$",
    pointer_files=POINTER_FILES,
    group_timeouts={"megatron.training": timedelta(minutes=10), "megatron.core": timedelta(minutes=30)},
    trusted_packages=("megatron", "transformer_engine"),
)
BRIDGE_ADAPTER = BuiltInAdapter(
    "megatron.bridge",
    {
        _bridge.checkpointing: _attach_bridge_checkpointing,
        _bridge.training: _bridge.attach_steps,
        f"{_BRIDGE}.setup": lambda module: wrap(module, "setup", _bridge.set_up),
        f"{_BRIDGE}.eval": lambda module: heartbeats.report_as_phase(module, "evaluate", Phase.EVAL),
        f"{_BRIDGE}.pretrain": lambda module: after_call(module, "pretrain", _bridge.end_pretrain),
    },
    {"megatron-bridge": "0.1"},
    framework=_bridge.name,
)
SWIFT_ADAPTER = BuiltInAdapter(
    "swift.megatron",
    {"swift.megatron.utils.megatron_lm_utils": _attach_asynchronous_saves, _SWIFT_TRAINERS: _attach_swift},
    {"ms-swift": "4.0"},
    framework=SWIFT,
    launch_commands="megatron (sft|pt|rlhf|dpo|grpo|kto)",
)
