"""Finds the user's own code among the functions that a save calls. It may have side effects, such as an upload."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from .. import frameworks

STATE_METHODS = ("state_dict", "get_extra_state", "sharded_state_dict", "state_dict_for_save_checkpoint")


def list_methods(owners: Iterable[object], *names: str) -> Iterator[object]:
    """Yield all definitions of these methods in the objects and their classes, because an override may call its
    base."""
    classes: dict[type, None] = {}
    for owner in owners:
        classes[type(owner)] = None
        yield from filter(callable, map(getattr(owner, "__dict__", {}).get, names))
    for base in dict.fromkeys(base for kind in classes for base in kind.__mro__):
        yield from filter(callable, map(vars(base).get, names))


def list_state_hooks(*owners: Any) -> Iterator[object]:
    """Yield the functions that `state_dict` of models, optimizers, schedulers and similar objects calls."""
    parts: list[Any] = []
    for owner in owners:
        if isinstance(owner, sys.modules["torch"].nn.Module):
            parts += owner.modules()
        else:
            parts.append(owner)
        parts += getattr(owner, "__dict__", {}).get("optimizers", ())
        parts.append(getattr(owner, "__dict__", {}).get("optimizer"))  # Frameworks wrap the optimizer.
    yield from list_methods(parts, *STATE_METHODS, "_save_to_state_dict")
    for part in parts:
        for name in ("_state_dict", "_state_dict_pre", "_optimizer_state_dict_pre", "_optimizer_state_dict_post"):
            yield from getattr(part, "__dict__", {}).get(f"{name}_hooks", {}).values()


def find_user_code(functions: Iterable[object]) -> str:
    """Return the name of the first function that is not from a known library, or an empty string."""
    roots = tuple(_list_trusted_paths())
    for function in functions:
        for layer in _unwrap(function):
            code = getattr(layer, "__code__", None) or getattr(type(layer).__call__, "__code__", None)
            if code is not None and not _is_library(code.co_filename, roots):
                return str(getattr(layer, "__qualname__", type(layer).__qualname__))
    return ""


def _list_trusted_paths() -> Iterator[str]:
    """Yield the directory of each trusted package that has been imported, or its file if it is a single module."""
    for name in ("ciuic", *frameworks.list_trusted_packages()):
        module: Any = sys.modules.get(name)
        if hasattr(module, "__path__"):
            yield from (f"{path}/" for path in module.__path__)
        elif getattr(module, "__file__", None):
            yield module.__file__


def _is_library(file: str, roots: tuple[str, ...]) -> bool:
    directory, _, name = file.rpartition("/")
    is_standard = file.startswith("<frozen ") or directory == os.__file__.rpartition("/")[0]
    return is_standard or file.startswith(roots) or name == "typing_extensions.py"


def _unwrap(function: Any) -> Iterator[Any]:
    """Yield a function and those that it wraps.

    A wrapper copies the name of the module, so only its file shows its origin.
    """
    for _ in range(32):
        if function is None:
            return
        yield function
        function = function.func if isinstance(function, partial) else getattr(function, "__wrapped__", None)
