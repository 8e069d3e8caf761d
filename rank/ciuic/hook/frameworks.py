"""What the adapters declare about their frameworks, for the modules that the adapters themselves import.

These facts also hold while an adapter is disabled, because the program still uses the framework.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .adapters.adapter import Adapter, BuiltInAdapter

built_in: list[BuiltInAdapter] = []
"""The package `adapters` fills this list when it is imported."""
installed: list[Adapter] = []
"""The adapters from entry points. Each is added once the program has imported its framework."""


def find_default_timeout(module: str) -> timedelta:
    """Return the default group timeout of the framework to which a module belongs, or zero if it has none."""
    for adapter in (*installed, *built_in):
        for package, default in adapter.group_timeouts.items():
            if f"{module}.".startswith(f"{package}."):
                return default if isinstance(default, timedelta) else default()
    return timedelta()


def list_trusted_packages() -> list[str]:
    return [package for adapter in (*installed, *built_in) for package in adapter.trusted_packages]


def find_launcher(program: str) -> str | None:
    """Return the launcher to which a Python program or module belongs, or None."""
    for adapter in built_in:
        if program in adapter.launchers:
            return adapter.launchers[program]
    return None


def is_front_end(program: str | None) -> bool:
    return any(program in adapter.front_ends for adapter in built_in)


def list_launch_commands() -> list[str]:
    return [adapter.launch_commands for adapter in built_in if adapter.launch_commands]
