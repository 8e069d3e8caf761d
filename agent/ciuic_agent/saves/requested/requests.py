"""Passes requests for saves to the script's processes, and summarizes their answers for the operator.

`ciuic.hook.saves` describes the protocol. This module touches only the attempt's directory, so the event loop may
call it.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from ciuic.ipc.attempt_directory import write_instruction
from ciuic.ipc.processes import ProcessRecord, read_records
from ciuic.ipc.save_requests import Orders, SaverState
from ciuic.protocol.records import Finding, StopSave
from ciuic.system import procfs
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.wire.messages import Directive, SaveReport

logger = logging.getLogger(__name__)

MAX_SECONDS = 1e9
_URGENCY = (StopSave.SAVING, StopSave.POSSIBLE, StopSave.SAVED, StopSave.IMPOSSIBLE)
"""A pod is in the first of these states that any of its processes is in."""


class SaveRequester:
    """The requests of one pod. Other threads may set `automatic_directory` and `automatic_obstacle`."""

    def __init__(self, initial: Orders, get_copy_seconds: Callable[[], float] = lambda: 0.0) -> None:
        self._get_copy_seconds = get_copy_seconds
        self._initial = self._orders = initial
        self._written: Orders | None = None
        self._attempt_dir: Path | None = None
        self._was_told_to_wait = False
        self._errors = OnceLogger(logger)
        self._savers: list[ProcessRecord] = []
        """The processes of this attempt that have answered as of the last `poll`, including those that have exited."""
        self.automatic_directory: Path | None = None
        """The directory to which the ranks may write an automatic save, or None while there is no room."""
        self.automatic_obstacle: Finding | None = None
        """Explains why there is no room."""

    def begin_attempt(self, attempt_dir: Path) -> None:
        """Write the first orders. Call this before the ranks start."""
        self._attempt_dir = attempt_dir
        self._orders = self._initial
        self._written = None
        self._savers = []
        self.poll()

    def end_attempt(self) -> None:
        self._attempt_dir = None

    def apply_directive(self, directive: Directive) -> None:
        self._orders = replace(
            self._orders,
            request_id=directive.save_request,
            prefers_automatic=directive.prefers_automatic,
            failure_interval_seconds=directive.failure_interval_seconds,
            cost_seconds=directive.save_cost_seconds,
        )
        if directive.saves_and_waits:
            self._orders = replace(self._orders, is_stopping=True, prefers_automatic=False)
        elif self._was_told_to_wait:
            self._orders = replace(self._orders, is_released=True)
        self._was_told_to_wait = directive.saves_and_waits

    def request_stop(self) -> None:
        """Ask the ranks to save and then wait for SIGTERM."""
        self._orders = replace(self._orders, is_stopping=True)
        self._write_orders()

    def release(self) -> None:
        """Let the ranks continue. Call this after SIGTERM, or a rank without a handler would begin another step."""
        self._orders = replace(self._orders, is_released=True)
        self._write_orders()

    def poll(self) -> None:
        """Write the orders if they have changed, and read the answers."""
        if self._attempt_dir is None:
            return
        self._write_orders()
        self._savers = read_savers(self._attempt_dir)

    def _write_orders(self) -> None:
        directory = self.automatic_directory
        orders = replace(
            self._orders,
            automatic_directory=None if directory is None else str(directory),
            copy_seconds=self._get_copy_seconds(),
        )
        if self._attempt_dir is None or orders == self._written:
            return
        try:
            write_instruction(self._attempt_dir, orders)
            self._written = orders
        except OSError as error:
            self._errors.log(f"cannot ask the ranks for a save: {error}", key=type(error).__name__)

    def get_stop_save(self) -> StopSave | None:
        """Return how far the save for a stop is, or None if no process in this pod runs a loop that has answered."""
        found = set()
        for record in self._savers:
            if record.saver.stop is StopSave.SAVED or procfs.is_running(record.pid):
                found.add(record.saver.stop)
        for stop in _URGENCY:
            if stop in found:
                return stop
        return None

    def describe(self) -> SaveReport | None:
        """Summarize the answers of the latest training loop, or return None if there are none."""
        if self._attempt_dir is None or not self._savers:
            return None
        latest = self._savers[-1].saver
        answered_id, answered_step = self._find_answer()
        return SaveReport(
            stop=self.get_stop_save() or StopSave.IMPOSSIBLE,
            accepts_requests=latest.accepts_requests,
            limitation=latest.limitation,
            answered_id=answered_id,
            answered_step=answered_step,
            has_automatic_saves=latest.has_automatic_saves,
            automatic_obstacle=self._describe_automatic_obstacle(latest),
            has_long_pauses=any(record.saver.has_long_pauses for record in self._savers),
            interval_seconds=_limit(latest.interval_seconds),
            cost_seconds=_limit(latest.cost_seconds),
            total_seconds=_limit(latest.total_seconds),
            training_seconds=_limit(latest.training_seconds),
        )

    def _find_answer(self) -> tuple[str, int | None]:
        """Return the ID of the current request if a process has answered it, and the step if it has saved."""
        for record in self._savers:
            answer = record.saver.answer
            if answer is None or answer.request_id != self._orders.request_id:
                continue
            if answer.step is None or answer.step < 0:
                return answer.request_id, None
            return answer.request_id, answer.step
        return "", None

    def _describe_automatic_obstacle(self, state: SaverState) -> Finding | None:
        if state.automatic_obstacle is not None:
            return state.automatic_obstacle
        if not state.automatic_error:
            return self.automatic_obstacle
        return Finding(f"The last automatic save failed: {state.automatic_error}.", "See the log of the ranks.")


def read_savers(attempt_dir: Path) -> list[ProcessRecord]:
    """Return the records of the processes that have run a training loop, the one with the most recent answer last."""
    savers = (record for record in read_records(attempt_dir) if record.saver.updated_at)
    return sorted(savers, key=lambda record: record.saver.updated_at)


def _limit(seconds: float) -> float:
    return min(max(0.0, seconds), MAX_SECONDS)
