"""The checkpoint API for custom scripts. It saves training state to memory, and the agent uploads it to S3.

    from ciuic_trainer import checkpoint

    completed = checkpoint.load(engine, scheduler)
    for step in range(completed + 1, steps + 1):
        ...
        checkpoint.save(step, engine, scheduler, final=step == steps)

Every rank must call `load` once and `save` after every step. The job's `spec.checkpoint` selects the steps that are saved.
Both functions do nothing if that section is absent or the script runs without an agent.

You can pass a DeepSpeed ZeRO-3 engine, which can be restored at any world size, and any objects that have `state_dict` and
`load_state_dict` and are identical on all ranks. The state of the random number generators is saved too.
"""

import functools
import io
import os
import pickle
import re
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Protocol

import msgspec
import torch

from ciuic_api.wire.messages import STOPPED_EXIT_CODE
from ciuic_trainer.checkpointing.resharding import BUFFER, PARTITIONED
from ciuic_trainer.checkpointing.shard_format import Shard
from ciuic_trainer.ipc.messages import Record, Sender
from ciuic_trainer.ipc.rank_env import ATTEMPT, RankEnv
from ciuic_trainer.train.base.device import Device, vendor_of
from ciuic_trainer.train.base.errors import RestoreError, TrainerError
from ciuic_trainer.train.checkpoints.async_writer import Copying
from ciuic_trainer.train.checkpoints.state import (
    Snapshot,
    TrainState,
    finite,
    random_generators,
    restore,
    restore_random_generators,
    snapshot,
)
from ciuic_trainer.train.engine.adapter import Engine, is_engine

from . import progress

OTHERS = f"{BUFFER}user state"
"""The tensor with this name holds all non-engine state in `torch.save` format. The space avoids clashes with buffer names."""


class Stateful(Protocol):
    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> Any: ...


def load(*objects: Stateful) -> int:
    """Restore `objects` from the checkpoint and return the number of completed steps, or 0 if there is no checkpoint.

    The process group must be initialized. Raises RestoreError if the checkpoint does not match the objects.
    """
    script = _script()
    return script.load(objects) if script else 0


def save(step: int, *objects: Stateful, final: bool = False) -> None:
    """Save a checkpoint of `objects` after `step` completed steps, if one is due or `final` is true.

    If the job has been asked to stop, this function saves a checkpoint and exits the script.

    The objects may be modified as soon as the call returns. A background thread finishes the snapshot, and Python waits for it
    at exit. A script that ends with `os._exit` must pass `final=True` in its last call.
    """
    if script := _script():
        script.save(step, objects, final=final)


class _Script:
    def __init__(self, env: RankEnv) -> None:
        vendor = vendor_of(env)
        module = torch.get_device_module(vendor.device)
        device = vendor.device if vendor.device == "cpu" else f"{vendor.device}:{module.current_device()}"
        self._env = env
        self._device = Device(torch.device(device), module, vendor.backend)
        self._sender = Sender(env.messages_socket)
        self._copying = Copying(
            env, self._device.torch, self._sender, self._skipped, functools.partial(progress.phase, "checkpoint")
        )
        self._asked_to_stop = False
        signal.signal(signal.SIGTERM, self._ask_to_stop)
        _keep_from_children(signal.SIGTERM)

    def load(self, objects: Sequence[Stateful]) -> int:
        engine, others = _sorted(objects)
        with progress.phase("restore"):
            if engine is not None:
                engine.create_adam_state()
            _require_readable(others)
            self._copying.prepare(self._snapshot(0, engine, others), growth_bytes=_moments_to_come(others))
            if self._env.restore is None:
                return 0
            with self._copying.read(self._env.restore) as shard:
                self._restore(shard, engine, others)
        return self._env.restore.step

    def save(self, step: int, objects: Sequence[Stateful], *, final: bool) -> None:
        stopping = not self._copying.all(not self._asked_to_stop)
        if self._copying.due(step, final=final or stopping):
            with progress.phase("checkpoint"):
                self._copy(step, *_sorted(objects), final=final or stopping, stopping=stopping)
        if stopping and not final:
            sys.exit(STOPPED_EXIT_CODE)

    def _copy(
        self, step: int, engine: Engine | None, others: Sequence[Stateful], *, final: bool, stopping: bool
    ) -> None:
        if engine is not None and not self._copying.all(finite(engine)):
            raise TrainerError(f"step {step}: parameters or optimizer moments are not finite; no checkpoint was saved")
        if copy := self._copying.reserve(step, final=final, stopping=stopping):
            self._copying.write(copy, step, self._snapshot(step, engine, others))

    def _snapshot(self, step: int, engine: Engine | None, others: Sequence[Stateful]) -> Snapshot:
        train = TrainState(step=step)
        if engine is not None:
            kept = snapshot(engine, train, self._device, run=None)
        else:
            generators, rng = random_generators(self._device)
            digests = dict.fromkeys(PARTITIONED, 0)
            kept = Snapshot(
                generators, {"train": msgspec.to_builtins(train), "layout": [], "rng": rng, "digests": digests}
            )
        file = io.BytesIO()
        torch.save({"param_groups": _rates(engine), "state_dicts": [one.state_dict() for one in others]}, file)
        return Snapshot({**kept.tensors, OTHERS: torch.frombuffer(file.getbuffer(), dtype=torch.uint8)}, kept.state)

    def _restore(self, shard: Shard, engine: Engine | None, others: Sequence[Stateful]) -> None:
        if OTHERS not in shard.specs:
            raise RestoreError("the checkpoint was written by the built-in trainer; choose another checkpoint.run")
        saved = torch.load(io.BytesIO(shard.data(OTHERS)), map_location="cpu", weights_only=True)
        if (bool(shard.state["layout"]), len(saved["state_dicts"])) != (engine is not None, len(others)):
            engine_description = "an engine" if shard.state["layout"] else "no engine"
            raise RestoreError(
                f"the checkpoint has {len(saved['state_dicts'])} objects and {engine_description};"
                " pass the same objects to `load` as to `save`, or choose another checkpoint.run"
            )
        if engine is not None:
            kept = {name: spec for name, spec in shard.specs.items() if name != OTHERS}
            with engine.release_persistent_parameters():
                restore(replace(shard, specs=kept), engine, self._device, run=None)
            for group, rates in zip(engine.param_groups, saved["param_groups"], strict=True):
                group.update(rates)
        elif shard.state["rng"]:  # Resharding discards the per-rank generator state.
            restore_random_generators(shard, self._device)
        for one, state in zip(others, saved["state_dicts"], strict=True):
            one.load_state_dict(state)

    def _skipped(self, step: int, reason: str, message: str) -> None:
        self._sender.send(Record(self._env.rank, reason, f"step {step}: {message}"))

    def _ask_to_stop(self, _signal: int, _frame: object) -> None:
        self._asked_to_stop = True


