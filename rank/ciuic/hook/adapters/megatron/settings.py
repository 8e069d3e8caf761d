"""Reads and changes Megatron's settings, which each version and framework keeps in other objects."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

_LOST_STATE = {"optim": "the optimizer's state and the learning rate schedule", "rng": "the random state"}


def name_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a call by name. Their positions differ between versions."""
    try:
        return {**dict(zip(inspect.signature(function).parameters, args)), **kwargs}
    except (TypeError, ValueError):
        return kwargs


def get_global(getter: str) -> Any:
    """Return one of Megatron's global objects, or None if this version lacks it or has not set it."""
    with suppress(AssertionError, AttributeError, KeyError):
        return getattr(sys.modules["megatron.training.global_vars"], getter)()
    return None


class Settings:
    """Megatron's settings, by the names of its command-line arguments.

    Newer versions read a configuration object instead of the arguments. It has `load_optim` in place of
    `no_load_optim`.
    """

    def __init__(self, *holders: object) -> None:
        self._holders = holders

    @classmethod
    def read(cls, state: Any = None) -> Settings:
        """Return the settings in a state of Megatron-Bridge, or else the global ones."""
        if hasattr(state, "cfg"):
            names = ("checkpoint", "train", "validation", "logger", "dataset")
            return cls(*(getattr(state.cfg, name, None) for name in names))
        config = get_global("get_run_config")
        sections = [getattr(config, name, None) for name in ("checkpoint", "train", "logger")]
        return cls(*sections, getattr(getattr(config, "data", None), "dataloader", None), get_global("get_args"))

    def _locate(self, name: str) -> Iterator[tuple[object, str]]:
        """Yield each object that has a setting, with the name of its attribute."""
        for holder in self._holders:
            for attribute in dict.fromkeys((name, name.removeprefix("no_"))):
                if hasattr(holder, attribute):
                    yield holder, attribute

    def get(self, name: str) -> Any:
        """Return the value of a setting, or None if this version lacks it."""
        for holder, attribute in self._locate(name):
            value = getattr(holder, attribute)
            return value if attribute == name else not value
        return None

    def update(self, **values: object) -> None:
        """Change settings in every object that has them."""
        for name, value in values.items():
            for holder, attribute in self._locate(name):
                setattr(holder, attribute, value if attribute == name else not value)


@contextmanager
def override(settings: Settings, **values: object) -> Iterator[None]:
    """Change settings for the duration of a block."""
    previous = {name: settings.get(name) for name in values}
    settings.update(**values)
    try:
        yield
    finally:
        settings.update(**previous)


def list_lost_state(
    settings: Settings, spell: Callable[[str], str] = "--{}".format, *, loads_own_checkpoint: bool = False
) -> list[tuple[str, str]]:
    """Return the cause and the remedy for each flag that makes a resume inexact.

    `spell` returns a flag as the user writes it.
    """
    lost = []
    actions = ["save"]
    if loads_own_checkpoint:
        actions.append("load")
    for part, state in _LOST_STATE.items():
        for action in actions:
            if settings.get(f"no_{action}_{part}"):
                flag = spell(f"no_{action}_{part}")
                lost.append((f"Because of {flag}, a restart does not restore {state}.", f"Remove {flag}."))
    return lost


def describe_full_load(settings: Settings) -> dict[str, Any]:
    """Return the flags that load everything that this run saves."""
    return {f"no_load_{part}": bool(settings.get(f"no_save_{part}")) for part in _LOST_STATE}
