"""Keeps each rank's `ScriptState` and random state with Lightning's checkpoints, and applies them in a resume.

The random state also comes back if the script resumes by itself. It has its first seed again, and would otherwise
repeat its first shuffles.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..checkpoints import checkpoints
from ..patching import guarded
from ..requested_saves.save_hooks import find_user_code, list_methods
from ..resume.data_digest import is_dataset
from ..resume.data_state import list_datasets, read_values
from . import saving
from .script_state import Conventions, ScriptState

STATE_KEY = "deepseekjob_state"
"""Stored checkpoints may have the states of all ranks in this entry."""
_CONVENTIONS = Conventions(("on_train_batch_end", "on_before_zero_grad"), "state_dict", "on_save_checkpoint")
_DATA_MODULE = "data module"


class LightningState:
    """What Lightning does not save during one call of `fit`."""

    def __init__(self, trainer: Any) -> None:
        self.script = ScriptState(_CONVENTIONS, trainer.world_size, self._list_data)
        self._trainer = trainer
        self._has_begun = False
        self._random: Any = None
        """The loaded random state, until the first epoch begins."""
        self._must_shuffle = False
        self._reload: dict[str, Any] | None = None
        """The epoch in which Lightning has last made the loaders, and the data module's values at that time."""

    def _list_data(self) -> Iterator[tuple[str, Any]]:
        trainer = self._trainer
        module = trainer.datamodule
        if module is not None and not find_user_code(list_methods([module], "load_state_dict")):
            yield _DATA_MODULE, module
        for name, loop in (("train", trainer.fit_loop), ("validation", trainer.fit_loop.epoch_loop.val_loop)):
            yield from list_datasets(name, getattr(loop._combined_loader, "flattened", None))
            # Lightning may set up the loaders for validation only after some epochs.
            source = loop._data_source
            for key, value in vars(source.instance).items() if source.is_module() else [("given", source.instance)]:
                if is_dataset(value):
                    yield from list_datasets(f"{name} {key}", value)

    # --- Saving ---

    def list_entries(self) -> dict[str, Any]:
        return {"random": saving.capture_random_state(), "reload": self._reload}

    def write_apart(self) -> None:
        """Keep the states for a checkpoint of the script. Call this after all hooks of the event that has saved it."""
        trainer = self._trainer
        is_alone = trainer.interrupted and not trainer.received_sigterm
        self.script.write_apart(trainer.global_step, is_alone=is_alone, **self.list_entries())

    # --- Resuming ---

    def load(self, path: str, checkpoint: Mapping[str, Any], *, has_position: bool) -> None:
        """Keep the states of a loaded checkpoint. One with a position has its random state there."""
        self.script.read(Path(path), checkpoint["global_step"], checkpoint.get(STATE_KEY))
        if self.script.entries.get("world_size") == self._trainer.world_size and not has_position:
            self._random = self.script.entries.get("random")

    def set_up_data(self, original: Callable[[], Any]) -> Any:
        """Let Lightning make the loaders if they are due. A resume makes them from the values that they had."""
        trainer = self._trainer
        loop = trainer.fit_loop
        interval = trainer.reload_dataloaders_every_n_epochs
        if not interval or trainer.datamodule is None:  # The loaders then stay as they were made at the start.
            return original()
        last = self.script.entries.get("reload") if self._reload is None and checkpoints.resume.injected else None
        is_between_reloads = last is not None and trainer.current_epoch - last["epoch"] < interval
        if last is not None:
            changed = self.script.data.saved.get(_DATA_MODULE, {})
            earlier = {name: value for name, value in last["values"].items() if name in changed}
            vars(trainer.datamodule).update({**changed, **earlier} if is_between_reloads else changed)
        values = read_values(trainer.datamodule)
        result = original()
        if last is not None and is_between_reloads:
            loop._last_train_dl_reload_epoch = last["epoch"]
        if self._reload is None or self._reload["epoch"] != loop._last_train_dl_reload_epoch:
            self._reload = {"epoch": loop._last_train_dl_reload_epoch, "values": values}
        return result

    @guarded
    def prepare_loaders(self) -> None:
        """Restore the datasets before their first workers start. Persistent ones have never seen a later value."""
        loaders = self._trainer.fit_loop._combined_loader.flattened
        if not self._has_begun and not any(getattr(loader, "persistent_workers", False) for loader in loaders):
            self.script.data.put_back(list_datasets("train", loaders))

    @guarded
    def begin_training(self) -> None:
        """Describe the objects after the start-of-training hooks, and restore them unless an epoch is continued."""
        trainer = self._trainer
        self._has_begun = True
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        foreign = [trainer, trainer.model, trainer.datamodule, *trainer.optimizers, *schedulers, *trainer.loggers]
        # Lightning restores its checkpoint callbacks, and they change while they save.
        callbacks = [item for item in trainer.callbacks if item not in trainer.checkpoint_callbacks]
        self.script.begin(trainer.lightning_module, callbacks, foreign)
        loop = trainer.fit_loop.epoch_loop
        if not loop.batch_progress.current.ready or loop._num_ready_batches_reached():
            self.script.put_back()

    @guarded
    def end_training(self) -> None:
        """Restore the objects of a finished training, for which Lightning calls no hook of the loop."""
        if not self._has_begun:
            self.begin_training()
        self.script.put_back()

    @guarded
    def begin_epoch(self) -> None:
        if self._random is not None:
            saving.restore_random_state(self._random)
            self._random = None
            self._must_shuffle = True
        self.script.data.follow()

    def begin_batches(self, original: Callable[[], Any]) -> Any:
        """Run the beginning of an epoch's batches, and draw their order from the restored random state.

        A resumed Lightning has made its iterator with the random state of the script's start.
        """
        self.script.put_back()  # Older versions have just repeated `on_train_epoch_start`.
        if not self._must_shuffle:
            return original()
        self._must_shuffle = False
        loop = self._trainer.fit_loop
        loaders, fetcher = loop._combined_loader, loop._data_fetcher
        iterator = loaders._iterator
        result = original()
        # Another iterator would lose the position of a stateful loader, or the batch that was read ahead of a stream.
        is_plain = fetcher.length is not None and not any(hasattr(item, "state_dict") for item in loaders.flattened)
        if is_plain and loaders._iterator is iterator and not loop.epoch_loop.done:
            with saving.replacing(fetcher, fetched=fetcher.fetched):
                iter(fetcher)
        return result
