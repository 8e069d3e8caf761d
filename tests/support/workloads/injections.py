"""Injects faults into real ranks. Pass a function as `patch` to Job.start to run it in each rank before training."""

import importlib
import math
import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ciuic.ipc import fault_injection
from ciuic.protocol.chaos import Chaos

POISONED_MODULE = "model.layers.1.mlp"
DRIFTING_BUFFER = "model.layers.1.mlp.gate.e_score_correction_bias"
POISONED_PARAMETER = "model.layers.1.self_attn.o_proj.weight"


def poison_sample(directory: Path, sample: int, exclusion_limit: int | None = None) -> None:
    """Make one module overflow in the row of `sample`.

    `exclusion_limit` overrides the limit on excluded samples.
    """
    if exclusion_limit is not None:
        monitor: Any = importlib.import_module("ciuic_trainer.anomaly_monitor")
        monitor.MAX_EXCLUDED_SAMPLES = exclusion_limit
        monitor.BAD_MICRO_BATCHES = 0
    from ciuic_trainer.data.dataset import Split, TokenSplit
    from ciuic_trainer.data.sources import LocalFiles

    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    build = trainer.build_engine

    def build_engine(training: Any, *arguments: Any) -> Any:
        import torch

        row = TokenSplit([LocalFiles(directory)], Split.TRAIN, training.get_sequence_length())[sample]
        poisoned_tokens = torch.tensor(row[:-1].astype("int64"))
        engine = build(training, *arguments)
        factors = []

        def detect_sample(_module: Any, _args: Any, kwargs: Any) -> None:
            factors[:] = [math.inf if torch.equal(tokens, poisoned_tokens) else 1 for tokens in kwargs["input_ids"]]

        def overflow(_module: Any, _inputs: Any, output: Any) -> Any:
            return output * output.new_tensor(factors).view(-1, 1, 1)

        engine.module.register_forward_pre_hook(detect_sample, with_kwargs=True)
        engine.module.get_submodule(POISONED_MODULE).register_forward_hook(overflow)
        return engine

    trainer.build_engine = build_engine


def simulate_faulty_device(rank: int) -> None:
    """Make every loss of one rank NaN, as a faulty device would."""
    if int(os.environ["RANK"]) == rank:
        _scale_losses(math.nan).start()


def _scale_losses(factor: float) -> Any:
    from ciuic_trainer.step import Losses, compute_losses

    def compute_scaled_losses(*arguments: Any) -> Any:
        return Losses(*(loss * factor for loss in compute_losses(*arguments)))

    return patch("ciuic_trainer.step.compute_losses", compute_scaled_losses)


def inject_at_steps(faults: Mapping[int, str]) -> None:
    """Inject the named fault at each given step, counted from the start of the attempt."""
    stepper = importlib.import_module("ciuic_trainer.step").Stepper
    original = stepper.run_step
    counter = {"steps": 0}

    def run_step(self: Any, *arguments: Any) -> Any:
        counter["steps"] += 1
        with _FAULTS[faults.get(counter["steps"], "none")](self):
            return original(self, *arguments)

    stepper.run_step = run_step


def inject_without_tolerance(faults: Mapping[int, str]) -> None:
    """Inject faults and diagnose the first bad step. In a test's small window, two spikes would mask the third."""
    monitor: Any = importlib.import_module("ciuic_trainer.anomaly_monitor")
    monitor.SKIPS_ALLOWED = 0
    inject_at_steps(faults)


def print_cursors(faults: Mapping[int, str]) -> None:
    """Print the data cursor of each step, and inject the given faults."""
    inject_at_steps(faults)
    stepper = importlib.import_module("ciuic_trainer.step").Stepper
    original = stepper.run_step

    def run_step(self: Any, order: Any, cursor: int, *arguments: Any) -> Any:
        print(f"\nCURSOR {cursor}", flush=True)
        return original(self, order, cursor, *arguments)

    stepper.run_step = run_step


def poison_before_saving() -> None:
    checkpoints = importlib.import_module("ciuic_trainer.checkpoints.manager").CheckpointManager
    save = checkpoints.save

    def poisoned(self: Any, *arguments: Any, **options: Any) -> None:
        _poison_weight(self._engine, self._env)
        save(self, *arguments, **options)

    checkpoints.save = poisoned


