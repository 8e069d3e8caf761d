"""The checkpoint API for custom scripts. It saves training state to memory, and the agent uploads it to the store.

    from ciuic import checkpoint

    completed = checkpoint.load(engine, scheduler)
    for step in range(completed + 1, steps + 1):
        ...
        checkpoint.save(step, engine, scheduler, final=step == steps)

Every rank must call `load` once and `save` after every step. The job's `spec.checkpoint` selects the steps that are saved.
Both functions do nothing if that section is absent or the script runs without an agent.

You can pass a DeepSpeed ZeRO-3 engine, which can be restored at any world size, and any objects that have `state_dict` and
`load_state_dict` and are identical on all ranks. The state of the random number generators is saved too.
"""

from __future__ import annotations

import functools
import io
import os
import pickle
import re
import signal
import sys
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Protocol

import torch

from ciuic.engine.adapter import Engine, is_engine
from ciuic.engine.device import Device, find_vendor
from ciuic.errors import RestoreError, TrainerError
from ciuic.ipc.checkpoint_directory import RESUME_ENV
from ciuic.ipc.messages import CheckpointLoaded, RankWarning, Sender
from ciuic.ipc.rank_env import ATTEMPT, RankEnv
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic.snapshots.async_writer import SnapshotWriter
from ciuic.snapshots.resharding import BUFFER_PREFIX, PARTITIONED
from ciuic.snapshots.shard_format import Shard
from ciuic.snapshots.snapshot import (
    Snapshot,
    capture_engine,
    capture_rng_state,
    is_state_finite,
    restore_engine,
    restore_rng_state,
)

from . import progress

USER_STATE_TENSOR = f"{BUFFER_PREFIX}user state"
"""The tensor with this name holds all non-engine state in `torch.save` format. The space avoids clashes with buffer names."""


class Stateful(Protocol):
    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> Any: ...


def load(*objects: Stateful) -> int:
    """Restore `objects` from the checkpoint and return the number of completed steps, or 0 if there is no checkpoint.

    The process group must be initialized. Raises RestoreError if the checkpoint does not match the objects.
    """
    checkpointer = _get_checkpointer()
    return checkpointer.load(objects) if checkpointer else 0


def save(step: int, *objects: Stateful, final: bool = False) -> None:
    """Save a checkpoint of `objects` after `step` completed steps, if one is due or `final` is true.

    If the job has been asked to stop, this function saves a checkpoint and exits the script.

    The objects may be modified as soon as the call returns. A background thread finishes the snapshot, and Python waits for it
    at exit. A script that ends with `os._exit` must pass `final=True` in its last call.
    """
    if checkpointer := _get_checkpointer():
        checkpointer.save(step, objects, final=final)


