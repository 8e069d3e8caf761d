"""Describes exceptions, and classifies them by their type and origin. No result but a summary depends on a message."""

from __future__ import annotations

import traceback
from collections.abc import Collection

MAX_CHAIN_LENGTH = 4096
"""A distributed load wraps one error for each rank."""

_EXTERNAL_CLASSES = frozenset(
    {
        "OSError",
        "MemoryError",
        "TimeoutError",
        "TimeoutExpired",
        "OutOfMemoryError",
        "AcceleratorError",
        "CudaError",
        "DeferredCudaCallError",
        "DistError",
        "DistBackendError",
        "RendezvousError",
        "BrokenExecutor",
        "RayError",
    }
)
"""Classes are named, because the hook must not import a library and their modules differ between versions."""
_EXTERNAL_PACKAGES = frozenset(
    {
        "http",
        "urllib3",
        "requests",
        "httpx",
        "httpcore",
        "aiohttp",
        "grpc",
        "pynvml",
        "boto3",
        "botocore",
        "s3transfer",
        "awscrt",
        "s3torchconnectorclient",
        "minio",
        "oss2",
        "azure",
        "google.api_core",
        "google.auth",
        "fsspec",
        "s3fs",
        "gcsfs",
        "multistorageclient",
    }
)
_COLLECTIVE_MODULES = frozenset({"torch.distributed.distributed_c10d", "deepspeed.comm.comm"})
"""Gloo raises a plain RuntimeError when a peer has gone, so only the call shows that it is an error of the network."""


def format_type(error: BaseException) -> str:
    """Return the class of an exception as a traceback prints it."""
    kind = type(error)
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


def format_error(error: BaseException) -> str:
    """Return the class and the whole message, without the quoted source code that precedes a SyntaxError."""
    error = _unwrap_remote_error(error)
    parts = traceback.format_exception_only(type(error), error)
    while len(parts) > 1 and parts[0].startswith(" "):
        del parts[0]
    return "".join(parts).strip()


def _unwrap_remote_error(error: BaseException) -> BaseException:
    """Return the exception that a Ray task has raised. The message of Ray's wrapper has it only after a traceback."""
    for _ in range(MAX_CHAIN_LENGTH):
        cause = getattr(error, "cause", None) if "RayTaskError" in _list_classes(error) else None
        if not isinstance(cause, BaseException):
            break
        error = cause
    return error


def _list_classes(error: BaseException) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}


def find_root(error: BaseException) -> BaseException:
    """Return the exception that a traceback prints first."""
    for _ in range(MAX_CHAIN_LENGTH):
        earlier = error.__cause__ if error.__suppress_context__ else error.__context__
        if earlier is None:
            break
        error = earlier
    return error


def list_chain(error: BaseException, *, with_handled: bool = True) -> list[BaseException]:
    """Return an exception, its causes, those that it wraps and, if `with_handled`, those during whose handling it
    occurred."""
    chain = [error]
    seen = {id(error)}
    for current in chain:
        related = [current.__cause__, *_list_wrapped(current)]
        if with_handled:
            related.append(current.__context__)
        for other in related:
            if isinstance(other, BaseException) and id(other) not in seen and len(chain) < MAX_CHAIN_LENGTH:
                seen.add(id(other))
                chain.append(other)
    return chain


def _list_wrapped(error: BaseException) -> list[object]:
    classes = _list_classes(error)
    if "RayTaskError" in classes:
        return [getattr(error, "cause", None)]
    if "CheckpointException" in classes:
        return [failure for failure, _stack in getattr(error, "failures", {}).values()]
    if "BaseExceptionGroup" in classes:
        return list(getattr(error, "exceptions", ()))
    return []


def is_external(error: BaseException) -> bool:
    """Return whether one exception of a chain means trouble with I/O, the network, a device or memory."""
    if _list_wrapped(error):
        return False
    for kind in type(error).__mro__:
        is_of_client = any(f"{kind.__module__}.".startswith(f"{package}.") for package in _EXTERNAL_PACKAGES)
        if is_of_client or kind.__name__ in _EXTERNAL_CLASSES:
            return True
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__))
    return not _COLLECTIVE_MODULES.isdisjoint(modules)


def has_passed_through(error: BaseException, functions: Collection[str]) -> bool:
    return any(frame.f_code.co_name in functions for frame, _ in traceback.walk_tb(error.__traceback__))
