"""Extends the user's libraries without importing them, and without raising errors in the user's code.

`after_import` waits until the script has imported a module. Its callback then observes a function with `before_call` or
`after_call`, or takes control of it with `wrap`. An error in a wrapper turns off all wrappers of its adapter, so work
that the adapter can do without belongs in a function that is `guarded`.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, ClassVar, TypeVar

Result = TypeVar("Result")

_PASS_MARK = "_ciuic_is_for_program"

_callbacks: dict[str, list[Callable[[Any], object]]] = {}
_preparations: dict[str, Callable[[], object]] = {}
_fork_callbacks: list[Callable[[], object]] = []


def log(message: str) -> None:
    """Write a line to the standard error descriptor. The script may have replaced or locked `sys.stderr`."""
    with suppress(OSError):
        os.write(2, f"DeepSeekJob: {message}\n".encode(errors="replace"))


def _log_error(name: str, error: BaseException) -> None:
    log(f"the startup hook ignored {error!r} in {name}; set spec.hook.mode: Disabled to turn it off")


def guarded(function: Callable[..., Result]) -> Callable[..., Result | None]:
    """Make a function return None instead of raising an `Exception`. Only its first error is logged."""
    has_failed = False

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Result | None:
        nonlocal has_failed
        try:
            return function(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - monitoring must not stop the training
            if not has_failed:
                has_failed = True
                _log_error(call.__name__, error)
            return None

    return call


def is_compiling() -> bool:
    """Return whether torch.compile is tracing the caller. Tracing a report would break the graph."""
    try:
        torch: Any = sys.modules["torch"]
        check = getattr(getattr(torch, "compiler", None), "is_compiling", None) or torch._utils.is_compiling
    except (KeyError, AttributeError):  # PyTorch is not imported yet, or has no compiler.
        return False
    return bool(check())


def is_capturing() -> bool:
    """Return whether the script is recording a CUDA graph. Reading a tensor would then be an error."""
    cuda = sys.modules["torch"].cuda
    return bool(cuda.is_initialized() and cuda.is_current_stream_capturing())


def find_distributed() -> Any:
    """Return `torch.distributed` if the script has joined a process group, and otherwise None."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return distributed
    return None


@contextmanager
def passing_errors() -> Iterator[None]:
    """Let the errors of a block or a decorated function through `wrap`, because the caller must not continue after
    them."""
    try:
        yield
    except Exception as error:
        vars(error)[_PASS_MARK] = True
        raise


def _is_for_program(error: Exception) -> bool:
    """Return whether an error comes from `passing_errors`, or from a signal handler, which can run within any
    wrapper."""
    import traceback

    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    frames = traceback.walk_tb(error.__traceback__)
    return _PASS_MARK in vars(error) or any(frame.f_code in handlers for frame, _ in frames)


class WrapperGroup:
    """Wrappers that depend on each other. After an error in one of them, all are bypassed."""

    attaching: ClassVar[WrapperGroup | None] = None
    """The group of the adapter that is being attached."""
    by_module: ClassVar[dict[str, WrapperGroup]] = {}
    """The groups for wrappers that an adapter adds later, by the module that defines them."""

    def __init__(self, report: Callable[[BaseException], object]) -> None:
        self._report = report
        self.has_failed = False

    def fail(self, error: BaseException) -> None:
        self.has_failed = True
        self._report(error)


class _Original:
    """Calls a function, and remembers the result or the error of its last call."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__ = function  # `inspect.signature` follows this name.
        self.outcome: dict[str, Any] = {}

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            result = self.__wrapped__(*args, **kwargs)
        except BaseException as error:
            self.outcome = {"error": error}
            raise
        self.outcome = {"result": result}
        return result


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function or method with `around(original, *args, **kwargs)`, if this version of the library has it.

    The caller gets the errors of the original. After an error of `around`, the original is called unless it has been
    already.
    """
    classes = owner.__mro__ if isinstance(owner, type) else ()
    attribute: Any = next((vars(each)[name] for each in classes if name in vars(each)), None)
    is_decorated = isinstance(attribute, (classmethod, staticmethod))
    function = attribute.__func__ if is_decorated else getattr(owner, name, None)
    if function is None:
        return
    alone = WrapperGroup(functools.partial(_log_error, name))
    group = WrapperGroup.attaching or WrapperGroup.by_module.get(getattr(around, "__module__", ""), alone)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if group.has_failed:
            return function(*args, **kwargs)
        if is_compiling():  # The compiler of PyTorch 2.1 crashes on a call of `_Original`.
            return around(function, *args, **kwargs)
        original = _Original(function)
        try:
            return around(original, *args, **kwargs)
        except Exception as error:
            if error is original.outcome.get("error") or _is_for_program(error):
                raise
            group.fail(error)
            outcome = original.outcome
        finally:
            original.outcome = {}  # A traceback refers to it, and the cycle would keep the program's tensors alive.
        if "error" in outcome:
            raise outcome.pop("error")
        return outcome["result"] if outcome else function(*args, **kwargs)

    setattr(owner, name, type(attribute)(call) if is_decorated else call)