class _Checkpointer:
    def __init__(self, env: RankEnv) -> None:
        vendor = find_vendor(env)
        module = getattr(torch, vendor.device)
        device = vendor.device if vendor.device == "cpu" else f"{vendor.device}:{module.current_device()}"
        self._env = env
        self._device = Device(torch.device(device), module, vendor.backend)
        self._sender = Sender(env.messages_socket)
        self._writer = SnapshotWriter(
            env, self._device.torch, self._sender, self._report_skipped, functools.partial(progress.phase, "checkpoint")
        )
        self._stop_requested = False
        signal.signal(signal.SIGTERM, self._request_stop)
        _reset_signal_in_children(signal.SIGTERM)

    def load(self, objects: Sequence[Stateful]) -> int:
        engine, others = _split_engine(objects)
        with progress.phase("restore"):
            if engine is not None:
                engine.create_adam_state()
            _require_loadable(others)
            if self._env.restore is None:
                self._writer.prepare(self._build_snapshot(0, engine, others), _estimate_moment_bytes(others))
                return 0
            with self._writer.read() as shard:
                self._restore(shard, engine, others)
        self._sender.send(CheckpointLoaded(self._env.rank, self._env.attempt))
        return self._env.restore.step

    def save(self, step: int, objects: Sequence[Stateful], *, final: bool) -> None:
        stopping = not self._writer.all_ranks_agree(not self._stop_requested)
        if self._writer.is_due(step, final=final or stopping):
            with progress.phase("checkpoint"):
                self._write_snapshot(step, *_split_engine(objects), final=final or stopping, stopping=stopping)
        if stopping and not final:
            sys.exit(STOPPED_EXIT_CODE)

    def _write_snapshot(
        self, step: int, engine: Engine | None, others: Sequence[Stateful], *, final: bool, stopping: bool
    ) -> None:
        if engine is not None and not self._writer.all_ranks_agree(is_state_finite(engine)):
            raise TrainerError(f"step {step}: parameters or optimizer moments are not finite; no checkpoint was saved")
        if reservation := self._writer.reserve(step, final=final, stopping=stopping):
            self._writer.write(reservation, step, self._build_snapshot(step, engine, others))

    def _build_snapshot(self, step: int, engine: Engine | None, others: Sequence[Stateful]) -> Snapshot:
        train = {"step": step}
        if engine is not None:
            base = capture_engine(engine, self._device, run=None, train=train)
        else:
            generators, rng = capture_rng_state(self._device)
            digests = dict.fromkeys(PARTITIONED, 0)
            base = Snapshot(generators, {"train": train, "layout": [], "rng": rng, "digests": digests})
        file = io.BytesIO()
        torch.save(
            {
                "param_groups": _get_group_settings(engine),
                "state_dicts": [stateful.state_dict() for stateful in others],
            },
            file,
        )
        return Snapshot(
            {**base.tensors, USER_STATE_TENSOR: torch.frombuffer(file.getbuffer(), dtype=torch.uint8)}, base.state
        )

    def _restore(self, shard: Shard, engine: Engine | None, others: Sequence[Stateful]) -> None:
        if USER_STATE_TENSOR not in shard.specs:
            raise RestoreError("the checkpoint was written by the built-in trainer; choose another checkpoint.run")
        file = io.BufferedReader(_ViewReader(shard.data(USER_STATE_TENSOR)))
        saved = torch.load(file, map_location="cpu", weights_only=True)
        if (bool(shard.state["layout"]), len(saved["state_dicts"])) != (engine is not None, len(others)):
            engine_description = "an engine" if shard.state["layout"] else "no engine"
            raise RestoreError(
                f"the checkpoint has {len(saved['state_dicts'])} objects and {engine_description};"
                " pass the same objects to `load` as to `save`, or choose another checkpoint.run"
            )
        if engine is not None:
            if len(saved["param_groups"]) != len(engine.param_groups):
                raise RestoreError(
                    f"the checkpoint has {len(saved['param_groups'])} parameter groups and the optimizer has"
                    f" {len(engine.param_groups)}; undo the change or choose another checkpoint.run"
                )
            engine_specs = {name: spec for name, spec in shard.specs.items() if name != USER_STATE_TENSOR}
            with engine.release_persistent_parameters():
                restore_engine(replace(shard, specs=engine_specs), engine, self._device)
            for group, settings in zip(engine.param_groups, saved["param_groups"]):
                group.update(settings)
        elif shard.state["rng"]:  # Resharding discards the per-rank generator state.
            restore_rng_state(shard, self._device)
        for stateful, state in zip(others, saved["state_dicts"]):
            stateful.load_state_dict(state)

    def _report_skipped(self, step: int, reason: str, message: str) -> None:
        self._sender.send(RankWarning(self._env.rank, reason, f"step {step}: {message}"))

    def _request_stop(self, _signal: int, _frame: object) -> None:
        self._stop_requested = True


