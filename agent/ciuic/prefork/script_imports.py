"""Rules for preloading a custom script's imports without changing its behavior. See decision 0010."""

from __future__ import annotations

import ast
import importlib
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any

PRELOADABLE_PACKAGES = ("torch", "deepspeed", "transformers", "accelerate", "datasets", "numpy")
"""Packages that are slow to import and known to survive a fork. Any other package may hold per-process state."""
ENVIRONMENT_SCANNERS = frozenset({"tqdm", "fsspec", "networkx", "ctypes", "platform", "subprocess"})
"""Packages that iterate over the environment only to find their own prefix or to start a helper program."""
COMPILER_MODULE = "torch._inductor.compile_fx"
"""`deepspeed.initialize` imports this module for the Muon optimizer, used or not. That would take half of each restart."""
COMPILER_USE = re.compile(rb"compile|inductor|triton|networkx", re.IGNORECASE)
"""A script with one of these words may configure the compiler or its dependencies before they are imported."""


@dataclass(frozen=True)
class Preload:
    """The imports that can run before a script starts."""

    names: tuple[str, ...]
    """Dotted names in import order. They include attributes, because transformers loads its classes lazily."""
    stop_reason: str
    """Why no further import is preloaded."""


def find_preload(script: Path, environ: Mapping[str, str]) -> Preload:
    """Return the preloadable imports that precede all user code in the script. No code is executed."""
    try:
        source = script.read_bytes()
        tree = ast.parse(source)
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError) as error:
        return Preload((), f"the script cannot be parsed: {error}")
    importlib.invalidate_caches()
    directory = str(script.resolve().parent)
    python_path = environ["PYTHONPATH"].split(os.pathsep) if environ.get("PYTHONPATH") else []
    names: list[str] = []
    stop_reason = "the script has no further imports"
    for line, name in _list_statements(tree):
        package = name.partition(".")[0]
        if package in PRELOADABLE_PACKAGES and not _has_code(PathFinder.find_spec(package, [directory])):
            names.append(name)
        elif package not in sys.stdlib_module_names or _has_code(
            PathFinder.find_spec(package, [directory, *python_path])
        ):
            action = f"imports {package}" if package else "runs code"
            stop_reason = f"line {line} {action}, which may affect later imports"
            break
    if any(name.partition(".")[0] == "deepspeed" for name in names) and not COMPILER_USE.search(source):
        names.append(COMPILER_MODULE)
    return Preload(tuple(dict.fromkeys(names)), stop_reason)


def _list_statements(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each top-level absolute import, and an empty name for any other statement."""
    has_docstring = ast.get_docstring(tree) is not None
    for node in tree.body[1:] if has_docstring else tree.body:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            yield from ((node.lineno, f"{node.module}.{alias.name}".removesuffix(".*")) for alias in node.names)
        else:
            yield node.lineno, ""


def _has_code(spec: ModuleSpec | None) -> bool:
    """Return whether a module was found and is more than a directory without `__init__.py`."""
    return spec is not None and spec.origin is not None


class ImportInputs:
    """The environment variables and module names that the preloaded imports depended on."""

    def __init__(self, on_lookup: Callable[[], None]) -> None:
        """`on_lookup` is called during the recording, before each top-level module is imported."""
        self._on_lookup = on_lookup
        self._variables: set[str] = set()
        self._modules: set[str] = set()
        self._environment_scanner = ""

    @contextmanager
    def record(self) -> Iterator[None]:
        """Record the module lookups and the use of `os.environ` inside the block."""
        environ_class: Any = type(os.environ)
        get_item, iterate = environ_class.__getitem__, environ_class.__iter__
        before = dict(os.environ)

        def record_read(environ: object, name: str | bytes) -> object:
            if _find_calling_package() not in ENVIRONMENT_SCANNERS:
                self._variables.add(os.fsdecode(name))
            return get_item(environ, name)

        def record_scan(environ: object) -> object:
            if (package := _find_calling_package()) not in ENVIRONMENT_SCANNERS:
                self._environment_scanner = package
            return iterate(environ)

        environ_class.__getitem__, environ_class.__iter__ = record_read, record_scan
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)
            environ_class.__getitem__, environ_class.__iter__ = get_item, iterate
        self._variables.update(name for name, _ in before.items() ^ os.environ.items())
        self._modules.update(name.partition(".")[0] for name in sys.modules if name != "__main__")

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> None:
        """Record a lookup as a meta path finder. Failed lookups matter too: the script's directory may satisfy them."""
        self._modules.add(name.partition(".")[0])
        if "." not in name:
            self._on_lookup()

    def find_scan_conflict(self) -> str:
        """Return which package has read the whole environment, which differs in every rank, or an empty string."""
        if self._environment_scanner:
            return f"{self._environment_scanner} reads the whole environment at import time"
        return ""

    def find_variable_conflict(self, changed_variables: Iterable[str]) -> str:
        """Return which of these variables the imports have used, or an empty string."""
        if used := sorted(self._variables.intersection(changed_variables)):
            return f"a preloaded module uses {', '.join(used)} at import time"
        return ""

    def find_conflict(self, directory: str, changed_variables: Iterable[str]) -> str:
        """Return why the imports could turn out differently in a rank, or an empty string if they cannot.

        `directory` contains the script. `changed_variables` differ between this process and the rank.
        """
        if conflict := self.find_variable_conflict(changed_variables):
            return conflict
        importlib.invalidate_caches()
        for name in sorted(self._modules):
            local = PathFinder.find_spec(name, [directory])
            # A plain directory, such as one for outputs, never takes precedence over an installed package.
            if local is not None and (_has_code(local) or not _has_code(PathFinder.find_spec(name))):
                return f"{name} in {directory} shadows a module that the fork server looked up"
        return ""


def _find_calling_package() -> str:
    """Return the top-level package of the code that is accessing `os.environ`."""
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__name__") in ("os", "collections.abc"):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).partition(".")[0]
