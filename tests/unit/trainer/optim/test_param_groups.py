"""Tests weight decay and warm-up per parameter group."""

from types import SimpleNamespace
from typing import Any

import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.optim.param_groups import assign_layers, build_parameter_groups, set_learning_rates


def collect_weight_decays() -> dict[str, float]:
    """Return the weight decay of each parameter of a linear layer and a norm."""
    model = torch.nn.ModuleDict({"linear": torch.nn.Linear(4, 4), "norm": torch.nn.LayerNorm(4)})
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    groups = build_parameter_groups(model, Training.model_validate({"steps": 1, "weightDecay": 0.25}))
    return {names[id(parameter)]: group["weight_decay"] for group in groups for parameter in group["params"]}


def test_matrices_decay_and_vectors_do_not() -> None:
    assert collect_weight_decays() == {
        "linear.weight": 0.25,
        "linear.bias": 0.0,
        "norm.weight": 0.0,
        "norm.bias": 0.0,
    }


def collect_warmup_steps() -> dict[str, float]:
    """Return the warm-up steps of each parameter of a three-layer model."""
    names = ("embedding.weight", "layers.0.norm", "layers.1.norm", "layers.2.norm", "head.weight")
    model = torch.nn.Module()
    for name in names:
        *path, last = name.split(".")
        parent = model
        for part in path:
            if not hasattr(parent, part):
                parent.add_module(part, torch.nn.Module())
            parent = getattr(parent, part)
        parent.register_parameter(last, torch.nn.Parameter(torch.zeros(2)))
    rate = {"peak": 0.001, "warmupRatio": 0.3, "warmup": "LayerWise"}
    names_by_id = {id(parameter): name for name, parameter in model.named_parameters()}
    training = Training.model_validate({"epochs": 1, "learningRate": rate}).resolve(1)
    engine: Any = SimpleNamespace(optimizer=SimpleNamespace(param_groups=build_parameter_groups(model, training)))
    set_learning_rates(engine, training.with_steps(100), 1, 1.0)
    return {
        names_by_id[id(parameter)]: round(0.001 / group["lr"], 6)
        for group in engine.optimizer.param_groups
        for parameter in group["params"]
    }


def test_later_layers_warm_up_longer() -> None:
    norms = {f"layers.{number}.norm": 10.0 * (number + 1) for number in range(3)}
    assert collect_warmup_steps() == {"embedding.weight": 10.0, **norms, "head.weight": 30.0}


def test_layers_are_assigned_regardless_of_naming() -> None:
    paths = [
        "transformer.wte.weight",
        "transformer.h.0.ln_1.bias",
        "transformer.h.2.mlp.experts.7.up",
        "lm_head.weight",
    ]
    assert list(assign_layers(paths, 3).values()) == [1, 1, 3, 3]
