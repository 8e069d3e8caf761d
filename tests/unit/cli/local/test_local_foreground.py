"""How `deepseekjob run` ends, as its caller sees it: with which exit code, or of which signal."""

import json
import os
import queue
import signal
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_api import API_VERSION, KIND
from ciuic_api.status.job import State
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE, RunState, StoreState
from ciuic_cli.local import command, foreground, signals
from ciuic_cli.local.run import open_run
from ciuic_cli.local.runner import Runner
from deepseekjob import ClientError
from deepseekjob.cluster.job_summary import read_status
from tests.unit.cli.fake_guests import (
    SUCCEED,
    TIMEOUT_SECONDS,
    FakeGuest,
    Guests,
    Program,
    exit_with,
    guests,
    train,
    train_and_call,
)
from tests.unit.cli.local_projects import project

__all__ = ["guests", "project"]

HANDLED = (*signals.SAVING_SIGNALS, *signals.USER_SIGNALS, signal.SIGQUIT)
JOB_CONTROL = (*signals.TERMINAL_REQUESTS, signal.SIGTSTP, signal.SIGWINCH)
COMMAND: dict[str, Any] = {}
TRAINER: dict[str, Any] = {"file": "job.yaml", "line": "", "accelerator": "cpu"}
BOTH_KINDS = pytest.mark.parametrize("kind", [COMMAND, TRAINER], ids=["command", "trainer"])


class Shell:
    """Calls `run_in_foreground` in this process, which gets real signals but neither sends any nor dies of one."""

    def __init__(self, guests: Guests, monkeypatch: pytest.MonkeyPatch) -> None:
        self._guests = guests
        self._die = Mock()
        self._locks: list[int] = []
        self._stops = queue.Queue[None]()
        self.passed_on = queue.Queue[int]()
        """The signals that the runner has sent to the command."""
        witness = Mock(is_alive=False, take_signals=dict)
        group = Mock(witness=witness, runner_witness=witness, send=lambda number, _pids: self.passed_on.put(number))
        stop = Runner.stop

        def record_stop(runner: Runner, *, at_once: bool = False) -> None:
            stop(runner, at_once=at_once)
            self._stops.put(None)

        def record_lock(*arguments: Any) -> object:
            run = open_run(*arguments)
            self._locks.append(run.lock_fd)
            return run

        monkeypatch.setattr(Runner, "stop", record_stop)
        monkeypatch.setattr(signal, "raise_signal", self._die)
        monkeypatch.setattr(signals, "signal_command", lambda _pids, number: self.passed_on.put(number))
        monkeypatch.setattr(signals, "ECHO_SECONDS", 0)
        monkeypatch.setattr(command, "CommandGroup", lambda _: group)
        monkeypatch.setattr(command, "POLL_SECONDS", 0.01)
        monkeypatch.setattr(foreground, "open_run", record_lock)
        monkeypatch.setattr(foreground, "resource", Mock())
        monkeypatch.setattr(foreground, "_discard_output", Mock())
        monkeypatch.setattr(foreground, "ECHO_SECONDS", 0)

    def run(self, *programs: Program, **options: Any) -> int:
        """Return the exit code, or the negated number of the signal of which the process would have died."""
        self._guests.programs = list(programs)
        job = replace(self._guests.build_job(**options), is_attached=False)
        try:
            code = foreground.run_in_foreground(self._guests.machine, job, None, Mock())
        finally:
            while self._locks:
                os.close(self._locks.pop())
        assert not self._guests.programs and not self._guests.list_running()
        if not self._die.called:
            assert code >= 0
            return code
        (number,) = self._die.call_args.args
        assert signal.getsignal(number) is signal.SIG_DFL
        assert code == 128 + number  # This is the code of PID 1, which survives its own signal.
        return -int(number)

    def send(self, number: int) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, number)

    def stop_with(self, number: int) -> None:
        """Send a signal, and wait until it has made the runner stop."""
        self.send(number)
        self._stops.get(timeout=TIMEOUT_SECONDS)

    def read_state(self) -> State | None:
        return read_status(self._guests.machine.get_run("job").read("job")).state


@pytest.fixture
def shell(guests: Guests, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    spec = {"nodes": 1, "training": {"steps": 100}}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "job"}, "spec": spec}
    Path("job.yaml").write_text(json.dumps(job))
    handlers = {number: signal.signal(number, lambda *_: None) for number in (*HANDLED, *JOB_CONTROL)}
    wakeup = signal.set_wakeup_fd(-1)
    yield Shell(guests, monkeypatch)
    signal.set_wakeup_fd(wakeup)
    for number, handler in handlers.items():
        signal.signal(number, handler)


