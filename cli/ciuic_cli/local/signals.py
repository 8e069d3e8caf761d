"""Passes the runner's signals on to a local command, each exactly once and to the processes that it was meant for.

A signal that usually ends a program waits until the training has saved, if it can. What follows is up to the command,
as it would be without us: it may exit, save again or go on. The runner only remembers the signal, so that it neither
restarts the command nor takes its end for a success.
"""

import math
import os
import select
import signal
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from pathlib import Path

from ciuic.ipc.processes import Evidence, ProcessRecord, read_workers
from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.records import StopSave
from ciuic.system import procfs
from ciuic_agent.command_state import FORWARDED_SIGNALS, CommandState, signal_command

from .process_group import CommandGroup, signal_callers
from .relay import OutputRelay
from .runner import Runner

SAVING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
TERMINAL_REQUESTS = (signal.SIGTTIN, signal.SIGTTOU)
"""A group in the background is stopped with these when it reads from the terminal or changes its settings."""
ECHO_SECONDS = 0.1
"""Signals within this time are one: `timeout` sends each twice, and a scheduler signals one process after another."""
STEP_SECONDS = 120.0
"""A signal waits this long for the current step to end, and `runPolicy.maxStopSeconds` for the whole save."""
DELIVERY_SECONDS = 1.0
"""After their save, the workers wait this long for a launcher to pass the signal on, instead of beginning a step."""
USER_SIGNAL_SECONDS = 600.0
"""A program that still runs this long after SIGUSR1 or SIGUSR2 has not taken it as a request to stop."""
MIN_LOAN_SECONDS = 10.0
"""A program that looks for a key in every step is stopped for the terminal at most this often."""
START_SECONDS = 1.0
"""The agent names the command's process within this time after it has started it."""
BLOCKED_SECONDS = 1.0


def is_save_pending(states: Collection[StopSave | None], waited_seconds: float, limit_seconds: float) -> bool:
    """Return whether a signal keeps waiting, given how far each running worker is with its save."""
    if StopSave.SAVING in states:
        return waited_seconds < limit_seconds
    return StopSave.POSSIBLE in states and waited_seconds < min(STEP_SECONDS, limit_seconds)


