"""Keeps the numbers and texts that a training sets in its datasets and its data module, such as an image size.

A callback often sets such a value only when it differs from one of its own, so the two must come back together. Only
top-level attributes can. The code of the classes shows what else belongs together:

- What a dataset assigns while it is read belongs to a cache or a stream, and is left alone.
- If another attribute was replaced, or a transform has changed, a callback that makes this change is not restored. It
  then makes the change again.
- In turn, a value is left alone if a callback that sets it is not restored.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from .own_code import is_own_class, list_assigned, list_functions, list_names

MAX_DEPTH = 4
MAX_LENGTH = 32
"""A longer container holds records, and neither datasets nor transforms."""
_READERS = ("__getitem__", "__getitems__", "__len__", "train_dataloader", "val_dataloader")

Values = dict[str, dict[str, Any]]
"""The attributes of each object, by the name that the adapter gives it."""


class Attribute(NamedTuple):
    owner: type
    name: str

    def list_setters(self) -> set[str]:
        methods = {method for method, _ in list_functions(self.owner)} - {"__init__"}
        return {method for method in methods if self.name in list_assigned(self.owner, method)}

    def is_set_by(self, kind: type) -> bool:
        """Return whether the code of a class assigns an attribute of this name, or names a method that does."""
        named = (name for _, function in list_functions(kind) for name in list_names(function.__code__))
        return self.name in list_assigned(kind) or not self.list_setters().isdisjoint(named)


def list_datasets(name: str, value: Any, depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield the map-style datasets in a loader, a dataset or a small container of them, each with a lasting name."""
    data = sys.modules["torch"].utils.data
    if depth > MAX_DEPTH or isinstance(value, data.IterableDataset):
        return
    if isinstance(value, (dict, list, tuple)):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        parts = dict(items) if len(value) <= MAX_LENGTH else {}
    elif isinstance(value, data.DataLoader):
        parts = {"dataset": value.dataset}
    elif hasattr(type(value), "__getitem__") and (isinstance(value, data.Dataset) or is_own_class(type(value))):
        yield name, value
        parts = {key: part for key, part in getattr(value, "__dict__", {}).items() if "dataset" in key}
    else:
        return
    for key, part in parts.items():
        yield from list_datasets(f"{name}.{key}", part, depth + 1)


class DataState:
    """The datasets and the data module of one stage."""

    def __init__(self, list_objects: Callable[[], Iterable[tuple[str, Any]]]) -> None:
        self._list_objects = list_objects
        self._initial: dict[str, tuple[int, dict[Any, Any]]] = {}
        """The identity and the marks of each object when it was first seen."""
        self.saved: Values = {}
        """What a resume puts back. These attributes stay in every later save."""

    def follow(self) -> None:
        """Describe the objects that are new. One that a resumed script has made late gets its values now."""
        for name, target in self._list_objects():
            if name not in self._initial:
                self.put_back([(name, target)])
            if self._initial.get(name, (None,))[0] != id(target):
                self._initial[name] = id(target), dict(_list_marks(target))

    def put_back(self, objects: Iterable[tuple[str, Any]] | None = None) -> None:
        for name, target in self._list_objects() if objects is None else objects:
            for attribute, value in self.saved.get(name, {}).items():
                vars(target)[attribute] = value

    def compare(self) -> tuple[dict[tuple[str, Attribute], Any], list[Attribute]]:
        """Return the changed values by object and attribute, and the changed attributes that cannot be put back."""
        self.follow()
        values = {}
        lost: list[Attribute] = []
        for name, target in self._list_objects():
            initial = self._initial[name][1]
            changed = {}
            for (path, attribute), mark in _list_marks(target):
                is_restored = not path and attribute.name in self.saved.get(name, ())
                if initial.get((path, attribute), ...) == mark and not is_restored:
                    continue
                if not path and _is_plain(value := _to_builtin(vars(target)[attribute.name])):
                    changed[attribute] = value
                else:
                    lost.append(attribute)
            # `set_epoch` may skip its shuffle if it finds its number.
            setters = {method for item in lost if item.owner is type(target) for method in item.list_setters()}
            for attribute, value in changed.items():
                if setters.isdisjoint(attribute.list_setters()):
                    values[name, attribute] = value
        return values, lost

    def select(self, values: Mapping[tuple[str, Attribute], Any], unrestored: Iterable[type]) -> Values:
        """Return what a save keeps of the changed values, given the classes of the objects that it leaves alone."""
        kinds = list(unrestored)
        selected = {name: saved for name, saved in self.saved.items() if name not in self._initial}
        for (name, attribute), value in values.items():
            if not any(map(attribute.is_set_by, kinds)):
                selected.setdefault(name, {})[attribute.name] = value
        return selected


def read_values(target: Any) -> dict[str, Any]:
    """Return the top-level attributes of an object that a save can have."""
    values = {name: _to_builtin(value) for name, value in vars(target).items()}
    return {name: value for name, value in values.items() if _is_plain(value)}


def _list_marks(target: Any, path: tuple[object, ...] = ()) -> Iterator[tuple[tuple[Any, Attribute], object]]:
    """Yield the attributes of an object and its transforms, each with its value if that is plain, else its identity."""
    kind: type = type(target)
    cached = list_assigned(kind, *_READERS, "__call__", "forward")
    for name, value in getattr(target, "__dict__", {}).items():
        if name in cached or (name.startswith("_") and not is_own_class(kind)):
            continue
        yield (path, Attribute(kind, name)), repr(value) if _is_plain(_to_builtin(value)) else id(value)
        is_short_list = type(value) in (list, tuple) and len(value) <= MAX_LENGTH
        for index, part in enumerate(value if is_short_list else [value]):
            if callable(part) and not inspect.isroutine(part) and not inspect.isclass(part) and len(path) < MAX_DEPTH:
                yield from _list_marks(part, (*path, (name, index)))


def _is_plain(value: object) -> bool:
    if type(value) is tuple:
        return len(value) <= MAX_LENGTH and all(map(_is_plain, value))
    return type(value) in (type(None), bool, int, float, str)


def _to_builtin(value: Any) -> Any:
    """Convert a scalar of NumPy, which a schedule may have computed."""
    is_scalar = type(value).__module__ == "numpy" and isinstance(value, sys.modules["numpy"].generic)
    return value.item() if is_scalar else value
