"""The adapter for verl, whose trainer is one Ray actor that directs the actors of several roles.

The trainer is not a rank, and Ray may place it in any pod. It alone knows the job's step and when all roles have saved,
but the files are in every pod. So each event of its loop is reported in all pods, with `ray_support.run_in_all_pods`.

The SFT trainer of verl runs in every rank, without Ray. The same events then concern only the rank itself.

Files
-----
verl writes `global_step_<n>/<role>/` and `global_step_<n>/data.pt`, and then the tracker file that names the step.
No file is private to a pod, because an actor may be in another pod after a restart.

Saves on request
----------------
The trainer decides alone. A step's boundary is where the framework itself would save, because the inference engines
have released their GPU memory only there. There are no automatic saves: the trainer passes one path to the actors of
all pods, and it cannot keep an actor's write error from ending the training.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..patching import after_call, before_call, guarded, wrap
from ..ray_support import run_in_all_pods
from ..requested_saves.save_requests import Saver, save_requests
from .adapter import BuiltInAdapter

VERL = "verl"
TRACKER_FILE = "latest_checkpointed_iteration.txt"
METRIC_NAMES = {
    "loss": ("actor/pg_loss", "actor/loss", "critic/vf_loss", "train/loss"),
    "eval_loss": ("val/loss",),
    "learning_rate": ("actor/lr", "train/lr"),
    "grad_norm": ("actor/grad_norm", "train/grad_norm"),
}
"""The names under which verl logs each metric. The critic's loss is used while only the critic trains."""


# --- The events, which run in every pod ---


def _begin_stage(directory: str, reports_saves: bool, is_whole: bool) -> str | None:
    restored = checkpoints.begin_stage(VERL, directory, reports_saves=reports_saves, has_whole_state=lambda _: is_whole)
    checkpoints.report_written(f"{directory}/{TRACKER_FILE}")
    if not reports_saves:  # The framework resumes from whatever is in the directory, so no other run can share it.
        checkpoints.report_written(directory)
    return restored


def _begin_training(step: int, total_steps: int) -> None:
    heartbeats.begin_training(Loop, step)
    heartbeats.report_total_steps(total_steps)


def _complete_step(step: int, metrics: dict[str, float]) -> None:
    heartbeats.complete_batch(step)
    heartbeats.report_losses(metrics)


def _begin_save(path: str) -> None:
    checkpoints.begin_save(path)


def _finish_save(path: str, step: int) -> None:
    checkpoints.finish_save(path, Scope.JOB, step=step)


def _read_tracker(directory: str) -> int:
    with suppress(OSError, ValueError):
        return int(Path(directory, TRACKER_FILE).read_text())
    return 0


def _end_stage() -> None:
    checkpoints.end_stage()
    heartbeats.end_training()


# --- The trainer's process ---


