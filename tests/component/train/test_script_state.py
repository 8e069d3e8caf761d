"""What a script gives to `ciuic_trainer.checkpoint` and could not be given back is refused before it trains."""

import multiprocessing
import os
import signal
from dataclasses import replace
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic_api.wire.lineage import CheckpointId
from tests.support.processes.ranks import alone, call

pytestmark = pytest.mark.component


def refusals() -> list[str]:
    """Of a cursor that is a number, and of one that is an array."""
    import numpy as np

    from ciuic_trainer.checkpoint import _require_loadable
    from ciuic_trainer.train.base.errors import TrainerError

    said = []
    for place in (7, np.arange(3)):
        cursor: Any = SimpleNamespace(state_dict=lambda place=place: {"place": place})
        try:
            _require_loadable([cursor])
            said.append("")
        except TrainerError as error:
            said.append(str(error))
    return said


def test_a_state_that_would_not_be_read_back_is_refused(context: ForkServerContext) -> None:
    number, array = call(context, refusals)
    assert not number
    assert array.startswith("the state_dict of SimpleNamespace has a numpy")
    assert array.endswith("give it numbers, strings, lists, dicts and tensors alone")


def growth_of_a_partly_frozen_model() -> tuple[int, int]:
    """Bytes: as foreseen before the first step, and as it came."""
    import torch

    from ciuic_trainer.checkpoint import _estimate_moment_bytes

    frozen, trained = torch.nn.Linear(64, 64).requires_grad_(False), torch.nn.Linear(64, 8)
    optimizer = torch.optim.AdamW([*frozen.parameters(), *trained.parameters()])
    foreseen = _estimate_moment_bytes([optimizer])
    trained(frozen(torch.ones(64))).sum().backward()
    optimizer.step()
    return foreseen, sum(moment.nbytes for one in optimizer.state.values() for moment in one.values() if moment.dim())


def test_the_room_for_moments_is_what_they_take(context: ForkServerContext) -> None:
    """More would refuse a script that trains a few layers of a large model."""
    foreseen, came = call(context, growth_of_a_partly_frozen_model)
    assert foreseen == came > 0


def keep_without_an_agent() -> int:
    import torch

    from ciuic_trainer import checkpoint

    model = torch.nn.Linear(2, 2)
    completed = checkpoint.load(model)
    checkpoint.save(1, model, final=True)
    return completed


def test_without_an_agent_nothing_is_kept(context: ForkServerContext) -> None:
    assert call(context, keep_without_an_agent) == 0


def keep_without_a_group(folder: Path) -> int:
    import torch

    from ciuic_trainer import checkpoint

    os.environ |= alone(folder).to_environ()
    model = torch.nn.Linear(4, 4)
    completed = checkpoint.load(model)
    checkpoint.save(completed + 1, model, final=True)
    return completed


def test_one_rank_needs_no_process_group(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, keep_without_a_group, tmp_path) == 0


def rates(folder: Path) -> list[float]:
    """Of the step after a checkpoint: without a restart, and after one. The script gives the engine alone."""
    import deepspeed
    import torch

    from ciuic_trainer import checkpoint

    env = alone(folder)
    deepspeed.ops.__compatible_ops__ = {}  # nothing is compiled
    torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=0, world_size=1)
    warmup = {"warmup_min_lr": 0, "warmup_max_lr": 1.0, "warmup_num_steps": 100, "warmup_type": "linear"}
    settings = {
        "train_micro_batch_size_per_gpu": 1,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": 3},
        "scheduler": {"type": "WarmupLR", "params": warmup},
    }
    found = []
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
        found += engine.get_lr()
    return found


def test_the_engines_own_scheduler_comes_back(context: ForkServerContext, tmp_path: Path) -> None:
    uninterrupted, restarted = call(context, rates, tmp_path)
    assert restarted == uninterrupted > 0


def make_pools() -> int:
    """As a script does that tokenises its next samples."""
    from ciuic_trainer.checkpoint import _reset_signal_in_children

    asked: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: asked.append(number))
    _reset_signal_in_children(signal.SIGTERM)
    for _ in range(30):
        with multiprocessing.get_context("fork").Pool(4) as pool:
            pool.map(abs, range(100))
    os.kill(os.getpid(), signal.SIGTERM)
    return len(asked)


def test_pools_of_a_script_end(context: ForkServerContext) -> None:
    """Their workers are ended by the signal that asks the script to stop."""
    assert call(context, make_pools) == 1