class _ViewReader(io.RawIOBase):
    """Reads a view of memory as a file. `io.BytesIO` would first copy all of it."""

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: len(self._data)}
        self._position = origins[whence] + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self._data[self._position : self._position + len(buffer)]
        memoryview(buffer)[: len(data)] = data
        self._position += len(data)
        return len(data)


def _reset_signal_in_children(signal_number: int) -> None:
    """Restore the default action of a signal in forked children, even if the signal arrives during the fork.

    `multiprocessing.Pool` stops its workers with SIGTERM and would wait forever if they inherited our handler.
    """

    def restore_default() -> None:
        signal.signal(signal_number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal_number})

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, {signal_number}),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal_number}),
        after_in_child=restore_default,
    )


@functools.cache
def _get_checkpointer() -> _Checkpointer | None:
    """Return this process's checkpointer, or None if there is no agent or checkpointing is disabled."""
    if ATTEMPT not in os.environ:
        return None
    if RESUME_ENV in os.environ:
        raise TrainerError(
            "ciuic.checkpoint requires checkpoint.mode: Snapshots in the job's spec; set it, and set checkpoint.memory.sizeLimit"
            " to 3 times the checkpoint size per pod, for example 24Gi"
        )
    env = RankEnv.from_environ(os.environ)
    return _Checkpointer(env) if env.checkpoint_every_steps or env.memory_every_steps else None


def _split_engine(objects: Sequence[Stateful]) -> tuple[Engine | None, list[Stateful]]:
    """Split the objects into the DeepSpeed engine, if any, and the rest, including the engine's learning rate scheduler."""
    engines = [stateful for stateful in objects if is_engine(stateful)]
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
    others = [stateful for stateful in objects if stateful is not wrapped]
    scheduler = engine.lr_scheduler  # `engine.step` advances it, even if the script never refers to it.
    if (
        scheduler is not None
        and hasattr(scheduler, "state_dict")
        and all(stateful is not scheduler for stateful in others)
    ):
        others.append(scheduler)
    return engine, others


def _estimate_moment_bytes(others: Sequence[Stateful]) -> int:
    """Return the size in bytes of the moments that Adam optimizers will allocate in their first step."""
    return sum(
        2 * parameter.numel() * parameter.element_size()
        for stateful in others
        if isinstance(stateful, torch.optim.Adam) and not stateful.state
        for group in stateful.param_groups
        for parameter in group["params"]
        if parameter.requires_grad
    )


def _require_loadable(others: Sequence[Stateful]) -> None:
    """Raise TrainerError if an object's state can be saved but not loaded with `torch.load(weights_only=True)`."""
    for stateful in others:
        file = io.BytesIO()
        torch.save(_remove_tensor_data(stateful.state_dict()), file)
        file.seek(0)
        try:
            torch.load(file, map_location="cpu", weights_only=True)
        except pickle.UnpicklingError as error:
            match = re.search(r"GLOBAL (\S+)", str(error))
            content = f"a {match[1]}" if match else "an object"
            raise TrainerError(
                f"the state_dict of {type(stateful).__name__} has {content}, which cannot be loaded safely;"
                " use only numbers, strings, lists, dicts and tensors"
            ) from error


def _remove_tensor_data(state: object) -> object:
    """Return a state dict with empty tensors in place of its plain tensors, so that serializing it copies little data."""
    if type(state) in (torch.Tensor, torch.nn.Parameter):
        return torch.empty(0)
    if isinstance(state, dict) and type(state) in (dict, OrderedDict):
        return {key: _remove_tensor_data(value) for key, value in state.items()}
    if isinstance(state, (list, tuple)) and type(state) in (list, tuple):
        return [_remove_tensor_data(item) for item in state]
    return state


def _get_group_settings(engine: Engine | None) -> list[dict[str, Any]]:
    """Return the hyperparameters of the engine's parameter groups, which learning rate schedulers need in order to resume."""
    groups = engine.param_groups if engine is not None else []
    return [{name: value for name, value in group.items() if name != "params"} for group in groups]