def before_call(owner: Any, name: str, callback: Callable[..., object]) -> None:
    """Pass the arguments of each call of a function or method to a guarded callback first."""
    notify = guarded(callback)

    def around(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        notify(*args, **kwargs)
        return original(*args, **kwargs)

    wrap(owner, name, around)


def after_call(owner: Any, name: str, callback: Callable[..., object]) -> None:
    """Pass the arguments of each call of a function or method to a guarded callback, once it has returned without an
    error."""
    notify = guarded(callback)

    def around(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        notify(*args, **kwargs)
        return result

    wrap(owner, name, around)


def get_argument(args: Sequence[Any], kwargs: Mapping[str, Any], position: int, name: str, default: Any = None) -> Any:
    """Return an argument of a call, whether it was passed by position or by name."""
    return args[position] if position < len(args) else kwargs.get(name, default)


def replace_argument(
    args: tuple[Any, ...], kwargs: dict[str, Any], position: int, name: str, value: object
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a call with one of them replaced or added."""
    if position < len(args):
        return (*args[:position], value, *args[position + 1 :]), kwargs
    return args, {**kwargs, name: value}


def after_fork(callback: Callable[[], object]) -> None:
    """Call a function in each forked child, including the workers of a fork point, where `os.register_at_fork` has no
    effect."""
    os.register_at_fork(after_in_child=callback)
    _fork_callbacks.append(callback)


def run_fork_callbacks() -> None:
    for callback in _fork_callbacks:
        callback()


def after_import(name: str, callback: Callable[[Any], object]) -> None:
    """Pass a module to a guarded callback when the script has imported it, or now if it is already imported."""
    if sys.modules.get(name) is not None:
        guarded(callback)(sys.modules[name])
        return
    _callbacks.setdefault(name, []).append(guarded(callback))
    _finder.install()


def before_import(packages: Collection[str], callback: Callable[[], object]) -> None:
    """Call a guarded callback once, before the script runs a module of any of these top-level packages.

    It is in time to call `after_import` for that module. If one of them is already imported, it is called now.
    """

    @guarded
    def prepare() -> None:
        for package in packages:
            _preparations.pop(package, None)
        callback()

    _preparations.update(dict.fromkeys(packages, prepare))
    _finder.install()
    if not sys.modules.keys().isdisjoint(packages):
        prepare()


class _Finder:
    """Lets the other finders locate a module that has callbacks, and wraps its loader."""

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def install(self) -> None:
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_awaited = name in _callbacks or name.partition(".")[0] in _preparations
        # Other import hooks also delegate to all finders, including this one.
        if not is_awaited or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = _ask_all_finders(name, path, target)
        finally:
            self._searching.discard(name)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            loader: Any = _Loader(spec)
            spec.loader = loader
        return spec


def _ask_all_finders(name: str, path: Any, target: ModuleType | None) -> ModuleSpec | None:
    for finder in sys.meta_path:
        if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
            return spec
    return None


class _Loader:
    """Runs a module with its real loader, and then runs its callbacks."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def create_module(self, spec: ModuleSpec) -> Any:
        # Python holds its global import lock in `find_spec`, and has put the module into sys.modules in `exec_module`.
        if prepare := _preparations.get(spec.name.partition(".")[0]):
            prepare()
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        for callback in _callbacks.pop(self._spec.name, ()):
            callback(sys.modules.get(self._spec.name, module))


_finder = _Finder()
