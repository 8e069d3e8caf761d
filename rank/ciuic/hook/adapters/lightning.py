"""Observes and resumes Lightning's Trainer, under both of its package names.

Each call of `fit` is a stage. It begins when Lightning is about to restore, because the directory of the checkpoint
callback is only known then. One event may write several files, such as the best checkpoint and `last.ckpt`, and link or
delete others. The save therefore finishes when all callbacks have handled the event, and when the background thread has
written the files.

Lightning saves no random state and only the data position of rank 0, and it resumes a loader before it sets the
sampler's epoch. A requested or automatic save therefore has one more entry, from which `_Loop` puts each rank back
where it was. Such a save is made between two iterations of a loop, so Lightning's handling of an interrupted iteration
is turned off for it. The script's own checkpoints get no entry. `LightningState` keeps what they lack.
"""

from __future__ import annotations

import inspect
import os
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.ipc.checkpoint_directory import Scope, mask_timestamps
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..observations.findings import CauseAndRemedy
from ..patching import before_call, get_argument, guarded, log, passing_errors, replace_argument, wrap
from ..requested_saves.save_hooks import find_user_code, list_methods, list_state_hooks
from ..requested_saves.save_requests import Saver, save_requests
from ..resume.data_digest import compute_data_digest, is_dataset
from ..resume.training_facts import agree_on_training
from ..resume.training_stages import LACKS_STATE
from . import deepspeed, pytorch, saving, state_storage
from .adapter import BuiltInAdapter
from .lightning_state import LightningState

NAME = "Lightning"
POSITION_KEY = "deepseekjob_position"
REQUESTED_PREFIX = "requested-step="
_SHUFFLE = "_deepseekjob_shuffle"
_RESTORED_SHUFFLE = "_deepseekjob_restored_shuffle"
"""The attributes of a wrapped sampler with the random state from which this epoch's order was drawn, or must be
drawn."""
_NO_CALLBACK = "Lightning has no ModelCheckpoint callback that saves the full training state to a local directory."
_ENDED_BY_MODULE = ("on_train_batch_end", "on_validation_end")
_LOADERS = ("_restore_modules_and_callbacks", "restore_training_state", "_load_combined_loader_states")


class _File(NamedTuple):
    path: str
    is_resumable: bool