def _keep_from_children(number: int) -> None:
    """Restore the default action of a signal in forked children, even if the signal arrives during the fork.

    `multiprocessing.Pool` stops its workers with SIGTERM and would wait forever if they inherited our handler.
    """

    def end_by_it() -> None:
        signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, {number}),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, {number}),
        after_in_child=end_by_it,
    )


@functools.cache
def _script() -> _Script | None:
    """Return this process's checkpointer, or None if there is no agent or checkpointing is disabled."""
    if ATTEMPT not in os.environ:
        return None
    env = RankEnv.from_environ(os.environ)
    return _Script(env) if env.checkpoint_every_steps or env.memory_every_steps else None


def _sorted(objects: Sequence[Stateful]) -> tuple[Engine | None, list[Stateful]]:
    """Split the objects into the DeepSpeed engine, if any, and the rest, including the engine's learning rate scheduler."""
    engines = [one for one in objects if is_engine(one)]
    if not engines:
        return None, list(objects)
    (wrapped,) = engines
    engine = Engine(wrapped)
    if engine.zero_stage != 3:
        raise TrainerError(f"the engine has ZeRO stage {engine.zero_stage}; only stage 3 can be checkpointed")
    if not isinstance(engine.base_optimizer, torch.optim.Adam):
        kind = type(engine.base_optimizer).__name__
        raise TrainerError(
            f"the engine's optimizer is {kind}, but only torch.optim.AdamW and Adam can be checkpointed;"
            ' set "torch_adam": true in optimizer.params of the DeepSpeed configuration'
        )
    others = [one for one in objects if one is not wrapped]
    scheduler = engine.lr_scheduler  # `engine.step` advances it, even if the script never refers to it.
    if scheduler is not None and hasattr(scheduler, "state_dict") and all(one is not scheduler for one in others):
        others.append(scheduler)
    return engine, others


def _moments_to_come(others: Sequence[Stateful]) -> int:
    """Return the size in bytes of the moments that Adam optimizers will allocate in their first step."""
    return sum(
        2 * parameter.nbytes
        for one in others
        if isinstance(one, torch.optim.Adam) and not one.state
        for group in one.param_groups
        for parameter in group["params"]
        if parameter.requires_grad
    )


def _require_readable(others: Sequence[Stateful]) -> None:
    """Raise TrainerError if an object's state can be saved but not loaded with `torch.load(weights_only=True)`."""
    for one in others:
        file = io.BytesIO()
        torch.save(one.state_dict(), file)
        file.seek(0)
        try:
            torch.load(file, map_location="cpu", weights_only=True)
        except pickle.UnpicklingError as error:
            found = re.search(r"GLOBAL (\S+)", str(error))
            content = f"a {found[1]}" if found else "an object"
            raise TrainerError(
                f"the state_dict of {type(one).__name__} has {content}, which cannot be loaded safely;"
                " use only numbers, strings, lists, dicts and tensors"
            ) from error


def _rates(engine: Engine | None) -> list[dict[str, Any]]:
    """Return the hyperparameters of the engine's parameter groups, which learning rate schedulers need in order to resume."""
    groups = engine.param_groups if engine is not None else []
    return [{name: value for name, value in group.items() if name != "params"} for group in groups]