class Loop:
    """The training loop of this process."""

    def __init__(self) -> None:
        self.directory: str | None = None
        """The absolute checkpoint directory, or None while no loop runs."""
        self.reports_saves = False
        self.step: int | None = None
        """The number of completed steps, or None until training has begun."""
        self.total_steps = 0
        self.unfinished_saves: dict[int, str] = {}
        """The paths of the asynchronous saves that the tracker file does not name yet, by step."""
        self.is_offered = False
        self.is_rank = False
        """Whether every rank runs the loop, and not one actor for all."""
        self._save: Callable[[], object] | None = None
        """Saves the step whose boundary is being reported."""

    def offer(self, obstacle: tuple[str, str] | None) -> None:
        self.is_offered = obstacle is None
        if obstacle is None:
            save_requests.offer(Saver(VERL, self._save_on_request, is_alone=not self.is_rank))
        else:
            save_requests.decline(*obstacle)

    def reach_boundary(self, step: int, save: Callable[[], object]) -> None:
        if not self.is_offered or self._save is not None or step == self.total_steps:
            return
        guarded(self.complete_step)(step, {})
        self._save = save
        try:
            save_requests.reach_boundary(step)
        finally:
            self._save = None

    def _save_on_request(self) -> None:
        if self._save is not None:
            self._save()

    def begin_stage(self, directory: str, reports_saves: bool, *, is_whole: bool) -> str | None:
        """Begin a stage in all pods, and return the restored checkpoint."""
        self.end()
        self.directory = str(Path(directory).resolve())
        self.reports_saves = reports_saves
        if "runtime_resources" in Path(self.directory).parts:
            checkpoints.warn(
                f"trainer.default_local_dir is {directory}, which is inside Ray's copy of the working directory. That"
                " copy has another path after each restart, so verl does not find its checkpoints.",
                "Set trainer.default_local_dir to an absolute path.",
                affects_resume=True,
            )
        restored: str | None = run_in_all_pods(_begin_stage, self.directory, reports_saves, is_whole)[0]
        return restored

    def begin_training(self, step: int, total_steps: int) -> None:
        self.step = int(step)
        self.total_steps = int(total_steps or 0)
        run_in_all_pods(_begin_training, self.step, self.total_steps)

    def complete_step(self, step: int, logs: Mapping[str, Any]) -> None:
        metrics = {}
        for metric, names in METRIC_NAMES.items():
            for name in names:
                if name in logs:
                    metrics[metric] = float(logs[name])
                    break
        if self.step is not None and (step > self.step or metrics):
            self.step = max(self.step, int(step))
            run_in_all_pods(_complete_step, self.step, metrics)

    def finish_asynchronous_saves(self) -> None:
        """Report the saves that the tracker names. The actor that writes it may be in any pod."""
        if not self.unfinished_saves:
            return
        saved_step = max(run_in_all_pods(_read_tracker, self.directory))
        for step in sorted(step for step in self.unfinished_saves if step <= saved_step):
            run_in_all_pods(_finish_save, self.unfinished_saves.pop(step), step)

    def end(self) -> None:
        if self.directory is not None:
            self.finish_asynchronous_saves()
            run_in_all_pods(_end_stage)
            save_requests.withdraw()
        self.is_offered = False
        self.directory = None
        self.step = None
        self.unfinished_saves = {}


_loop = Loop()


def _read_setting(owner: Any, *paths: str) -> Any:
    """Return the first of several dotted attribute paths that exists, or None."""
    for path in paths:
        value = owner
        for name in path.split("."):
            value = getattr(value, name, None)
        if value is not None:
            return value
    return None


# --- verl ---


def _attach_verl(trainer: Any) -> None:
    if checkpoints.findings.require(VERL, trainer, "_load_checkpoint"):
        wrap(trainer, "_load_checkpoint", _load_verl)
    if checkpoints.findings.require(VERL, trainer, "_save_checkpoint"):
        wrap(trainer, "_save_checkpoint", _save_verl)
    after_call(trainer, "fit", _end_verl_loop)
    heartbeats.report_as_phase(trainer, "_save_checkpoint", Phase.CHECKPOINT)
    heartbeats.report_as_phase(trainer, "_validate", Phase.EVAL)


def _attach_tracking(module: Any) -> None:
    def report(_tracking: Any, data: Mapping[str, Any], step: int, *_args: Any, **_kwargs: Any) -> None:
        _loop.complete_step(step, data)
        _loop.finish_asynchronous_saves()
        # Recipes replace `fit`, so its return is not always seen. The SFT trainer logs a step before it saves it.
        if 0 < _loop.total_steps <= step and not _loop.unfinished_saves and not _loop.is_rank:
            _loop.end()

    if checkpoints.findings.require(VERL, module.Tracking, "log"):
        before_call(module.Tracking, "log", report)


def _end_verl_loop(*_args: Any, **_kwargs: Any) -> None:
    _loop.end()


