"""Tests which errors `wrap` keeps from the program, and which ones it lets through."""

import inspect
import signal
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.hook.patching import wrap
from ciuic.hook.requested_saves import save_requests
from ciuic.hook.resume.restored import RestoredCheckpoint
from ciuic.hook.resume.verification import Verification


def build_wrapper(function: Callable[..., Any], around: Callable[..., Any]) -> Any:
    owner = SimpleNamespace(function=function)
    wrap(owner, "function", around)
    return owner.function


@pytest.mark.parametrize("around", [lambda original: 1 / 0, lambda original: original() / 0])
def test_original_runs_once_per_call_of_a_broken_wrapper(
    around: Callable[..., Any], capfd: pytest.CaptureFixture[str]
) -> None:
    call = build_wrapper(iter(range(9)).__next__, around)
    assert [call(), call()] == [0, 1]
    assert capfd.readouterr().err.count("ZeroDivisionError") == 1


def test_broken_wrapper_does_not_hide_the_error_of_the_original() -> None:
    def around(original: Callable[[], None]) -> None:
        try:
            original()
        finally:
            raise ValueError

    with pytest.raises(KeyError):
        build_wrapper(Mock(side_effect=[KeyError, None]), around)()


def test_wrapper_sees_the_signature_of_the_original() -> None:
    assert list(build_wrapper(lambda step=0: None, inspect.signature)().parameters) == ["step"]


def test_error_of_a_signal_handler_reaches_the_program() -> None:
    previous = signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
    try:
        with pytest.raises(ZeroDivisionError):
            build_wrapper(lambda: None, lambda _: signal.raise_signal(signal.SIGUSR1))()
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_wrong_weights_stop_the_program() -> None:
    verification = Mock(_compare_state=lambda *_: "The weights differ.")
    with pytest.raises(RuntimeError, match="The weights differ"):
        build_wrapper(lambda: None, lambda _: Verification.begin_update(verification, None))()


def test_failed_download_reaches_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic.hook.resume.restored.get_attempt_dir", lambda: None)
    monkeypatch.setattr("ciuic.ipc.processes.ask", Mock(return_value=None))
    restored = Mock(remote_files={"/shard"})
    with pytest.raises(ConnectionError):
        build_wrapper(lambda: None, lambda _: RestoredCheckpoint.fetch_ranges(restored, {"/shard": [(0, 1)]}))()


def test_error_of_a_requested_save_reaches_the_program() -> None:
    loop = save_requests._Loop(save_requests.Saver("mini", Mock(side_effect=OSError("full"))), Mock(), Mock())
    with pytest.raises(OSError, match="full"):
        build_wrapper(lambda: None, lambda _: loop.execute(save_requests.Decision("requested", 0), 1))()
