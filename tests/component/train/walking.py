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


def write_state(folder: Path, before_step: int) -> None:
    """Patch a rank to write its trainer's state to a file just before the given step."""
    stepper: Any = importlib.import_module("ciuic_trainer.train.step").Stepper
    original = stepper.run_step

    def make(self: Any, *arguments: Any) -> Any:
        loop = vars(sys._getframe(1).f_locals["self"])
        if loop["state"].step + 1 == before_step:
            (folder / f"state-{self.env.attempt}-{self.env.rank}").write_text(json.dumps(walk(dict(loop))))
        _draw()
        return original(self, *arguments)

    stepper.run_step = make


def walk(roots: dict[str, Any]) -> dict[str, str]:
    """Flatten the object graph and the global RNG states. Breadth-first order gives shared objects their shortest path."""
    import numpy as np
    import torch

    generators = {"python": random.getstate(), "numpy": np.random.get_state(), "torch": torch.get_rng_state()}
    todo: deque[tuple[str, Any]] = deque((roots | {"generators": generators}).items())
    found: dict[str, str] = {}
    seen: dict[int, Any] = {}  # Holding references prevents reuse of object IDs.
    while todo:
        path, thing = todo.popleft()
        if isinstance(thing, PLAIN):
            found[path] = repr(thing)
            continue
        if id(thing) in seen or isinstance(thing, OPAQUE):
            continue
        seen[id(thing)] = thing
        if isinstance(thing, torch.Tensor):
            found[path] = _digest(thing.detach().cpu().reshape(-1).view(torch.uint8).numpy())
        elif isinstance(thing, np.ndarray):
            found[path] = _digest(thing)
        todo.extend((f"{path}.{name}", part) for name, part in _parts(thing))
    return found


def _parts(thing: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(thing, (dict, types.MappingProxyType)):
        # Object keys, such as parameters, are named by their index.
        yield from (
            (key if isinstance(key, PLAIN) else number, value) for number, (key, value) in enumerate(thing.items())
        )
    elif isinstance(thing, (list, tuple, deque)):
        yield from enumerate(thing)
    elif isinstance(thing, (set, frozenset)):
        yield from enumerate(sorted(thing, key=repr))
    elif isinstance(thing, types.FunctionType):
        cells = zip(thing.__code__.co_freevars, thing.__closure__ or (), strict=True)
        yield from ((name, cell.cell_contents) for name, cell in cells)
    elif isinstance(thing, types.MethodType):
        yield "self", thing.__self__
    elif isinstance(thing, functools.partial):
        yield from (("function", thing.func), ("arguments", thing.args), ("options", thing.keywords))
    yield from getattr(thing, "__dict__", {}).items()
    for kind in type(thing).__mro__:
        slots = vars(kind).get("__slots__", ())
        yield from ((name, getattr(thing, name)) for name in slots if hasattr(thing, name))


def _digest(values: Any) -> str:
    return f"{values.dtype} {values.shape} {hashlib.sha256(values.tobytes()).hexdigest()}"


def _draw() -> None:
    """Advance every RNG, as dropout would, so that its state differs from the freshly seeded one."""
    import numpy as np
    import torch

    random.random()
    np.random.random()
    torch.rand(1)
