"""Helpers for requested and automatic saves, which run a framework's save function without an effect on the
training."""

from __future__ import annotations

import os
import random
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

SMALL_FILES_BYTES = 2**20
"""The allowance for random states, metadata and configuration in an estimate."""
OPTIMIZER_BYTES_PER_PARAMETER = 12
"""Mixed-precision Adam keeps a copy of each weight and two moments in 32 bits."""


@contextmanager
def replacing(owner: Any, **values: object) -> Iterator[None]:
    """Replace attributes of an object or module during a block. Those that it does not have are ignored."""
    with ExitStack() as stack:
        for name, value in values.items():
            if not hasattr(owner, name):
                continue
            previous = getattr(owner, name)
            was_own = name in vars(owner)
            setattr(owner, name, value)
            if not was_own and name in vars(owner):
                stack.callback(delattr, owner, name)
            else:
                stack.callback(setattr, owner, name, previous)
        yield


@contextmanager
def deferring_errors(*functions: tuple[Any, str]) -> Iterator[None]:
    """Raise the first error of `torch.save`, `os.makedirs` and the named functions only at the end of a block.

    A save has collectives between its writes. A rank whose disk is full must still take part in them, or the others
    would wait forever. The functions must not contain a collective, and their callers must accept None as a result.
    """
    errors: list[Exception] = []
    thread = threading.get_ident()
    is_inside = False

    def defer(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            nonlocal is_inside
            if is_inside or threading.get_ident() != thread:
                return original(*args, **kwargs)
            is_inside = True
            try:
                return original(*args, **kwargs)
            except FileExistsError:
                raise  # Callers expect this one.
            except Exception as error:  # noqa: BLE001 - it is raised below
                errors.append(error)
                return None
            finally:
                is_inside = False

        return call

    with ExitStack() as stack:
        for owner, name in ((sys.modules["torch"], "save"), (os, "makedirs"), *functions):
            if hasattr(owner, name):
                stack.enter_context(replacing(owner, **{name: defer(getattr(owner, name))}))
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a deferred error is raised first, because it may be the cause
            errors.append(error)
        except BaseException as error:
            # torch.distributed.checkpoint raises this in all ranks, and it is not an `Exception`.
            if type(error).__name__ != "CheckpointException":
                raise
            causes = [failure[0] for failure in getattr(error, "failures", {}).values()] or [error]
            errors.append(OSError(str(causes[0])))
    if errors:
        raise errors[0]


def capture_random_state() -> dict[str, Any]:
    """Return the state of this rank's global random generators, in types that `torch.load` accepts with
    `weights_only`."""
    torch: Any = sys.modules["torch"]
    state = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if (numpy := sys.modules.get("numpy")) is not None:
        name, keys, *rest = numpy.random.get_state()
        state["numpy"] = (name, keys.tolist(), *rest)
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def restore_random_state(state: Mapping[str, Any]) -> None:
    torch: Any = sys.modules["torch"]
    random.setstate(state["python"])
    torch.set_rng_state(state["torch"].cpu())
    if "numpy" in state and (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.set_state(state["numpy"])
    if "cuda" in state and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"].cpu())


@contextmanager
def preserving_random_state() -> Iterator[None]:
    """Undo any use of the global random generators in a block."""
    state = capture_random_state()
    try:
        yield
    finally:
        restore_random_state(state)


def do_nothing(*_args: Any, **_kwargs: Any) -> None:
    """Replace a function with an effect that an automatic save must not have."""


def measure_model_bytes(model: Any, scale: int, *, saves_frozen: bool = True) -> tuple[int, int]:
    """Return the size of a model's weights and of its optimizer's state. Each parameter counts `scale` times."""
    weights_bytes = count_tensor_bytes(list(model.buffers()))
    trainable = 0
    for parameter in model.parameters():
        count = getattr(parameter, "ds_numel", parameter.numel()) * scale
        if parameter.requires_grad:
            trainable += count
        if parameter.requires_grad or saves_frozen:
            weights_bytes += count * parameter.element_size()
    return weights_bytes, trainable * OPTIMIZER_BYTES_PER_PARAMETER


def count_tensor_bytes(value: Any) -> int:
    """Return the size of the tensors in nested containers. Only the local part of a distributed tensor counts."""
    if isinstance(value, Mapping):
        return sum(map(count_tensor_bytes, value.values()))
    if isinstance(value, (list, tuple)):
        return sum(map(count_tensor_bytes, value))
    tensor = getattr(value, "_local_tensor", value)
    return int(tensor.numel() * tensor.element_size()) if hasattr(tensor, "element_size") else 0