class SignalRouter:
    """Create and call this in the main thread. It replaces the handlers of all signals that are not ignored."""

    def __init__(
        self, runner: Runner, group: CommandGroup, relays: Sequence[OutputRelay], say: Callable[[str], None]
    ) -> None:
        self._runner = runner
        self._group = group
        self._relays = relays
        self._say = say
        self.unpassed: int | None = None
        """A signal that has stopped the run while no command was running."""
        self._waiting: dict[int, bool] = {}
        """The signals that wait for a save, and for each whether it is for the whole group."""
        self._save_began_at: float | None = None
        self._release_at = math.inf
        self._lends_unasked = bool(relays) and os.getpgrp() == os.getpid()
        """Some programs, such as wget, behave differently in the background. A calling script keeps its terminal."""
        self._request: tuple[object, float] | None = None
        """The step and the time at which the command asked for the terminal, until it has trained on."""
        self._received: set[int] = set()
        self._wakeup, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        handled = (*FORWARDED_SIGNALS, *TERMINAL_REQUESTS, signal.SIGTSTP, signal.SIGWINCH)
        self._handled = [number for number in handled if signal.getsignal(number) is not signal.SIG_IGN]
        for number in self._handled:
            signal.signal(number, self._receive)

    def _receive(self, number: int, _frame: object) -> None:
        self._received.add(number)
        self._note_interruption(number)

    def _note_interruption(self, number: int) -> None:
        if number in FORWARDED_SIGNALS:
            self._runner.note_interruption(USER_SIGNAL_SECONDS if number in USER_SIGNALS else math.inf)

    def close(self) -> None:
        for number in self._handled:
            signal.signal(number, signal.SIG_DFL)

    def run_once(self, timeout_seconds: float) -> None:
        """Wait for signals and pass them on. Then bring a pending save and the terminal up to date."""
        witnesses = [self._group.witness.fileno()] if self._group.witness.is_alive else []
        if select.select([self._wakeup, *witnesses], [], [], timeout_seconds)[0]:
            self._handle_signals()
        state = self._runner.read_command_state()
        workers = _list_running_workers(state)
        self._follow_save(state, workers)
        self._assign_terminal(state, workers)
        is_blocked = any(time.monotonic() - relay.writing_since > BLOCKED_SECONDS for relay in self._relays)
        if is_blocked or self._waits_for_person(state, workers):
            self._runner.note_pause()
        if any(relay.is_broken for relay in self._relays):
            self._runner.note_interruption(math.inf)

    def _handle_signals(self) -> None:
        with self._runner.planning:  # The command may be dying of a signal that the runner has yet to learn of.
            time.sleep(ECHO_SECONDS)
            with suppress(BlockingIOError):
                os.read(self._wakeup, 4096)
            received = set(self._received)
            self._received -= received
            of_command = self._group.witness.take_signals()
            of_callers = self._group.runner_witness.take_signals()
            from_terminal = {number for number in self._handled if of_command.get(number)} - received
            for number in of_command.keys() & self._handled:
                self._note_interruption(number)
            self._runner.wait_for_start(START_SECONDS)

        for number in FORWARDED_SIGNALS:
            if number in from_terminal:
                signal_callers(number)
            if number in received or number in from_terminal:
                is_for_group = number in of_callers or number in KEYBOARD_SIGNALS
                self._pass_on(number, is_for_group=is_for_group, has_arrived=number in of_command)
        if signal.SIGWINCH in received | from_terminal:
            for relay in self._relays:
                relay.copy_window_size()
            self._group.send(signal.SIGWINCH)
        self._control_job(received, of_command.keys() - received)

    # --- Signals for the command ---

    def _pass_on(self, number: int, *, is_for_group: bool, has_arrived: bool) -> None:
        state = self._runner.read_command_state()
        if has_arrived and state.attempt and state.attempt == self._runner.job.status.attempt:
            self._waiting.pop(number, None)
            return
        if not state.pids:
            self._runner.stop(at_once=self.unpassed is not None and number in KEYBOARD_SIGNALS)
            self.unpassed = number
            return

        workers = _list_running_workers(state)
        can_save = any(worker.saver.stop is StopSave.POSSIBLE for worker in workers)
        may_wait = number in SAVING_SIGNALS and not self._waits_for_person(state, workers)
        if may_wait and can_save and self._save_began_at is None:
            self._save_began_at = time.monotonic()
            self._waiting[number] = is_for_group
            self._runner.request_save(True)
            advice = " To skip this, press Ctrl+C again." if number == signal.SIGINT else ""
            self._say(f"Saving before {signal.Signals(number).name} is passed on.{advice}")
        elif may_wait and self._waiting and number != signal.SIGINT:  # A closing terminal sends several signals.
            self._waiting[number] = is_for_group
        else:
            self._waiting.pop(number, None)
            self._send(number, state, is_for_group=is_for_group)

    def _follow_save(self, state: CommandState, workers: Sequence[ProcessRecord]) -> None:
        now = time.monotonic()
        if self._save_began_at is None:
            return
        limit_seconds = self._runner.job.spec.run_policy.max_stop_seconds
        if self._waiting and is_save_pending(
            [each.saver.stop for each in workers], now - self._save_began_at, limit_seconds
        ):
            return
        for number in list(self._waiting):
            self._send(number, state, is_for_group=self._waiting.pop(number))
        self._release_at = min(self._release_at, now + DELIVERY_SECONDS)
        if now >= self._release_at:
            self._runner.request_save(False)

    def _send(self, number: int, state: CommandState, *, is_for_group: bool) -> None:
        if is_for_group:
            self._group.send(number, state.pids)
        else:
            signal_command(state.pids, number)

    # --- The terminal ---

    def _control_job(self, received: set[int], of_command: set[int]) -> None:
        """Give the terminal to the group that has asked for it. If neither has it, or at Ctrl+Z, suspend both."""
        state = self._runner.read_command_state()
        if of_command.intersection(TERMINAL_REQUESTS):
            self._request = _read_position(state), time.monotonic()
            if not self._group.lend_terminal():
                signal_callers(signal.SIGTTIN)
                self._suspend(signal.SIGTTIN)
            self._group.send(signal.SIGCONT)
        elif received.intersection(TERMINAL_REQUESTS):  # A pager in our pipeline wants a key.
            self._lends_unasked = False
            self._request = None
            if self._group.reclaim_terminal():
                signal_callers(signal.SIGCONT)
            else:
                self._suspend(signal.SIGTTIN)
        if signal.SIGTSTP in received | of_command:
            if signal.SIGTSTP in received:
                self._group.send(signal.SIGTSTP, state.pids)
            else:
                signal_callers(signal.SIGTSTP)
            self._suspend(signal.SIGTSTP)
            self._assign_terminal(state, _list_running_workers(state))
            self._group.send(signal.SIGCONT, state.pids)

    def _suspend(self, number: int) -> None:
        with self._runner.planning:
            self._group.suspend_runner(number)
            self._runner.note_pause()

    def _assign_terminal(self, state: CommandState, workers: Sequence[ProcessRecord]) -> None:
        """Keep the terminal while the command trains, so that Ctrl+C reaches the runner first."""
        if self._request is not None:
            position, asked_at = self._request
            if position != _read_position(state) and time.monotonic() - asked_at > MIN_LOAN_SECONDS:
                self._request = None
        is_training = any(worker.worker.evidence is Evidence.TRAINING for worker in workers)
        if self._request is not None or (self._lends_unasked and not is_training):
            self._group.lend_terminal()
        else:
            self._group.reclaim_terminal()

    def _waits_for_person(self, state: CommandState, workers: Sequence[ProcessRecord]) -> bool:
        is_at_prompt = self._request is not None and self._request[0] == _read_position(state)
        return is_at_prompt or any(worker.is_in_debugger or _is_traced(worker.pid) for worker in workers)


def _list_running_workers(state: CommandState) -> list[ProcessRecord]:
    if state.pids:
        with suppress(FileNotFoundError):  # The directory ends with the agent.
            return [
                worker for worker in read_workers(Path(state.attempt_dir)).values() if procfs.is_running(worker.pid)
            ]
    return []


def _read_position(state: CommandState) -> tuple[str, int]:
    """Return the attempt and the step of the first rank. A report would be too late to tell what preceded a prompt."""
    progress = None
    with suppress(FileNotFoundError), closing(ProgressReader(Path(state.attempt_dir, "progress-00000"))) as reader:
        progress = reader.read()
    return state.attempt_dir, progress.step if progress is not None else 0


def _is_traced(pid: int) -> bool:
    """Return whether a debugger such as gdb holds a process. The agent's own py-spy does that for a moment too."""
    fields = procfs.read_fields(pid, "status")
    is_held = fields.get("State", "").startswith("t")
    return is_held and procfs.read_executable_name(int(fields.get("TracerPid", "0"))) not in ("", "py-spy")
