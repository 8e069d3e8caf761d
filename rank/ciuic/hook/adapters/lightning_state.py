"""Adds each rank's `ScriptState` and random state to Lightning's checkpoints, and applies them in an injected resume.

They are one more entry of the checkpoint, which Lightning ignores. A file beside it would disturb the scripts that list
their checkpoints.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..checkpoints import checkpoints
from ..patching import guarded
from . import saving
from .script_state import Conventions, ScriptState

STATE_KEY = "deepseekjob_state"
_CONVENTIONS = Conventions(("on_train_batch_end", "on_before_zero_grad"), "state_dict", "on_save_checkpoint")


class LightningState:
    """What Lightning does not save during one call of `fit`."""

    def __init__(self, trainer: Any) -> None:
        self.script = ScriptState(_CONVENTIONS, trainer.world_size)
        self._trainer = trainer
        self._has_begun = False
        self._added: dict[str, str] = {}
        """A summary of the states in each file of the last saved step."""
        self._added_step = 0
        self._random: Any = None
        """The loaded random state, until the first epoch begins."""
        self._must_shuffle = False

    # --- Saving ---

    @contextmanager
    def adding(self, path: str) -> Iterator[None]:
        """Add the states to the checkpoint that a block dumps."""
        connector = self._trainer._checkpoint_connector
        dump = connector.dump_checkpoint

        def dump_with_states(*args: Any, **kwargs: Any) -> Any:
            checkpoint = dump(*args, **kwargs)
            if (states := self._gather()) is not None:
                if self._added_step != self._trainer.global_step:
                    self._added, self._added_step = {}, self._trainer.global_step
                self._added[path] = _summarize(states)
                checkpoint[STATE_KEY] = states
            return checkpoint

        with saving.replacing(connector, dump_checkpoint=dump_with_states):
            yield

    @guarded
    def _gather(self) -> dict[int, Any] | None:
        trainer = self._trainer
        if trainer.interrupted and trainer.world_size > 1 and not trainer.received_sigterm:
            return None  # After an error, the other ranks do not come.
        return self.script.gather(trainer.global_step, random=saving.capture_random_state())

    @guarded
    def plan_update(self, path: str) -> Callable[[], object] | None:
        """Return a function that updates a written checkpoint, if later hooks of its event have changed the states.

        Every rank must call this. A resume does not repeat those hooks.
        """
        states = self._gather()
        if states is None or not self._trainer.is_global_zero or self._added.get(path) in (None, _summarize(states)):
            return None
        return lambda: _replace_states(Path(path).resolve(), states)

    # --- Resuming ---

    @guarded
    def load(self, checkpoint: Mapping[str, Any], *, has_position: bool) -> None:
        """Keep the states of a loaded checkpoint. One with a position has its random state there."""
        states = checkpoint.get(STATE_KEY, {})
        self.script.load(states)
        own = states.get(self._trainer.global_rank)
        if own and own["world_size"] == self._trainer.world_size and checkpoints.resume.injected and not has_position:
            self._random = own["random"]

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


def _summarize(states: Mapping[int, Any]) -> str:
    return repr([(state["objects"], state["trainable"]) for state in states.values()])


@guarded
def _replace_states(path: Path, states: Mapping[int, Any]) -> None:
    """Write a checkpoint again with other states. One that is a directory of shards keeps those of its dump."""
    if not path.is_file():
        return
    torch: Any = sys.modules["torch"]
    copy = path.with_name(f".{path.name}.tmp")
    try:
        # Without the hook's wrappers, which would report a resume and another save.
        checkpoint = inspect.unwrap(torch.load)(str(path), map_location="cpu", weights_only=False, mmap=True)
        inspect.unwrap(torch.save)({**checkpoint, STATE_KEY: states}, copy)
        copy.replace(path)
    finally:
        copy.unlink(missing_ok=True)
