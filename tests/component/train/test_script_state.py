"""Tests the `ciuic.checkpoint` API for custom scripts."""

import multiprocessing
import os
import signal
from dataclasses import replace
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from ciuic_api.wire.lineage import CheckpointId
from tests.support.processes.ranks import call, single_rank_env


def collect_validation_errors() -> list[str]:
    """Return the validation errors for a state that holds an integer and for one that holds a NumPy array."""
    import numpy as np

    from ciuic.checkpoint import _require_loadable
    from ciuic.errors import TrainerError

    errors = []
    for position in (7, np.arange(3)):
        cursor: Any = SimpleNamespace(state_dict=lambda position=position: {"position": position})
        try:
            _require_loadable([cursor])
            errors.append("")
        except TrainerError as error:
            errors.append(str(error))
    return errors


def test_unloadable_state_is_rejected(context: ForkServerContext) -> None:
    number, array = call(context, collect_validation_errors)
    assert not number
    assert array.startswith("the state_dict of SimpleNamespace has a numpy")
    assert array.endswith("use only numbers, strings, lists, dicts and tensors")


def measure_moment_bytes() -> tuple[int, int]:
    """Return the estimated and actual size of the Adam moments in bytes."""
    import torch

    from ciuic.checkpoint import _estimate_moment_bytes

    frozen, trained = torch.nn.Linear(64, 64).requires_grad_(False), torch.nn.Linear(64, 8)
    optimizer = torch.optim.AdamW([*frozen.parameters(), *trained.parameters()])
    estimated = _estimate_moment_bytes([optimizer])
    trained(frozen(torch.ones(64))).sum().backward()
    optimizer.step()
    return estimated, sum(
        moment.nbytes for state in optimizer.state.values() for moment in state.values() if moment.dim()
    )


def test_moment_estimate_ignores_frozen_parameters(context: ForkServerContext) -> None:
    """An overestimate would reject a script that trains only a few layers of a large model."""
    estimated, actual = call(context, measure_moment_bytes)
    assert estimated == actual > 0


def save_without_an_agent() -> int:
    import torch

    from ciuic import checkpoint

    model = torch.nn.Linear(2, 2)
    completed = checkpoint.load(model)
    checkpoint.save(1, model, final=True)
    return completed


def test_checkpointing_is_disabled_without_an_agent(context: ForkServerContext) -> None:
    assert call(context, save_without_an_agent) == 0


def save_without_a_group(directory: Path) -> int:
    import torch

    from ciuic import checkpoint

    os.environ |= single_rank_env(directory).to_environ()
    model = torch.nn.Linear(4, 4)
    completed = checkpoint.load(model)
    checkpoint.save(completed + 1, model, final=True)
    return completed


def test_one_rank_needs_no_process_group(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, save_without_a_group, tmp_path) == 0


def collect_learning_rates(directory: Path) -> list[float]:
    """Return the learning rate after a checkpoint, without and with a restart. Only the engine is passed to the API."""
    import deepspeed
    import torch

    from ciuic import checkpoint

    env = single_rank_env(directory)
    deepspeed.ops.__compatible_ops__ = {}  # Avoid compiling extensions.
    torch.distributed.init_process_group("gloo", init_method=f"file://{directory}/store", rank=0, world_size=1)
    warmup = {"warmup_min_lr": 0, "warmup_max_lr": 1.0, "warmup_num_steps": 100, "warmup_type": "linear"}
    settings = {
        "train_micro_batch_size_per_gpu": 1,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": 3},
        "scheduler": {"type": "WarmupLR", "params": warmup},
    }
    learning_rates = []
    for restored in (None, CheckpointId(3, 1)):
        os.environ |= replace(env, restore=restored).to_environ()
        checkpoint._get_checkpointer.cache_clear()
        model = torch.nn.Linear(4, 4)
        engine, *_ = deepspeed.initialize(
            model=model, optimizer=torch.optim.AdamW(model.parameters(), lr=1.0), config=settings
        )
        completed = checkpoint.load(engine)
        for step in range(completed + 1, 5):
            engine.backward(engine(torch.ones(1, 4)).sum())
            engine.step()
            checkpoint.save(step, engine, final=step == 3)
        learning_rates += engine.get_lr()
    return learning_rates


def test_engine_scheduler_is_restored(context: ForkServerContext, tmp_path: Path) -> None:
    uninterrupted, restarted = call(context, collect_learning_rates, tmp_path)
    assert restarted == uninterrupted > 0


def make_pools() -> int:
    """Create worker pools as a script might for tokenization, and return the number of SIGTERMs handled."""
    from ciuic.checkpoint import _reset_signal_in_children

    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    _reset_signal_in_children(signal.SIGTERM)
    for _ in range(30):
        with multiprocessing.get_context("fork").Pool(4) as pool:
            pool.map(abs, range(100))
    os.kill(os.getpid(), signal.SIGTERM)
    return len(signals)


def test_worker_pools_can_terminate(context: ForkServerContext) -> None:
    """Pools stop their workers with SIGTERM, so the workers must not inherit the script's handler."""
    assert call(context, make_pools) == 1
