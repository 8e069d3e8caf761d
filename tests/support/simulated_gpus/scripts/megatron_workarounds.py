"""Lets Megatron run on Python 3.11, and resume without Transformer Engine or Apex."""

import typing

import torch
import typing_extensions

typing.override = typing_extensions.override

from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer  # noqa: E402


def get_state_dict(self, original=DistributedOptimizer.state_dict):
    """Create the state of a new optimizer, because loading asserts that it exists."""
    if not self.optimizer.state:
        for group in self.optimizer.param_groups:
            for shard in group["params"]:
                moments = {name: torch.zeros_like(shard) for name in ("exp_avg", "exp_avg_sq")}
                self.optimizer.state[shard] = {"step": torch.tensor(0.0), **moments}
    return original(self)


def load_state_dict(self, state, original=DistributedOptimizer.load_state_dict):
    """Give each parameter its own step. Loading gives them one tensor, which each of them would increment."""
    original(self, state)
    for entry in self.optimizer.state.values():
        entry["step"] = entry["step"].clone()


DistributedOptimizer.state_dict = get_state_dict
DistributedOptimizer.load_state_dict = load_state_dict