@BOTH_KINDS
def test_complete_run_is_not_trained_again(shell: Shell, guests: Guests, kind: dict[str, Any]) -> None:
    assert shell.run(SUCCEED, **kind) == 0
    assert shell.run(**kind) == (0 if kind else 99), "a command's files may have been edited"
    assert len(guests.agents) == 1


@pytest.mark.parametrize("code", [1, 3, 137, -signal.SIGKILL, -signal.SIGSEGV])
def test_run_ends_as_its_command_has(shell: Shell, code: int) -> None:
    assert shell.run(exit_with(code)) == code


def test_restarted_command_has_the_code_of_its_last_start(shell: Shell) -> None:
    assert shell.run(exit_with(3), SUCCEED, resume_args="--resume") == 0


def test_command_whose_agent_is_lost_fails(shell: Shell) -> None:
    def lose_agent(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        agent.process_code = 137

    assert shell.run(lose_agent) not in (0, 128 + signal.SIGTERM)


def test_trainer_that_fails_before_its_first_step_is_not_restarted(shell: Shell) -> None:
    def crash_at_once(agent: FakeGuest) -> Iterator[None]:
        yield
        agent.end_command(-signal.SIGKILL)

    assert shell.run(crash_at_once, **TRAINER) == 128 + signal.SIGKILL


def test_failed_trainer_has_the_code_of_its_rank(shell: Shell) -> None:
    assert shell.run(exit_with(CONFIGURATION_EXIT_CODE), **TRAINER) == CONFIGURATION_EXIT_CODE


@BOTH_KINDS
def test_run_that_is_stopped_by_a_request_does_not_succeed(shell: Shell, guests: Guests, kind: dict[str, Any]) -> None:
    stop = train_and_call(lambda: guests.machine.suspend(guests.machine.get_job("job"), True))
    assert shell.run(stop, **kind) == 128 + signal.SIGTERM


@BOTH_KINDS
def test_run_that_cannot_start_is_an_error(shell: Shell, guests: Guests, kind: dict[str, Any]) -> None:
    guests.report_fields["run"] = RunState(store=StoreState.REFUSED, message="Access denied.", scanned_attempt=1)
    with pytest.raises(ClientError, match="Access denied"):
        shell.run(store=guests.create_store(), **kind)


@pytest.mark.parametrize(
    ("number", "code"),
    [(signal.SIGINT, -signal.SIGINT), (signal.SIGTERM, 0), (signal.SIGHUP, 1), (signal.SIGUSR1, 99)],
)
def test_command_gets_the_signal_once_and_decides_how_the_run_ends(shell: Shell, number: int, code: int) -> None:
    def handle_signal(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        shell.send(number)
        assert shell.passed_on.get(timeout=TIMEOUT_SECONDS) == number
        agent.end_command(code)

    assert shell.run(handle_signal, max_restarts=3) == code
    assert shell.read_state() is State.SUSPENDED and shell.passed_on.empty()


def test_signal_before_the_start_of_the_command_ends_the_run(shell: Shell, guests: Guests) -> None:
    def interrupt() -> None:
        if len(guests.worlds) == 1:
            shell.stop_with(signal.SIGINT)

    guests.on_pass = interrupt
    assert shell.run() == -signal.SIGINT


@pytest.mark.parametrize(
    ("numbers", "saves"),
    [
        ([signal.SIGINT], True),
        ([signal.SIGUSR1], True),
        ([signal.SIGHUP, signal.SIGTERM], True),
        ([signal.SIGTERM, signal.SIGINT], False),
    ],
)
def test_trainer_saves_unless_ctrl_c_follows_and_dies_of_the_first_signal(
    shell: Shell, guests: Guests, numbers: list[int], saves: bool
) -> None:
    def interrupt() -> None:
        for number in numbers:
            shell.stop_with(number)

    assert shell.run(train_and_call(interrupt), **TRAINER) == -numbers[0]
    assert any(directive.stop for directive in guests.agents[0].directives) is saves


@BOTH_KINDS
def test_hangup_stays_ignored_under_nohup(shell: Shell, kind: dict[str, Any]) -> None:
    def check_handler(agent: FakeGuest) -> Iterator[None]:
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        yield from SUCCEED(agent)

    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    assert shell.run(check_handler, **kind) == 0