def _load_verl(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    _begin_verl_stage(trainer)
    with checkpoints.loading():
        result = original(trainer, *args, **kwargs)
    update = "step" if hasattr(trainer, "step") else "_update_actor"
    _begin_verl_training(trainer, trainer, update)
    return result


@guarded
def _begin_verl_stage(trainer: Any) -> None:
    config = trainer.config.trainer
    # With two roles that save in the background, the tracker file only shows that one of them has finished.
    # The SFT trainer does not wait with it at all.
    is_ambiguous = _saves_asynchronously(trainer) and (_loop.is_rank or trainer.use_critic)
    reports_saves = hasattr(trainer, "_save_checkpoint") and not is_ambiguous
    is_whole = not any(_list_missing_contents(trainer))
    restored = _loop.begin_stage(config.default_local_dir, reports_saves, is_whole=is_whole)
    _check_verl_settings(trainer)
    is_step_directory = re.fullmatch(r"global_step_\d+", Path(restored or "").name)
    if is_step_directory and config.resume_mode != "disable":
        # `resume_from_path` selects the checkpoint of the first start, and the directory may be named after the time.
        config.resume_mode = "resume_path"
        config.resume_from_path = restored


@guarded
def _begin_verl_training(trainer: Any, owner: Any, update: str) -> None:
    """Report the first step. A step's boundary follows the method of `owner` that is named `update`."""
    config = trainer.config.trainer
    if trainer.global_steps and config.resume_mode == "resume_path":
        checkpoints.report_load(config.resume_from_path)
    _loop.begin_training(trainer.global_steps, getattr(trainer, "total_training_steps", 0))
    _loop.offer(_find_verl_obstacle(trainer, hasattr(owner, update)))
    # A recipe may override the method, so the object is wrapped and not the class. A PPO trainer may load several
    # times.
    if owner is not trainer or update not in vars(owner):
        wrap(owner, update, partial(_update_verl, trainer))


def _find_verl_obstacle(trainer: Any, has_boundary: bool) -> tuple[str, str] | None:
    config = trainer.config.trainer
    if _get_save_interval(trainer) <= 0 or config.resume_mode == "disable":
        return (
            "verl does not save or does not resume, because of trainer.save_freq or trainer.resume_mode.",
            "Set trainer.save_freq to a number of steps, and remove trainer.resume_mode.",
        )
    if _saves_asynchronously(trainer):
        return "verl finishes a save only in a later step, because of async_save.", "Turn off checkpoint.async_save."
    if not _loop.reports_saves or not has_boundary:
        return "This version of verl saves in an unknown way.", "Use the version in the compatibility table."
    return next(_list_missing_contents(trainer), None)


def _update_verl(trainer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    if _loop.is_offered and trainer.global_steps % _get_save_interval(trainer):
        _reach_verl_boundary(trainer)  # Otherwise the boundary follows verl's own save.
    return result


def _reach_verl_boundary(trainer: Any) -> None:
    step = trainer.global_steps
    steps_per_epoch = None
    with suppress(AttributeError, TypeError):
        steps_per_epoch = len(trainer.train_dataloader)
    # After the last step of an epoch, verl discards the loader's state and repeats the order of the first epoch.
    # A request then waits for the next step.
    if not steps_per_epoch or step % steps_per_epoch != 0:
        _loop.reach_boundary(step, trainer._save_checkpoint)


def _get_save_interval(trainer: Any) -> int:
    return int(_read_setting(trainer, "save_freq", "config.trainer.save_freq"))


def _list_checkpoint_settings(trainer: Any) -> tuple[str, ...]:
    """Return the path of each trained role's checkpoint settings."""
    if isinstance(trainer, SftTrainer):
        return ("checkpoint",)
    actor = "actor_rollout_ref.actor.checkpoint"
    return (actor, "critic.checkpoint") if trainer.use_critic else (actor,)


def _saves_asynchronously(trainer: Any) -> bool:
    return bool(_read_setting(trainer.config, f"{_list_checkpoint_settings(trainer)[0]}.async_save"))


def _check_verl_settings(trainer: Any) -> None:
    config = trainer.config
    if _get_save_interval(trainer) <= 0:
        checkpoints.warn(
            f"verl saves no checkpoints, because trainer.save_freq is {config.trainer.save_freq}."
            " A restart loses all steps.",
            "Set trainer.save_freq to the number of steps between checkpoints.",
        )
    if config.trainer.resume_mode == "disable":
        checkpoints.warn(
            "verl does not load its checkpoint after a restart, because trainer.resume_mode is disable.",
            "Remove trainer.resume_mode. To start a new experiment, apply a new job with another checkpoint.run.",
            affects_resume=True,
        )
    for cause, remedy in _list_missing_contents(trainer):
        checkpoints.warn(cause, remedy, affects_resume=True)


def _list_missing_contents(trainer: Any) -> Iterator[tuple[str, str]]:
    """Yield the cause and the remedy for each role that does not save or load its whole state."""
    config = trainer.config
    for section in _list_checkpoint_settings(trainer):
        for name in ("save_contents", "load_contents", "contents"):
            contents = _read_setting(config, f"{section}.{name}")
            if contents is None:
                continue
            if missing := [part for part in ("model", "optimizer", "extra") if part not in contents]:
                yield (
                    f"verl does not restore its whole state after a restart, because {section}.{name} lacks"
                    f" {' and '.join(missing)}.",
                    f"Include model, optimizer and extra in {section}.{name}.",
                )
                break


def _save_verl(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    step = getattr(trainer, "global_steps", None)
    if _loop.directory is None or not _loop.reports_saves or not isinstance(step, int):
        return original(trainer, *args, **kwargs)
    path = f"{_loop.directory}/global_step_{step}"
    guarded(_loop.complete_step)(step, {})  # The step is logged only after its save.
    guarded(run_in_all_pods)(_begin_save, path)
    result = original(trainer, *args, **kwargs)
    if _saves_asynchronously(trainer):
        _loop.unfinished_saves[step] = path
    else:
        guarded(run_in_all_pods)(_finish_save, path, step)
        _reach_verl_boundary(trainer)
    return result


class SftTrainer:
    """Presents verl's SFT trainer like its PPO trainers.

    It keeps its step in a local variable, so steps are counted here.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.global_steps = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)

    def _save_checkpoint(self) -> None:
        self.ckpt_handler.save_checkpoint(step=self.global_steps)

    @guarded
    def begin_stage(self) -> None:
        _loop.is_rank = True
        handler = self.ckpt_handler
        config = self.config.trainer
        _begin_verl_stage(self)
        handler.resume_mode = config.resume_mode
        handler.resume_from_path = config.resume_from_path

    @guarded
    def begin_training(self, step: int) -> None:
        self.global_steps = step
        handler = self.ckpt_handler
        client = self.training_client
        after_call(client, "train_batch", self._count_step)
        wrap(handler, "save_checkpoint", self._save)
        after_call(self._trainer, "fit", _end_verl_loop)
        heartbeats.report_as_phase(handler, "save_checkpoint", Phase.CHECKPOINT)
        heartbeats.report_as_phase(client, "infer_batch", Phase.EVAL)
        _begin_verl_training(self, client, "train_batch")

    def _count_step(self, /, *_args: Any, **_kwargs: Any) -> None:
        self.global_steps += 1
        _loop.complete_step(self.global_steps, {})

    def _save(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return _save_verl(lambda _: original(*args, **kwargs), self)


@guarded
def _find_sft_trainer(handler: Any) -> SftTrainer | None:
    """Find the trainer among the callers. Its module runs as `__main__`, so its class cannot be wrapped."""
    for frame, _ in traceback.walk_stack(None):
        owner = frame.f_locals.get("self")
        if handler.mode.name == "SPMD" and getattr(owner, "ckpt_handler", None) is handler:
            return SftTrainer(owner)
    return None


def _load_verl_sft(original: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    trainer = _find_sft_trainer(handler)
    if trainer is None:
        return original(handler, *args, **kwargs)
    trainer.begin_stage()
    with checkpoints.loading():
        step = original(handler, *args, **kwargs)
    trainer.begin_training(step)
    return step


VERL_ADAPTER = BuiltInAdapter(
    "verl",
    {
        "verl.trainer.ppo.ray_trainer": lambda module: _attach_verl(module.RayPPOTrainer),
        "verl.trainer.ppo.v1.trainer_base": lambda module: _attach_verl(module.PPOTrainer),
        "verl.utils.checkpoint.checkpoint_handler": lambda module: wrap(
            module.CheckpointHandler, "load_checkpoint", _load_verl_sft
        ),
        "verl.utils.tracking": _attach_tracking,
    },
    {"verl": "0.2"},
    on_demand_files=r"(^|/)(model|optim|extra_state)_world_size_\d+_rank_\d+\.pt$",
    pointer_files=rf"(^|/){re.escape(TRACKER_FILE)}$",
)
