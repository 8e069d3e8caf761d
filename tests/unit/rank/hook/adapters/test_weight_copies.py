"""Tests which variables of a callback count as a copy of the weights."""

import copy
from types import SimpleNamespace

import pytest

from ciuic.hook.adapters.weight_copies import holds_copy

torch = pytest.importorskip("torch")


class Callback:
    def __init__(self, value):
        self.value = value

    def on_step_end(self):
        pass


def make_optimizer(model):
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    return optimizer


COPIES = {
    "dict": lambda model: copy.deepcopy(model.state_dict()),
    "list in a helper": lambda model: SimpleNamespace(shadow=[weight.detach().half() for weight in model.parameters()]),
    "module in a helper": lambda model: SimpleNamespace(module=copy.deepcopy(model)),
    "matrices only": lambda model: [weight.clone() for weight in model.parameters() if weight.dim() > 1],
    "flat vector": lambda model: torch.nn.utils.parameters_to_vector(model.parameters()),
}
OTHERS = {
    "the model": lambda model: model,
    "shared memory": lambda model: model.state_dict(),
    "optimizer": make_optimizer,
    "samples in the shape of a bias": lambda model: [{"x": torch.ones(4)} for _ in range(1000)],
    "losses": lambda model: [torch.tensor(1.0), 2.0, None],
}


@pytest.mark.parametrize("kind", [*COPIES, *OTHERS])
def test_only_other_tensors_in_the_shapes_of_the_weights_are_a_copy(kind):
    model = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Linear(4, 2))
    callback = Callback((COPIES | OTHERS)[kind](model))
    assert holds_copy(callback, Callback.on_step_end, model) == (kind in COPIES)