def kill_before_snapshot(rank: int, step: int, gradients: float) -> None:
    """Kill one rank just before it writes the snapshot of `step`.

    Scaling the gradients gives each attempt a distinct state.
    """
    writer = importlib.import_module("ciuic_trainer.checkpoints.async_writer").SnapshotWriter
    stepper = importlib.import_module("ciuic_trainer.step").Stepper
    write = writer.write
    run_step = stepper.run_step

    def write_or_die(self: Any, pending: Any, current_step: int, *arguments: Any) -> Any:
        if current_step == step and int(os.environ["RANK"]) == rank:
            os.kill(os.getpid(), signal.SIGKILL)
        return write(self, pending, current_step, *arguments)

    def run_scaled_step(self: Any, *arguments: Any) -> Any:
        with _gradient(self, gradients, rank=None):
            return run_step(self, *arguments)

    writer.write = write_or_die
    stepper.run_step = run_scaled_step


def print_clipped_norms() -> None:
    """Print a CLIPPED line with the global gradient norm after clipping at each step."""
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    build = trainer.build_engine

    def build_engine(training: Any, *arguments: Any) -> Any:
        import torch
        import torch.distributed

        engine = build(training, *arguments)
        squares = []

        def add_squares(optimizer: Any, *_: Any) -> None:
            """ZeRO-3 calls the optimizer once for each sub-group, and the resident engine once for all."""
            flats = [flat for group in optimizer.param_groups for flat in group["params"]]
            squares.extend(flat.grad.double().square().sum() for flat in flats)
            if len(squares) == len(engine.sub_groups()):
                total = torch.stack(squares).sum()
                squares.clear()
                torch.distributed.all_reduce(total)
                print(f"\nCLIPPED {float(total.sqrt()):.6f}", flush=True)

        engine.optimizer.register_step_pre_hook(add_squares)
        return engine

    trainer.build_engine = build_engine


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
def _weight(stepper: Any) -> Iterator[None]:
    _poison_weight(stepper.engine, stepper.env)
    yield


@contextmanager
def _large_weights(stepper: Any) -> Iterator[None]:
    """Scale the weights so that they stay finite but the loss spikes."""
    stepper.engine.sub_groups()[0].master_weights.data.mul_(30)
    parameter = stepper.engine.module.get_parameter(POISONED_PARAMETER)
    if hasattr(parameter, "ds_tensor"):
        parameter.ds_tensor.data.mul_(30)
    parameter.data.mul_(30)  # With ZeRO-3, this is empty unless the ranks keep the weights gathered.
    yield


@contextmanager
def _buffer(stepper: Any) -> Iterator[None]:
    if stepper.env.rank == 1:
        stepper.engine.module.get_buffer(DRIFTING_BUFFER)[0] += 1e-3
    yield


def _chaos(fault: Chaos) -> Any:
    """Inject a `kubectl deepseek chaos` fault into the last rank."""

    @contextmanager
    def inject(stepper: Any) -> Iterator[None]:
        if stepper.env.rank == stepper.env.world_size - 1:
            fault_injection.FAULT_HANDLERS[fault]()
        yield

    return inject


def _poison_weight(engine: Any, env: Any) -> None:
    """Poison the last rank's partition, and its copy in each rank that has the whole weight, as an update would."""
    from ciuic_trainer.engine.partition import get_partition

    parameter = engine.module.get_parameter(POISONED_PARAMETER)
    values = get_partition(parameter).values
    if parameter.numel():
        parameter.data.view(-1)[(env.world_size - 1) * len(values)] = math.nan
    if env.rank == env.world_size - 1:
        engine.sub_groups()[0].master_weights.data[0] = math.nan
        values.data[0] = math.nan


_FAULTS: dict[str, Any] = {
    "none": _none,
    "stop": _stop,
    "gradient": lambda stepper: _gradient(stepper, math.nan, rank=stepper.env.world_size - 1),
    "large gradient": lambda stepper: _gradient(stepper, 1e4, rank=None),
    "loss": lambda _: _scale_losses(4),
    "weight": _weight,
    "large weights": _large_weights,
    "buffer": _buffer,
    "moment": _chaos(Chaos.NAN),
    "slow": _chaos(Chaos.SLOW),
}