class _Session:
    """The state of the Trainer in this process."""

    def __init__(self) -> None:
        self.reports_saves = False
        self._has_stage = False
        self._requested: object = None
        self._resumed: str | None = None
        self._event_depth = 0
        self._written: list[_File] = []
        self._with_generated_directory: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The callbacks whose directory Lightning names after the logger's version, which is new after each start."""
        self._earlier_directories: dict[Path, Path] = {}
        """The directory that a resumed callback uses instead of each one that the script has named."""
        self._loop: _Loop | None = None

    # --- Stages ---

    def run(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        was_running = self._has_stage  # A callback may validate or test within `fit`.
        try:
            with checkpoints.loading(*_LOADERS):
                result = original(trainer, *args, **kwargs)
            if self._has_stage and not was_running:
                self._link_checkpoints()
                checkpoints.end_stage()
            return result
        finally:
            if self._has_stage and not was_running:
                self._loop = None
                save_requests.withdraw()
            self._has_stage = was_running

    def restore(self, original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Begin the stage when Lightning is about to restore, and give it the restored checkpoint."""
        requested = self._requested = get_argument(args, kwargs, 0, "checkpoint_path")
        checkpoint = self._resumed = self._begin_stage(connector.trainer, requested)
        if checkpoint is not None:
            args, kwargs = replace_argument(args, kwargs, 0, "checkpoint_path", checkpoint)
            has_choice = "weights_only" in inspect.signature(original).parameters
            if has_choice and get_argument(args, kwargs, 1, "weights_only") is None:
                # The job has saved this file, and its hyperparameters may be any objects.
                args, kwargs = replace_argument(args, kwargs, 1, "weights_only", False)
        result = original(connector, *args, **kwargs)
        if checkpoint is not None and self._loop is not None:
            loaded = getattr(connector, "_loaded_checkpoint", {})
            self._loop.state.load(checkpoint, loaded, has_position=POSITION_KEY in loaded)
            self._loop.take_position(loaded)
        if checkpoint or requested:
            checkpoints.report_load(checkpoint or requested)
        return result

    def restore_callbacks(self, original: Callable[..., Any], connector: Any, /) -> Any:
        """Restore the ranking of the checkpoints, and an early stop. Lightning saves both, but may ignore them."""
        trainer = connector.trainer
        if self._resumed is None:
            return original(connector)
        for callback in trainer.checkpoint_callbacks:
            state = connector._loaded_checkpoint.get("callbacks", {}).get(callback.state_key, {})
            saved = state.get("dirpath")
            if saved and mask_timestamps(os.path.realpath(saved)) == mask_timestamps(
                os.path.realpath(callback.dirpath)
            ):
                self._redirect(callback, saved)  # Lightning compares the two as text.
            elif saved and _is_local(callback.dirpath):
                _follow_move(state, saved, callback.dirpath)
        was_stopped = _has_stopped_early(trainer)  # An earlier stage may have used the same callback.
        result = original(connector)
        if _has_stopped_early(trainer) and not was_stopped:
            trainer.should_stop = True
        return result

    def should_remove(self, original: Callable[..., Any], callback: Any, trainer: Any, /, *args: Any) -> Any:
        """Keep to `save_top_k`.

        Lightning spares the file that it has resumed from, but the script has not asked for this one.
        """
        connector = trainer._checkpoint_connector
        with saving.replacing(connector, _ckpt_path=self._requested and connector._ckpt_path):
            return original(callback, trainer, *args)

    @guarded
    def _begin_stage(self, trainer: Any, requested: object) -> str | None:
        if any(kind.__name__ == "LearningRateFinder" for item in trainer.callbacks for kind in type(item).__mro__):
            checkpoints.resume.note_tuned_rate()
        if trainer.state.fn != "fit" or self._has_stage or _is_tuning(trainer):
            return None
        callback = _choose_callback(trainer)
        model = trainer.lightning_module
        self._has_stage = True
        self._loop = _Loop(trainer, callback, self.reports_saves)
        lost_weights = self._loop.state.script.find_obstacle(trainer.callbacks)
        facts, lacks_state = agree_on_training(
            model, lambda: _read_data_digest(trainer), trainer.world_size, lacks_state=bool(lost_weights)
        )

        def has_whole_state(checkpoint: Path) -> bool:
            if callback is not None:
                return self.reports_saves or checkpoint.suffix == ".ckpt"
            # Any other file is one that the script has saved by other means, and it must load it by them too.
            saves_weights = any(getattr(item, "save_weights_only", False) for item in trainer.checkpoint_callbacks)
            return checkpoint.suffix == ".ckpt" and not saves_weights

        is_generated = id(callback) in self._with_generated_directory
        checkpoint = checkpoints.begin_stage(
            NAME,
            None if callback is None else callback.dirpath,
            [type(model).__name__, [parameter.requires_grad for parameter in model.parameters()]],
            facts=facts,
            requested=requested,
            reports_saves=self.reports_saves and callback is not None,
            has_generated_directory=is_generated,
            # The callback has the directory of rank 0, and the other ranks may have no logger.
            base_directory=trainer.strategy.broadcast(_find_base_directory(trainer)) if is_generated else None,
            can_change_directory=True,
            has_whole_state=has_whole_state,
            obstacle=(lost_weights or LACKS_STATE) if lacks_state else None,
        )
        state_storage.declare()
        if callback is None:
            checkpoints.warn(
                _NO_CALLBACK, "Add one without save_weights_only, unless the script saves and loads checkpoints itself."
            )
        elif (directory := checkpoints.stage_directory) and directory != os.path.realpath(callback.dirpath):
            named = callback.dirpath
            for other in trainer.checkpoint_callbacks:
                if getattr(other, "dirpath", None) == named:
                    self._redirect(other, directory)
        return checkpoint

    def _redirect(self, callback: Any, directory: str) -> None:
        """Keep saving where the earlier attempt did.

        Elsewhere, a callback forgets its best checkpoints and deletes none.
        """
        named = Path(callback.dirpath).resolve()
        earlier = Path(directory).resolve()
        if named != earlier and _is_local(directory) and id(callback) not in self._with_generated_directory:
            log(f"{NAME} continues to save in {earlier} instead of {named}")
            self._earlier_directories[named] = earlier
        callback.dirpath = directory

    def _link_checkpoints(self) -> None:
        """Let the script find files such as `last.ckpt` in the directories that it has named."""
        while self._earlier_directories:
            named, earlier = self._earlier_directories.popitem()
            for path in earlier.glob("*.ckpt"):
                with suppress(OSError):  # Another rank was first, or the volume has no links.
                    named.mkdir(parents=True, exist_ok=True)
                    (named / path.name).symlink_to(os.path.relpath(path, named))

    # --- Saves ---

    def save_checkpoint(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        path = str(get_argument(args, kwargs, 0, "filepath"))
        if not _is_local(path) or not self._has_stage:
            return original(trainer, *args, **kwargs)
        is_resumable = not get_argument(args, kwargs, 1, "weights_only")
        loop = self._loop if is_resumable and self._loop is not None and self._loop.trainer is trainer else None
        checkpoints.begin_save(path)
        with checkpoints.nesting.hiding_saves():
            result = original(trainer, *args, **kwargs)
        self._written.append(_File(path, is_resumable))
        if loop is not None:
            loop.saved_step = trainer.global_step
        if not self._event_depth:
            self._finish_save(trainer)
        return result

    @guarded
    def _finish_save(self, trainer: Any) -> None:
        """Report the files that one event has written. One of them is the checkpoint, and the others accompany it."""
        files = self._written
        self._written = []
        step = trainer.global_step
        kept = sorted({*_list_best_checkpoints(trainer), *(file.path for file in files)})
        # The file that was written last has the newest state of the callbacks.
        resumable = [file for file in files if file.is_resumable and _is_in_stage_directory(file.path)][-1:]
        last_paths = (getattr(callback, "last_model_path", "") for callback in trainer.checkpoint_callbacks)
        checkpoints.report_written(*filter(None, last_paths))  # With save_last="link", nothing saves to this path.
        plugin = trainer.strategy.checkpoint_io
        defect = _find_defect(trainer)
        if resumable and self._loop is not None and self._loop.trainer is trainer:
            self._loop.state.write_apart()

        def report() -> None:
            if getattr(plugin, "_error", None) is not None:
                return
            for file in files:
                if not any(file is chosen for chosen in resumable):
                    checkpoints.finish_save(file.path, Scope.FILES)
            for file in resumable:
                others = [path for path in kept if path != file.path]
                checkpoints.finish_save(file.path, Scope.RANK, step=step, kept=others, defect=defect)
                state_storage.delete_older(step)

        # AsyncCheckpointIO has one thread, so a task that is submitted now runs after the writes.
        executor = getattr(plugin, "_executor", None)
        if executor is not None:
            executor.submit(report)
        else:
            report()

    # --- Events ---

    def call_hooks(self, original: Callable[..., Any], trainer: Any, event: str, /, *args: Any, **kwargs: Any) -> Any:
        """Observe the dispatcher of callbacks, which leaves the script's list of callbacks unchanged."""
        self._on_event(trainer, event, args)
        self._event_depth += 1
        try:
            result = original(trainer, event, *args, **kwargs)
        except BaseException:
            self._written.clear()  # The save never finishes.
            raise
        finally:
            self._event_depth -= 1
        if self._written and not self._event_depth and event not in _ENDED_BY_MODULE:
            self._finish_save(trainer)
        return result

    def call_module_hook(
        self, original: Callable[..., Any], trainer: Any, event: str, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Finish the save of an event that the module handles after the callbacks."""
        if not self._written or self._event_depth or event not in _ENDED_BY_MODULE:
            return original(trainer, event, *args, **kwargs)
        try:
            return original(trainer, event, *args, **kwargs)
        finally:
            self._finish_save(trainer)

    @guarded
    def _on_event(self, trainer: Any, event: str, args: tuple[Any, ...]) -> None:
        if event == "setup":
            for callback in trainer.checkpoint_callbacks:
                if getattr(callback, "dirpath", "") is None:
                    self._with_generated_directory[id(callback)] = callback
        elif event == "on_train_start" and not _is_tuning(trainer):
            heartbeats.begin_training(trainer, trainer.global_step)
            heartbeats.report_total_steps(getattr(trainer, "max_steps", 0))
            if self._loop is not None and self._loop.trainer is trainer:
                self._loop.offer()
                checkpoints.verification.state.check_load(trainer.optimizers[0])
        elif event == "on_train_batch_start" and heartbeats.is_owner(trainer):
            checkpoints.consume_batch(args[0])
        elif event == "on_train_batch_end" and heartbeats.is_owner(trainer):
            loss = args[0] if args else None
            if isinstance(loss, Mapping):
                loss = loss.get("loss")
            # Lightning has divided the loss by the number of batches in a step.
            pytorch.sample_loss(loss, getattr(trainer, "accumulate_grad_batches", 1))
            heartbeats.complete_batch(trainer.global_step)
        elif event in ("on_validation_batch_end", "on_test_batch_end"):
            heartbeats.refresh()
        elif event == "on_train_end":
            heartbeats.end_training()
            save_requests.withdraw()

    def follow(self, owner: object, method: str, handle: Callable[[_Loop, Callable[[], Any]], Any]) -> None:
        """Pass the calls of a method of Lightning's loops to a method of the running `_Loop`."""

        def around(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self._loop is None or self._loop.trainer is not loop.trainer:
                return original(loop, *args, **kwargs)
            return handle(self._loop, lambda: original(loop, *args, **kwargs))

        wrap(owner, method, around)


class _Loop:
    """Saves on request during one call of `fit`, and resumes from such a save."""

    def __init__(self, trainer: Any, callback: Any, reports_saves: bool) -> None:
        self.trainer = trainer
        self.saved_step: int | None = None
        """The step of the last save in the script's directory."""
        self.state = LightningState(trainer)
        self._callback = callback
        self._reports_saves = reports_saves
        self._is_offered = False
        self._step = 0
        self._resumes_within_epoch = False
        self._is_within_epoch = False
        self._has_deferred = False
        self._position: dict[str, Any] | None = None
        """This rank's part of the loaded checkpoint, until it is applied."""

    # --- Boundaries ---

    def offer(self) -> None:
        trainer = self.trainer
        if self._callback is None:
            save_requests.decline(_NO_CALLBACK, "Add one without save_weights_only.")
            return
        if not self._reports_saves or not hasattr(trainer.fit_loop, "on_iteration_done"):
            save_requests.decline("This version of Lightning resumes in an unknown way.", "Use Lightning 2.5 or later.")
            return
        limitation = _find_loader_limitation(trainer.fit_loop)
        self._resumes_within_epoch = limitation is None
        self._step = trainer.global_step
        plugin = type(_get_synchronous_plugin(trainer)).__name__
        automatic_obstacle = None
        if plugin != "TorchCheckpointIO":
            automatic_obstacle = (
                f"The plugin {plugin} may write to a place of its own.",
                "Remove it, or save more often.",
            )
        saver = Saver(
            NAME,
            self._save,
            self._save_automatically,
            lambda: _estimate_bytes(trainer) + self.state.script.estimate_bytes(),
            self._wait_for_saves,
            lambda: _list_hooks(trainer),
            allows_rank_local=True,
        )
        save_requests.offer(saver, limitation=limitation, automatic_obstacle=automatic_obstacle)
        self._is_offered = True

    def end_batch(self, original: Callable[[], Any]) -> Any:
        self.state.script.end_step()
        result = original()
        loop = self.trainer.fit_loop.epoch_loop
        if self._is_offered and not loop._num_ready_batches_reached():
            self._reach_boundary(is_within_epoch=True)
        return result

    def end_epoch(self, original: Callable[[], Any]) -> Any:
        result = original()
        trainer = self.trainer
        if (sampler := _find_wrapped_sampler(trainer)) is not None:
            setattr(sampler, _RESTORED_SHUFFLE, None)
        if self._is_offered and trainer.current_epoch != trainer.max_epochs:
            self._reach_boundary(is_within_epoch=False)
        return result

    def _reach_boundary(self, *, is_within_epoch: bool) -> None:
        trainer = self.trainer
        step = self.trainer.global_step
        if step == self._step or trainer.should_stop or 0 <= trainer.max_steps <= step:
            return
        self._step = step
        self._is_within_epoch = is_within_epoch
        if not self._resumes_within_epoch:
            save_requests.reach_boundary(step, is_resumable=_find_defect(trainer) is None)
            return
        # A request waits for the next step in two cases. The script's own save lacks the random state, and loaders
        # disagree on whether the state of a finished epoch means its end or the start of the next one.
        self._has_deferred = self.saved_step == step and not self._has_deferred
        if is_within_epoch and not self._has_deferred:
            save_requests.reach_boundary(step)

    # --- Saves ---

    def _adding_position(self) -> Any:
        """Return a context in which Lightning's checkpoints include the position of every rank. It is a collective."""
        trainer = self.trainer
        distributed = sys.modules["torch"].distributed
        loaders = trainer.fit_loop._combined_loader._state_dicts() if self._is_within_epoch else None
        # Schedulers and callbacks may read the metrics of an earlier validation.
        logged = trainer._logger_connector._callback_metrics
        metrics = {name: value.detach().cpu() for name, value in logged.items() if hasattr(value, "detach")}
        position = {"random": saving.capture_random_state(), "loaders": loaders, "metrics": metrics}
        position["shuffle"] = getattr(_find_wrapped_sampler(trainer), _SHUFFLE, None)
        ranks: list[Any] = [position] * trainer.world_size
        if trainer.world_size > 1:
            distributed.all_gather_object(ranks, position)
        connector = trainer._checkpoint_connector
        dump = connector.dump_checkpoint
        return saving.replacing(connector, dump_checkpoint=lambda *args: {**dump(*args), POSITION_KEY: ranks})

    def _save(self) -> None:
        trainer = self.trainer
        directory = Path(self._callback.dirpath)
        path = directory / f"{REQUESTED_PREFIX}{trainer.global_step}.ckpt"
        with saving.preserving_random_state(), self._adding_position():
            trainer.save_checkpoint(str(path), False)
        self._wait_for_saves()
        # No callback knows these files, so none would ever delete them.
        for earlier in directory.glob(f"{REQUESTED_PREFIX}*.ckpt"):
            if earlier != path:
                trainer.strategy.remove_checkpoint(str(earlier))

    def _wait_for_saves(self) -> None:
        plugin = self.trainer.strategy.checkpoint_io
        if (executor := getattr(plugin, "_executor", None)) is not None:
            executor.submit(saving.do_nothing).result()
            if plugin._error is not None:
                raise plugin._error

    def _save_automatically(self, directory: Path) -> Path:
        trainer = self.trainer
        strategy = self.trainer.strategy
        path = directory / f"step={trainer.global_step}.ckpt"
        plugin = _get_synchronous_plugin(trainer)
        is_asynchronous = plugin is not strategy.checkpoint_io
        with ExitStack() as stack:
            stack.enter_context(saving.preserving_random_state())
            stack.enter_context(self._adding_position())
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
            # Sharded strategies would use the path of rank 0 in all pods.
            stack.enter_context(saving.replacing(strategy, _checkpoint_io=plugin, broadcast=lambda value, *_: value))
            stack.enter_context(saving.deferring_errors())
            if (engine := getattr(strategy, "deepspeed_engine", None)) is not None:
                stack.enter_context(deepspeed.writing_pointer_last(engine))
            if not is_asynchronous:
                # Lightning's own function would first serialize everything into a new buffer.
                module = sys.modules[type(plugin).__module__]
                stack.enter_context(saving.replacing(module, _atomic_save=sys.modules["torch"].save))
            strategy.save_checkpoint(checkpoint, str(path))
        self.state.script.write(directory, trainer.global_step, **self.state.list_entries())
        return path

    # --- Resuming ---

    def take_position(self, checkpoint: dict[str, Any]) -> None:
        """Keep this rank's part of a loaded checkpoint. With another number of ranks, Lightning resumes by itself."""
        ranks = checkpoint.get(POSITION_KEY, ())
        if len(ranks) == self.trainer.world_size:
            self._position = ranks[self.trainer.global_rank]
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        batches = loop.get("epoch_loop.batch_progress", {})
        # After a save within the last batch, Lightning begins the next epoch, which an exhausted loader would leave
        # empty.
        begins_epoch = batches.get("is_last_batch") and batches["current"]["completed"] < batches["current"]["ready"]
        if self._position is not None or begins_epoch:
            loop["state_dict"].pop("combined_loader", None)

    def run(self, original: Callable[[], Any]) -> Any:
        result = original()
        self.state.end_training()
        return result

    def set_up_data(self, original: Callable[[], Any]) -> Any:
        return self.state.set_up_data(original)

    def prepare_loaders(self, original: Callable[[], Any]) -> Any:
        self.state.prepare_loaders()
        return original()

    def begin_training(self, original: Callable[[], Any]) -> Any:
        result = original()
        self.state.begin_training()
        return result

    def begin_epoch(self, original: Callable[[], Any]) -> Any:
        self.state.begin_epoch()
        if self._position is not None and self._position["loaders"] is None:
            self._finish_resume(self._position)
        return original()

    @passing_errors()  # It runs the script's loaders.
    def begin_batches(self, original: Callable[[], Any]) -> Any:
        if (position := self._position) is None:
            return self.state.begin_batches(original)
        self.state.script.put_back()
        loop = self.trainer.fit_loop
        if (sampler := _find_wrapped_sampler(self.trainer)) is not None:
            setattr(sampler, _RESTORED_SHUFFLE, position["shuffle"])
        loop._combined_loader._load_state_dicts(position["loaders"])
        iter(loop._data_fetcher)
        result = original()
        self._finish_resume(position)
        return result

    def _finish_resume(self, position: dict[str, Any]) -> None:
        self._position = None
        loop = self.trainer.fit_loop
        loop.epoch_loop.restarting = False
        for finished in (loop.epoch_loop.val_loop, loop.epoch_loop, loop):
            finished.on_iteration_done()
        metrics = {name: value.to(self.trainer.strategy.root_device) for name, value in position["metrics"].items()}
        self.trainer._logger_connector._callback_metrics.update(metrics)
        saving.restore_random_state(position["random"])


def _find_base_directory(trainer: Any) -> str:
    """Return the part of a default checkpoint directory that stays the same after a restart."""
    logger = trainer.logger
    if logger is None or logger.save_dir is None:
        return str(trainer.default_root_dir)
    if not any(kind.__name__ in ("CSVLogger", "TensorBoardLogger") for kind in type(logger).__mro__):
        return str(logger.save_dir)  # A tracking service may generate both the name and the version.
    version = logger.version if isinstance(logger.version, str) else ""  # These loggers generate only numbers.
    return str(Path(logger.save_dir, str(logger.name), version))


def _read_data_digest(trainer: Any) -> str:
    """Return the digest of the loaders that `fit` was given, or of the datasets that `train_dataloader` names.

    Lightning calls that method only after the restore, and a call of ours could draw random numbers.
    """
    source = trainer.fit_loop._data_source
    data = source.instance
    if source.is_module():
        if find_user_code(list_methods([trainer.datamodule], "load_state_dict")):
            return ""  # The checkpoint may bring back the split.
        names = inspect.unwrap(getattr(data, source.name)).__code__.co_names
        data = [value for name, value in sorted(vars(data).items()) if name in names]
        data = [value.get("train") if isinstance(value, dict) else value for value in data]
    elif isinstance(data, dict):
        data = list(data.values())
    return compute_data_digest(*filter(is_dataset, data if isinstance(data, (list, tuple)) else [data]))


def _find_wrapped_sampler(trainer: Any) -> Any:
    """Return the object through which Lightning divides a custom sampler among the ranks, or None."""
    with suppress(AttributeError, IndexError):
        loader = trainer.fit_loop._combined_loader.flattened[0]
        wrapper = (getattr(loader.batch_sampler, "sampler", None) or loader.sampler).dataset
        return wrapper if hasattr(wrapper, "_sampler_list") else None
    return None


def _shuffle(original: Callable[..., Any], wrapper: Any, /) -> Any:
    """Draw an epoch's order repeatably. The wrapper hides its sampler's state from the loader that would save it."""
    generator = getattr(wrapper._sampler, "generator", None)
    restored = getattr(wrapper, _RESTORED_SHUFFLE, None)
    if not isinstance(generator, sys.modules["torch"].Generator):
        generator = None
    with ExitStack() as stack:
        if restored is not None:
            stack.enter_context(saving.preserving_random_state())
            saving.restore_random_state(restored["random"])
            if generator is not None:
                generator.set_state(restored["generator"].cpu())
        state = None if generator is None else generator.get_state()
        setattr(wrapper, _SHUFFLE, {"random": saving.capture_random_state(), "generator": state})
        return original(wrapper)


def _follow_move(state: dict[str, Any], old: str, new: str) -> None:
    """Give a checkpoint callback's saved state its new paths, if its files have moved to the directory `new`."""

    def move(value: Any) -> Any:
        if isinstance(value, dict):
            return {move(key): item for key, item in value.items()}
        is_path = isinstance(value, str) and f"{value}/".startswith(f"{old}/")
        return new + value.removeprefix(old) if is_path else value

    paths = filter(None, (state.get("best_model_path"), state.get("last_model_path")))
    if any(Path(move(path)).exists() and move(path) != path for path in paths):
        state.update({key: move(value) for key, value in state.items()})


def _has_stopped_early(trainer: Any) -> bool:
    states = [callback.state_dict() for callback in trainer.early_stopping_callbacks]
    return any(state.get("stopped_epoch") or state.get("stopping_reason") for state in states)


@guarded
def _find_defect(trainer: Any) -> CauseAndRemedy | None:
    """Return why a resume from the current step would be inexact, or None if no such cause is known."""
    loop = trainer.fit_loop.epoch_loop
    batches = loop.batch_progress.current
    if not batches.ready or 0 <= trainer.max_steps <= trainer.global_step:
        return None
    if not loop._num_ready_batches_reached():
        return _find_loader_limitation(trainer.fit_loop)
    if batches.completed < batches.ready and any(getattr(item, "monitor", None) for item in trainer.callbacks):
        return (
            "Lightning skips the end of an epoch after a save in its last batch, so callbacks miss that epoch's"
            " metrics.",
            "Choose an every_n_train_steps that does not fall on the last batch of an epoch, or use every_n_epochs.",
        )
    return None


def _find_loader_limitation(fit_loop: Any) -> CauseAndRemedy | None:
    """Return the cause and the remedy if the position within an epoch cannot be restored."""
    loaders = fit_loop._combined_loader.flattened
    effect = "so only a save at the end of an epoch resumes without repeating or skipping data."
    if not all(hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") for loader in loaders):
        return (
            f"Lightning cannot restore the position of a plain DataLoader, {effect}",
            "Use a loader with state_dict and load_state_dict, such as StatefulDataLoader of torchdata.",
        )
    if len(loaders) > 1:
        return f"Lightning cannot restore the position of several training loaders, {effect}", "Use one loader."
    sampler = getattr(loaders[0], "sampler", None)
    if type(sampler).__module__.startswith("torch.") and hasattr(sampler, "generator"):
        return f"The loader cannot restore the order of {type(sampler).__name__}, {effect}", "Use shuffle=True instead."
    if fit_loop._data_fetcher.length is None:
        return f"Lightning reads one batch ahead from a loader without a length, {effect}", "Give the dataset a length."
    return None


def _get_synchronous_plugin(trainer: Any) -> Any:
    plugin = trainer.strategy.checkpoint_io
    return plugin.checkpoint_io if hasattr(plugin, "_executor") else plugin


def _list_hooks(trainer: Any) -> Iterator[object]:
    """Yield what `dump_checkpoint` and the strategy's save call, if it may have side effects."""
    model = trainer.lightning_module
    strategy = trainer.strategy
    loaders = trainer.fit_loop._combined_loader.flattened
    owners = (model, trainer.precision_plugin, strategy)
    # Their `state_dict` exists only to describe them for a resume. That of a model may also swap or gather weights.
    yield from list_methods((trainer.datamodule, *trainer.callbacks), "on_save_checkpoint")
    yield from list_methods(
        owners, "on_save_checkpoint", "save_checkpoint", "lightning_module_state_dict", "optimizer_state"
    )
    data = [getattr(loader, name, None) for loader in loaders for name in ("dataset", "sampler", "batch_sampler")]
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
    yield from list_state_hooks(*owners, *trainer.optimizers, *schedulers, *loaders, *data)


def _estimate_bytes(trainer: Any) -> int:
    model = trainer.lightning_module
    strategy = trainer.strategy
    names = " ".join(base.__name__ for base in type(strategy).__mro__)
    scale = trainer.world_size if "FSDPStrategy" in names else 1  # Its parameters show only their local part.
    weights, optimizer = saving.measure_model_bytes(model, scale)
    main_rank_bytes = weights + optimizer
    shared_bytes = 0
    is_distributed = getattr(strategy, "_save_distributed_checkpoint", False)
    if "DeepSpeedStrategy" in names or is_distributed or getattr(strategy, "_state_dict_type", None) == "sharded":
        main_rank_bytes = weights
        shared_bytes = (weights + optimizer) // trainer.world_size
    return int(saving.SMALL_FILES_BYTES + shared_bytes + (main_rank_bytes if trainer.is_global_zero else 0))


def _is_local(path: object) -> bool:
    return path is not None and "://" not in str(path)


def _is_in_stage_directory(path: str) -> bool:
    directory = checkpoints.stage_directory
    return directory is None or Path(path).resolve().is_relative_to(directory)


def _is_tuning(trainer: Any) -> bool:
    """Return whether the Tuner runs `fit` only to find a learning rate or a batch size."""
    return any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks)


def _choose_callback(trainer: Any) -> Any:
    """Return the callback whose checkpoints the job resumes from.

    One that saves only improvements is the last choice.
    """
    usable = [
        callback
        for callback in trainer.checkpoint_callbacks
        if _is_local(getattr(callback, "dirpath", None)) and not getattr(callback, "save_weights_only", False)
    ]
    regular = [item for item in usable if getattr(item, "save_last", None) or not getattr(item, "monitor", None)]
    return next(iter(regular or usable), None)


def _list_best_checkpoints(trainer: Any) -> list[str]:
    paths: set[str] = set()
    for callback in trainer.checkpoint_callbacks:
        with suppress(AttributeError):
            paths.update(callback.best_k_models, [callback.best_model_path])
    return sorted(str(path) for path in paths if path and _is_local(path))


def _report_logged(connector: Any, metrics: Mapping[str, Any], *_args: Any, **_kwargs: Any) -> None:
    """Report what `self.log` sends to the loggers.

    Lightning is about to read the same tensors, so this adds no wait.
    """
    trainer = connector.trainer
    tensor = sys.modules["torch"].Tensor
    if trainer.is_global_zero and not _is_tuning(trainer):
        scalars = {
            name: value.item() for name, value in metrics.items() if type(value) is tensor and value.numel() == 1
        }
        heartbeats.report_values({**metrics, **scalars})


def _attach(module: Any) -> None:
    session = _Session()
    trainer = module.Trainer
    call = getattr(module, "call", None)
    connector = getattr(module, "_CheckpointConnector", None)
    has_events = checkpoints.findings.require(NAME, call, "_call_callback_hooks")
    session.reports_saves = checkpoints.findings.require(NAME, trainer, "save_checkpoint") and has_events
    checkpoints.findings.require(NAME, connector, "_restore_modules_and_callbacks")
    wrap(trainer, "_run", session.run)
    wrap(connector, "_restore_modules_and_callbacks", session.restore)
    wrap(connector, "restore_callbacks", session.restore_callbacks)
    callbacks = sys.modules.get(module.__name__.replace("trainer.trainer", "callbacks"))
    wrap(getattr(callbacks, "ModelCheckpoint", None), "_should_remove_checkpoint", session.should_remove)
    wrap(call, "_call_callback_hooks", session.call_hooks)
    wrap(call, "_call_lightning_module_hook", session.call_module_hook)
    before_call(getattr(module, "_LoggerConnector", None), "log_metrics", _report_logged)
    fit_loop = getattr(module, "_FitLoop", None)
    epoch_loop = getattr(sys.modules.get(getattr(fit_loop, "__module__", "")), "_TrainingEpochLoop", None)
    session.follow(fit_loop, "run", _Loop.run)
    session.follow(fit_loop, "setup_data", _Loop.set_up_data)
    session.follow(fit_loop, "_load_combined_loader_states", _Loop.prepare_loaders)
    session.follow(fit_loop, "on_run_start", _Loop.begin_training)
    session.follow(fit_loop, "on_advance_start", _Loop.begin_epoch)
    session.follow(fit_loop, "on_advance_end", _Loop.end_epoch)
    session.follow(epoch_loop, "on_run_start", _Loop.begin_batches)
    session.follow(epoch_loop, "on_advance_end", _Loop.end_batch)
    if session.reports_saves:
        wrap(trainer, "save_checkpoint", session.save_checkpoint)
    heartbeats.report_as_phase(trainer, "save_checkpoint", Phase.CHECKPOINT)
    heartbeats.report_as_phase(getattr(module, "_EvaluationLoop", None), "run", Phase.EVAL)


def _attach_sampler(module: Any) -> None:
    wrap(module._DatasetSamplerWrapper, "reset", _shuffle)


ADAPTER = BuiltInAdapter(
    "lightning",
    {
        "lightning.pytorch.trainer.trainer": _attach,
        "pytorch_lightning.trainer.trainer": _attach,
        "lightning.fabric.utilities.distributed": _attach_sampler,
        "lightning_fabric.utilities.distributed": _attach_sampler,
    },
    {"lightning": "2.2", "pytorch-lightning": "2.2"},
    framework=NAME,
    private_files=state_storage.PRIVATE_FILES,
    group_timeouts=dict.fromkeys(("lightning", "lightning_fabric", "pytorch_lightning"), timedelta(minutes=30)),
    trusted_packages=("lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities"),
)
