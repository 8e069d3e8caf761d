"""Finds a second set of weights, such as a moving average, among the variables of a callback.

A framework's checkpoint lacks those weights, so a resume would lose them. They are either a module with parameters of
its own, or tensors in the shapes of the trained parameters.
"""

from __future__ import annotations

import inspect
import itertools
import math
import sys
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import Any, cast

from ..checkpoints import checkpoints
from ..training_facts import read_shape

MIN_COPIED_FRACTION = 0.5
"""An average may leave out some of the trained parameters."""
MAX_DEPTH = 4
MAX_ITEMS = 20_000
"""The most objects that are searched in one variable, which may also be a dataset."""
_FRAMEWORKS = ("torch", "transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning")
"""Their objects lead to the optimizer's state, which has the shapes of the weights too."""


def holds_module(callback: object, method: Any, model: Any) -> bool:
    """Return whether a method of a callback can use a module with other parameters than those of the trained model."""
    trained = set(map(id, model.parameters()))
    modules = (
        value for value in _list_variables(callback, method) if isinstance(value, sys.modules["torch"].nn.Module)
    )
    return any(not trained.issuperset(map(id, module.parameters())) for module in modules)


def holds_copy(callback: object, method: Any, model: Any) -> bool:
    """Return whether a method of a callback can use a copy of the weights, or could in an earlier attempt."""
    if _to_mark(type(callback).__name__) in checkpoints.record.briefing.marks:
        return True
    return _has_copy((tensor for value in _list_variables(callback, method) for tensor in _find_tensors(value)), model)


def remember_holder(callback_name: str) -> None:
    """Tell later attempts that a callback holds weights. It may create them only after a resume has been decided."""
    checkpoints.stages.add_mark(_to_mark(callback_name))


def _to_mark(callback_name: str) -> str:
    return f"holds-weights/{zlib.crc32(callback_name.encode())}"


def _list_variables(callback: object, method: Any) -> list[Any]:
    closure = inspect.getclosurevars(method)
    return [*vars(callback).values(), *closure.globals.values(), *closure.nonlocals.values()]


def _has_copy(tensors: Iterable[Any], model: Any) -> bool:
    others = {_locate(tensor): read_shape(tensor) for tensor in tensors}
    if not others:
        return False
    for parameter in model.parameters():  # A `state_dict` shares the memory of the parameters.
        others.pop(_locate(parameter), None)
    trained = Counter(read_shape(parameter) for parameter in model.parameters() if parameter.requires_grad)
    size = sum(map(math.prod, trained.elements()))
    copied = sum(map(math.prod, (trained & Counter(others.values())).elements()))
    is_flat_copy = (size,) in others.values()
    return size > 0 and (is_flat_copy or copied >= MIN_COPIED_FRACTION * size)


def _locate(tensor: Any) -> int:
    """Return the address of a tensor's elements, or of the object if it has none."""
    local = getattr(tensor, "_local_tensor", tensor)
    try:
        return int(local.data_ptr()) or id(tensor)
    except (RuntimeError, ValueError):  # Sparse and lazy tensors have no storage.
        return id(tensor)


def _find_tensors(variable: object) -> Iterator[Any]:
    """Yield the tensors in containers and in helper objects, those nearest to the variable first."""
    torch: Any = sys.modules["torch"]
    pending = deque([(variable, 0)])
    room = MAX_ITEMS
    while pending:
        value, depth = pending.popleft()
        if issubclass(type(value), torch.Tensor):
            yield value
        elif depth < MAX_DEPTH:
            parts = list(itertools.islice(_list_parts(value), room))
            room -= len(parts)
            pending.extend((part, depth + 1) for part in parts)


def _list_parts(value: Any) -> Iterable[object]:
    kind = type(value)
    if issubclass(kind, sys.modules["torch"].nn.Module):
        return itertools.chain(value.parameters(), value.buffers())
    if issubclass(kind, dict):
        return dict.values(value)
    if kind in (list, tuple, deque):
        return cast("Iterable[object]", value)
    is_framework = any(str(base.__module__).partition(".")[0] in _FRAMEWORKS for base in kind.__mro__)
    if is_framework or inspect.ismodule(value) or inspect.isclass(value):
        return ()
    return getattr(value, "__dict__", {}).values()
