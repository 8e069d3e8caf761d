"""Handles SIGTERM, with which the agent asks a rank to stop.

A rank that has nothing to save exits at once. After `defer`, the signal only sets a flag, so that all ranks finish
their step and save it. A download always ends at once, because it can take far longer than the grace period.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ciuic.protocol.records import STOPPED_EXIT_CODE

_is_requested = False
_is_deferred = False
_clean_ups: list[Callable[[], None]] = []


def install() -> None:
    """Handle SIGTERM. Requests are deferred at first."""
    defer()
    signal.signal(signal.SIGTERM, _handle_signal)


@contextmanager
def exit_at_interrupt() -> Iterator[None]:
    """Make Ctrl+C end an offline command at once. A KeyboardInterrupt would wait for the threads of a download."""
    numbers = (signal.SIGINT, signal.SIGTERM)
    previous = [signal.signal(number, lambda received, _frame: _exit(128 + received)) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, previous, strict=True):
            signal.signal(number, handler)


def is_requested() -> bool:
    return _is_requested


def defer() -> None:
    global _is_deferred
    _is_deferred = True


def exit_until_deferred() -> None:
    """Exit at a request, also at an earlier one. The trainer calls this if it has no checkpoint to restore."""
    global _is_deferred
    _is_deferred = False
    if _is_requested:
        _exit(STOPPED_EXIT_CODE)


@contextmanager
def exit_at_once(clean_up: Callable[[], None]) -> Iterator[None]:
    """Answer a request by calling `clean_up` and exiting."""
    _clean_ups.append(clean_up)
    try:
        if _is_requested:
            _exit(STOPPED_EXIT_CODE)
        yield
    finally:
        _clean_ups.remove(clean_up)


def _handle_signal(_number: int, _frame: object) -> None:
    global _is_requested
    _is_requested = True
    if _clean_ups or not _is_deferred:
        _exit(STOPPED_EXIT_CODE)


def _exit(code: int) -> None:
    for clean_up in _clean_ups:
        clean_up()
    os._exit(code)
