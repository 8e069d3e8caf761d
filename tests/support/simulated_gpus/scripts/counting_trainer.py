"""Runs the built-in trainer, and prints a SYNCS line with the device synchronizations of each step by place."""

import importlib
import json
import runpy
from typing import Any
from unittest.mock import patch

import torch

from ciuic_trainer.trainer import Trainer

simgpu_dispatch = importlib.import_module("simgpu_dispatch")  # It must be imported after torch.
train_step = Trainer.train_step


def count_syncs(trainer: Trainer) -> Any:
    simgpu_dispatch.syncs_by_place.clear()
    before = simgpu_dispatch.read_counters()["syncs"]
    with patch.object(
        torch, "tensor", torch.tensor
    ):  # Restores the function, which device contexts look up by identity.
        simgpu_dispatch.record_syncs(torch, "tensor")
        result = train_step(trainer)
    places = simgpu_dispatch.syncs_by_place
    unknown = simgpu_dispatch.read_counters()["syncs"] - before - places.total()
    print("\nSYNCS", json.dumps({**places, "unknown": unknown}), flush=True)
    return result


with patch.object(Trainer, "train_step", count_syncs):
    runpy.run_module("ciuic_trainer", run_name="__main__")
