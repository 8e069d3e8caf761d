"""Injects faults into real ranks. Pass a function as `patch` to Job.start to run it in each rank before training."""

import importlib
import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ciuic_api.chaos import Chaos
from ciuic_trainer.ipc import fault_injection

POISONED_MODULE = "model.layers.1.mlp"
DRIFTING_BUFFER = "model.layers.1.mlp.gate.e_score_correction_bias"
POISONED_PARAMETER = "model.layers.1.self_attn.o_proj.weight"


def poison_sample(folder: Path, sample: int, blacklist_limit: int | None = None) -> None:
    """Make one module overflow whenever it processes `sample`. `exclusion_limit` overrides the limit on excluded samples."""
    if blacklist_limit is not None:
        monitor: Any = importlib.import_module("ciuic_trainer.train.anomaly_monitor")
        monitor.BLACKLIST_LIMIT, monitor.BAD_MICRO_BATCHES = blacklist_limit, 0
    from ciuic_trainer.train.data.dataset import Split, TokenSplit
    from ciuic_trainer.train.data.sources import LocalFiles

    loop: Any = importlib.import_module("ciuic_trainer.train.trainer")
    build = loop.build_engine

    def build_engine(training: Any, *arguments: Any) -> Any:
        import torch

        row = TokenSplit([LocalFiles(folder)], Split.TRAIN, training.sequence_length)[sample]
        wanted = torch.tensor(row[:-1].astype("int64"))
        engine = build(training, *arguments)
        used = {"now": False}

        def see(_module: Any, _args: Any, kwargs: Any) -> None:
            used["now"] = bool((kwargs["input_ids"] == wanted).all(dim=1).any())

        def overflow(_module: Any, _inputs: Any, output: Any) -> Any:
            return output * float("inf") if used["now"] else output

        engine.module.register_forward_pre_hook(see, with_kwargs=True)
        engine.module.get_submodule(POISONED_MODULE).register_forward_hook(overflow)
        return engine

    loop.build_engine = build_engine


def compute_wrong(rank: int) -> None:
    """Make every loss of one rank NaN, as a faulty device would."""
    step: Any = importlib.import_module("ciuic_trainer.train.step")
    losses = step.token_losses

    def token_losses(*arguments: Any) -> Any:
        return losses(*arguments) * (float("nan") if int(os.environ["RANK"]) == rank else 1.0)

    step.token_losses = token_losses


def at_steps(faults: Mapping[int, str]) -> None:
    """Inject the named fault at each given step, counted from the start of the attempt."""
    stepper = importlib.import_module("ciuic_trainer.train.step").Stepper
    original, made = stepper.make, {"steps": 0}

    def make(self: Any, *arguments: Any) -> Any:
        made["steps"] += 1
        with _FAULTS[faults.get(made["steps"], "none")](self):
            return original(self, *arguments)

    stepper.make = make


def judged_at_once(faults: Mapping[int, str]) -> None:
    """Inject faults and diagnose the first bad step. In a test's small window, two spikes would mask the third."""
    monitor: Any = importlib.import_module("ciuic_trainer.train.anomaly_monitor")
    monitor.SKIPS_ALLOWED = 0
    at_steps(faults)


def print_places(then: Mapping[int, str]) -> None:
    """Print the data cursor of each step, and inject the given faults."""
    at_steps(then)
    stepper = importlib.import_module("ciuic_trainer.train.step").Stepper
    original = stepper.make

    def make(self: Any, order: Any, cursor: int, *arguments: Any) -> Any:
        print(f"\nPLACE {cursor}", flush=True)
        return original(self, order, cursor, *arguments)

    stepper.make = make


def poison_before_saving() -> None:
    checkpoints = importlib.import_module("ciuic_trainer.train.checkpoints.manager").Checkpoints
    save = checkpoints.save

    def poisoned(self: Any, *arguments: Any, **options: Any) -> None:
        _poison_weight(self._engine, self._env.rank)
        save(self, *arguments, **options)

    checkpoints.save = poisoned


