"""Tells installed packages from the program's own code, and lets a parent import those that its worker imported later.

Such an import runs before the program's statements that preceded it. That is invisible only if they have changed
nothing that an import may read or change: see `_read_surroundings`. The first worker records its imports for as long as
this holds, and every later worker checks it again, because a program that resumes may take another path.
"""

from __future__ import annotations

import builtins
import functools
import importlib.util
import os
import sys
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from ..installed_files import is_installed
from ..patching import guarded, log

MAX_LATE_IMPORTS = 64
_bootstrap: Any = sys.modules["_frozen_importlib"]


def _is_own_package(name: str) -> bool:
    """Return whether the top-level package of a module is the program's own code. This does not import it."""
    with suppress(Exception):
        spec: Any = importlib.util.find_spec(name.partition(".")[0])
        paths = [spec.origin] if spec.has_location else spec.submodule_search_locations
        return not all(map(is_installed, paths))
    return False


class ImportWatcher:
    """Passes each import of an installed package in the main thread to `around(name, load)`, except for nested ones."""

    def __init__(self, around: Callable[[str, Callable[[], Any]], Any]) -> None:
        self.is_loading = False
        self._original = _bootstrap._find_and_load

        def find_and_load(name: str, /, *args: Any, **kwargs: Any) -> Any:
            load = functools.partial(self._original, name, *args, **kwargs)
            if name in sys.modules or threading.current_thread() is not threading.main_thread():
                return load()
            if self.is_loading or _is_own_package(name):
                return load()
            self.is_loading = True
            try:
                return around(name, load)
            finally:
                self.is_loading = False

        for function in (find_and_load, getattr(around, "__func__", around)):
            # With this name, warnings and tracebacks skip the frame and name the importing line.
            function.__code__ = function.__code__.replace(co_filename=self._original.__code__.co_filename)
        _bootstrap._find_and_load = find_and_load

    def stop(self) -> None:
        _bootstrap._find_and_load = self._original


def _read_surroundings() -> list[object]:
    """Return the state of the process on which an import may depend, or which it may overwrite."""
    state: list[object] = [dict(os.environ), Path.cwd(), list(sys.path), list(sys.meta_path), list(warnings.filters)]
    for name, module in list(sys.modules.items()):
        if type(module) is not ModuleType:  # A lazy module caches attributes whenever they are read.
            state.append((name, id(module)))
        elif name.startswith(("ciuic", "__main__", "__mp_main__")):
            continue  # The script's own module may be part of an installed package.
        elif is_installed(vars(module).get("__file__") or "<built-in>"):
            state.append(hash(tuple(map(id, vars(module).values()))))
    if logging := sys.modules.get("logging"):
        for logger in (logging.root, *logging.root.manager.loggerDict.values()):
            is_configured = isinstance(logger, logging.Logger) and (logger.level or logger.handlers)
            if is_configured:
                state.append((logger.name, logger.level, list(logger.handlers)))
    if random := sys.modules.get("random"):
        state.append(random.getstate())
    if numpy_random := sys.modules.get("numpy.random"):
        _, keys, *position = numpy_random.get_state()
        state += [keys.tobytes(), position]
    if torch := sys.modules.get("torch"):
        state += [torch.default_generator.get_state().tolist(), torch.get_default_dtype()]
    return state


@guarded
def record_late_imports(file: Path) -> None:
    """Append the installed modules that this worker imports to `file`, until the program changes their surroundings."""
    expected: list[object] = []
    pid = os.getpid()
    remaining = MAX_LATE_IMPORTS

    def record(name: str, load: Callable[[], Any]) -> Any:
        nonlocal expected, remaining
        remaining -= 1
        if remaining < 0 or os.getpid() != pid or not _has_surroundings(expected):
            watcher.stop()
            return load()
        known = set(sys.modules)
        module = load()
        with suppress(Exception):
            packages = {new for new in sys.modules.keys() - known if "." not in new}
            if any(map(_is_own_package, packages)):
                remaining = 0
            else:
                with file.open("a") as stream:
                    print(*packages.intersection([name.partition(".")[0]]), name, file=stream)
                expected = _read_surroundings()
        return module

    watcher = ImportWatcher(record)
    expected = _read_surroundings()


def _has_surroundings(expected: list[object]) -> bool:
    with suppress(Exception):
        return _read_surroundings() == expected
    return False


@guarded
def check_late_imports(names: Sequence[str]) -> None:
    """End this worker if it changes the surroundings of a package that its parent has imported, and then imports it."""
    packages = {name for name in names if "." not in name and "-packages/" in repr(sys.modules.get(name))}
    pending: set[str] = set()
    originals = builtins.__import__, _bootstrap._gcd_import  # The second one serves `importlib.import_module`.

    def check(original: Callable[..., Any], /, name: str, *args: Any, **kwargs: Any) -> Any:
        if (package := name.partition(".")[0]) in pending:
            pending.remove(package)
            if not _has_surroundings(expected):
                log(f"this worker needs a cold restart, because it has changed settings before it imports {package}")
                os._exit(1)
            if not pending:
                builtins.__import__, _bootstrap._gcd_import = originals
        return original(name, *args, **kwargs)

    if packages:
        builtins.__import__, _bootstrap._gcd_import = (functools.partial(check, function) for function in originals)
        expected = _read_surroundings()
        pending.update(packages)  # This comes last, because reading the surroundings can import.
