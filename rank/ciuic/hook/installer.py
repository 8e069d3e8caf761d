"""Attaches each adapter of this process when the program imports its framework, and reports their states.

An installed package adds an adapter with an entry point in the group `ciuic.adapters`. The entry point has the name of
the framework's module, and is loaded only after the program has imported that module. So a process that does not use
the framework never runs the package's code, and the package may import its framework.
"""

from __future__ import annotations

import importlib
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial, reduce
from typing import Any

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import get_attempt_dir
from ciuic.ipc.rank_env import DISABLED_ADAPTERS
from ciuic.protocol.records import AdapterState, AdapterUse

from . import frameworks
from .adapters import pytorch
from .adapters.adapter import Adapter, BuiltInAdapter
from .checkpoints import checkpoints
from .entry_points import list_distributions
from .heartbeats import heartbeats
from .patching import WrapperGroup, after_import, guarded, log
from .requested_saves.save_requests import save_requests


def _normalize(distribution: str) -> str:
    return re.sub(r"[-_.]+", "-", distribution).lower()


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", f"{version}.0.0")[:3]]


def assess_versions(adapter: Adapter) -> tuple[AdapterState, str]:
    """Return whether an adapter may attach, and a sentence about the versions. It attaches to an unknown version."""
    installed: dict[str, str] = {}
    for _, directory in list_distributions():
        name, _, version = directory.rpartition(".")[0].partition("-")
        if version:  # A build leaves `<name>.egg-info` beside the source.
            installed.setdefault(_normalize(name), version)
    base = pytorch.OLDEST_VERSIONS if isinstance(adapter, BuiltInAdapter) else {}  # They all build on that adapter.
    found = []
    for name, oldest in {**base, **adapter.oldest_versions}.items():
        version = installed.get(_normalize(name), "")
        if any(_parse_version(version)):  # A build without its Git history has the version 0.0.0.
            if _parse_version(version) < _parse_version(oldest):
                message = (
                    f"Training with {name} {version} is neither observed nor resumed. That needs {oldest} or later."
                )
                return AdapterState.UNSUPPORTED, message
            found.append(f"{name} {version}")
    return AdapterState.ACTIVE, f"The image has {', '.join(found) or 'an unknown version'}."


class Installer:
    """The adapters of this process."""

    def __init__(self) -> None:
        self._uses: dict[str, AdapterUse] = {}

    def install(self, built_in: Sequence[BuiltInAdapter], entry_points: Mapping[str, str]) -> None:
        """Wait for the frameworks of all adapters. An installed adapter replaces a built-in one of the same name."""
        known = sorted({*entry_points, *(adapter.name for adapter in built_in)})
        disabled = os.environ.get(DISABLED_ADAPTERS, "").split()
        for name in disabled:
            if name in known:
                self._report(name, AdapterState.DISABLED)
            else:
                self._report(name, AdapterState.UNKNOWN, f"The adapters are {', '.join(known)}.")
        for adapter in built_in:
            # The agent downloads only a part of a checkpoint if it expects an adapter to fetch the rest.
            is_replaced = adapter.name in entry_points and not adapter.ranged_files
            if adapter.name not in disabled and not is_replaced:
                self._watch(adapter)
        for name, target in entry_points.items():
            if name not in disabled:
                after_import(name, partial(self._load, name, target))

    def _load(self, name: str, target: str, _framework: object) -> None:
        """Import the adapter of an entry point, after the program has imported its framework."""
        module, _, attribute = target.partition(":")
        try:
            adapter: Any = reduce(getattr, attribute.split("."), importlib.import_module(module))
            if type(adapter) is not Adapter or adapter.name != name:
                raise TypeError(f"{target} must be a ciuic.adapters.Adapter with the name of its entry point, {name}")
            if not isinstance(adapter.trusted_packages, (tuple, list)) or not isinstance(
                adapter.group_timeouts, Mapping
            ):
                raise TypeError(f"{target} must have a tuple in trusted_packages and a mapping in group_timeouts")
            frameworks.installed.append(adapter)
            self._watch(adapter)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - an adapter must not stop the program
            self._report_failure(name, name, error)

    def _watch(self, adapter: Adapter) -> None:
        """Call each function in the adapter's `modules` when the program has imported that module."""
        framework = getattr(adapter, "framework", "") or adapter.name
        group = WrapperGroup(partial(self._report_failure, adapter.name, framework))

        def attach(function: Callable[[Any], object], module: Any) -> None:
            outer = WrapperGroup.attaching
            WrapperGroup.attaching = group
            try:
                if adapter.name not in self._uses:
                    self._report(adapter.name, *assess_versions(adapter))
                use = self._uses[adapter.name]
                if use.state is AdapterState.UNSUPPORTED:
                    _log_once(use.message)
                elif not group.has_failed:
                    WrapperGroup.by_module[getattr(function, "func", function).__module__] = group
                    function(module)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - an adapter must not stop the program
                group.fail(error)
            finally:
                WrapperGroup.attaching = outer

        for name, function in adapter.modules.items():
            after_import(name, partial(attach, function))

    @guarded
    def _report_failure(self, name: str, framework: str, error: BaseException) -> None:
        """Report an adapter's error, and expect no more steps or saves from it.

        Their absence would look like a hang.
        """
        message = f"The adapter {name} raised {error!r:.300}, so the program continues without it."
        log(message)
        self._report(name, AdapterState.FAILED, message)
        if checkpoints.stages.release(framework):
            heartbeats.end_training()
            save_requests.withdraw()

    def _report(self, name: str, state: AdapterState, message: str = "") -> None:
        self._uses[name] = AdapterUse(name, state, message)
        self.publish()

    @guarded
    def publish(self) -> None:
        """Write the states to this process's record. A forked worker has a record of its own, and must repeat this."""
        if self._uses:
            processes.publish(get_attempt_dir(), adapters=tuple(self._uses.values()))


_log_once = cache(log)
installer = Installer()