def dies_before_its_copy(rank: int, step: int, gradients: float) -> None:
    """Kill one rank just before it writes the snapshot of `step`. Scaling the gradients gives each attempt a distinct state."""
    copying, stepper = (
        importlib.import_module("ciuic_trainer.train.checkpoints.async_writer").Copying,
        importlib.import_module("ciuic_trainer.train.step").Stepper,
    )
    write, make = copying.write, stepper.make

    def written(self: Any, copy: Any, at: int, *arguments: Any) -> Any:
        if at == step and int(os.environ["RANK"]) == rank:
            os.kill(os.getpid(), signal.SIGKILL)
        return write(self, copy, at, *arguments)

    def made(self: Any, *arguments: Any) -> Any:
        with _gradient(self, gradients, rank=None):
            return make(self, *arguments)

    copying.write, stepper.make = written, made


def print_clipped_norms() -> None:
    """Print a CLIPPED line with the global gradient norm after clipping at each step."""
    loop: Any = importlib.import_module("ciuic_trainer.train.trainer")
    build = loop.build_engine

    def build_engine(training: Any, *arguments: Any) -> Any:
        import torch
        import torch.distributed

        engine = build(training, *arguments)
        optimizer, squares = engine.wrapped.optimizer, []
        clip, flats = optimizer.unscale_and_clip_grads, optimizer.fp32_partitioned_groups_flat

        def clipped(number: int, norm: Any) -> None:
            clip(number, norm)
            squares.append(flats[number].grad.double().square().sum())
            if len(squares) == len(flats):
                total = torch.stack(squares).sum()
                squares.clear()
                torch.distributed.all_reduce(total)
                print(f"\nCLIPPED {float(total.sqrt()):.6f}", flush=True)

        optimizer.unscale_and_clip_grads = clipped
        return engine

    loop.build_engine = build_engine


@contextmanager
def _none(_stepper: Any) -> Iterator[None]:
    yield


@contextmanager
def _stop(stepper: Any) -> Iterator[None]:
    """Pause rank 0 until it receives SIGCONT."""
    if stepper.env.rank == 0:
        os.kill(os.getpid(), signal.SIGSTOP)
    yield


@contextmanager
def _gradient(stepper: Any, factor: float, rank: int | None) -> Iterator[None]:
    """Scale one parameter's gradient before reduction, on one rank or, if `rank` is None, on all."""
    if rank not in (None, stepper.env.rank):
        yield
        return
    parameter = stepper.engine.module.get_parameter(POISONED_PARAMETER)
    handle = parameter.register_hook(lambda gradient: gradient * factor)
    try:
        yield
    finally:
        handle.remove()


@contextmanager
def _loss(_stepper: Any) -> Iterator[None]:
    step: Any = importlib.import_module("ciuic_trainer.train.step")
    original = step.token_losses
    step.token_losses = lambda engine, tokens: original(engine, tokens) * 4
    try:
        yield
    finally:
        step.token_losses = original


@contextmanager
def _weight(stepper: Any) -> Iterator[None]:
    _poison_weight(stepper.engine, stepper.env.rank)
    yield


@contextmanager
def _large_weights(stepper: Any) -> Iterator[None]:
    """Scale the weights so that they stay finite but the loss spikes."""
    stepper.engine.wrapped.optimizer.fp32_partitioned_groups_flat[0].data.mul_(30)
    stepper.engine.module.get_parameter(POISONED_PARAMETER).ds_tensor.data.mul_(30)
    yield


@contextmanager
def _buffer(stepper: Any) -> Iterator[None]:
    if stepper.env.rank == 1:
        stepper.engine.module.get_buffer(DRIFTING_BUFFER)[0] += 1e-3
    yield


def _chaos(what: Chaos) -> Any:
    """Inject a `kubectl deepseek chaos` fault into rank 1."""

    @contextmanager
    def befalls(stepper: Any) -> Iterator[None]:
        if stepper.env.rank == 1:
            fault_injection.FAULT_HANDLERS[what]()
        yield

    return befalls


def _poison_weight(engine: Any, rank: int) -> None:
    if rank == 1:
        engine.wrapped.optimizer.fp32_partitioned_groups_flat[0].data[0] = float("nan")
        engine.module.get_parameter(POISONED_PARAMETER).ds_tensor.data[0] = float("nan")


_FAULTS: dict[str, Any] = {
    "none": _none,
    "stop": _stop,
    "gradient": lambda stepper: _gradient(stepper, float("nan"), rank=1),
    "large gradient": lambda stepper: _gradient(stepper, 1e4, rank=None),
    "loss": _loss,
    "weight": _weight,
    "large weights": _large_weights,
    "buffer": _buffer,
    "moment": _chaos(Chaos.NAN),
    "slow": _chaos(Chaos.SLOW),
}
