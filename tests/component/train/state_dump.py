"""Dumps all state that is reachable from a rank's trainer, keyed by attribute path."""

import enum
import functools
import hashlib
import importlib
import json
import logging
import random
import sys
import types
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PLAIN = (type(None), bool, int, float, str, bytes, enum.Enum)
OPAQUE = (types.ModuleType, type, logging.Logger)
"""These types are shared by the whole process and hold no training state."""


def write_state(directory: Path, before_step: int) -> None:
    """Patch a rank to write its trainer's state to a file just before the given step."""
    stepper: Any = importlib.import_module("ciuic_trainer.step").Stepper
    original = stepper.run_step

    def run_step(self: Any, *arguments: Any) -> Any:
        trainer = vars(sys._getframe(1).f_locals["self"])
        if trainer["state"].step + 1 == before_step:
            (directory / f"state-{self.env.attempt}-{self.env.rank}").write_text(json.dumps(walk(dict(trainer))))
        _advance_rngs()
        return original(self, *arguments)

    stepper.run_step = run_step


def walk(roots: dict[str, Any]) -> dict[str, str]:
    """Flatten the object graph and the global RNG states.

    Breadth-first order gives shared objects their shortest path.
    """
    import numpy as np
    import torch

    generators = {"python": random.getstate(), "numpy": np.random.get_state(), "torch": torch.get_rng_state()}
    todo: deque[tuple[str, Any]] = deque((roots | {"generators": generators}).items())
    values: dict[str, str] = {}
    seen: dict[int, Any] = {}  # Holding references prevents reuse of object IDs.
    while todo:
        path, node = todo.popleft()
        if isinstance(node, PLAIN):
            values[path] = repr(node)
            continue
        if id(node) in seen or isinstance(node, OPAQUE):
            continue
        seen[id(node)] = node
        if isinstance(node, torch.Tensor):
            values[path] = _digest(node.detach().cpu().reshape(-1).view(torch.uint8).numpy())
        elif isinstance(node, np.ndarray):
            values[path] = _digest(node)
        todo.extend((f"{path}.{name}", part) for name, part in _iter_children(node))
    return values


def _iter_children(node: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(node, (dict, types.MappingProxyType)):
        # Object keys, such as parameters, are named by their index.
        yield from (
            (key if isinstance(key, PLAIN) else number, value) for number, (key, value) in enumerate(node.items())
        )
    elif isinstance(node, (list, tuple, deque)):
        yield from enumerate(node)
    elif isinstance(node, (set, frozenset)):
        yield from enumerate(sorted(node, key=repr))
    elif isinstance(node, types.FunctionType):
        cells = zip(node.__code__.co_freevars, node.__closure__ or (), strict=True)
        yield from ((name, cell.cell_contents) for name, cell in cells)
    elif isinstance(node, types.MethodType):
        yield "self", node.__self__
    elif isinstance(node, functools.partial):
        yield from (("function", node.func), ("arguments", node.args), ("options", node.keywords))
    yield from getattr(node, "__dict__", {}).items()
    for kind in type(node).__mro__:
        slots = vars(kind).get("__slots__", ())
        yield from ((name, getattr(node, name)) for name in slots if hasattr(node, name))


def _digest(values: Any) -> str:
    return f"{values.dtype} {values.shape} {hashlib.sha256(values.tobytes()).hexdigest()}"


def _advance_rngs() -> None:
    """Advance every RNG, as dropout would, so that its state differs from the freshly seeded one."""
    import numpy as np
    import torch

    random.random()
    np.random.random()
    torch.rand(1)
