"""The Trainer callbacks through which the comparison times the script's steps and places its saves."""

import ctypes
import os
import time
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import TrainerCallback

from benchmarks.comparison.turns import Kind, Rounds

SLOT_SECONDS = 1.0
"""Each job begins a quiet step this often, half a slot after the other one, which sleeps at that time."""
POLL_SECONDS = 0.1
MAX_WAIT_SECONDS = 400
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


@dataclass
class TimedSteps(TrainerCallback):  # type: ignore[misc]
    """Makes each step wait, as it would for a GPU. Rank 0 appends the step's number and time to a file."""

    wait_seconds: float
    path: Path
    excluded_seconds: float = 0.0
    """The time in which the job has waited for its turn. The file's clock stands still in that time."""

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        time.sleep(self.wait_seconds)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with self.path.open("a") as file:
                file.write(f"{state.global_step} {time.time() - self.excluded_seconds}\n")


class PlacedAutomaticSaves(TrainerCallback):  # type: ignore[misc]
    """Replaces the hook's choice of the time for an automatic save, so that a short run has them at known steps."""

    def __init__(self, steps: Collection[int]) -> None:
        from ciuic.hook.requested_saves.schedule import Schedule  # Only a DeepSeekJob has this package.
        from ciuic.ipc.save_requests import MIN_INTERVAL_ENV

        self._step = 0
        plan_usual_meeting = Schedule.plan_meeting

        def plan_meeting(schedule: Schedule, step: int, now: float) -> int:
            return min([plan_usual_meeting(schedule, step, now), *(later for later in steps if later > step)])

        os.environ[MIN_INTERVAL_ENV] = "3600"  # The ranks would meet more often while a save is overdue.
        Schedule.plan_meeting = plan_meeting  # type: ignore[method-assign, assignment]
        Schedule.is_due = lambda *_: self._step in steps  # type: ignore[method-assign]

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._step = state.global_step + 1


class TakeTurns(TrainerCallback):  # type: ignore[misc]
    """Follows the plan of the paired run. Each job creates a file in `directory` when it reaches a turn."""

    def __init__(self, rounds: Rounds, directory: Path, log: TimedSteps, *, is_bare: bool) -> None:
        self._turns = rounds.list_turns(is_bare=is_bare)
        self._directory = directory
        self._log = log
        self._is_bare = is_bare
        self._index = -1
        # The allocator would otherwise choose these limits by chance, and with them the page faults of each step.
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**28)
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**25)

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # The time until the last rank arrives belongs to the step before.
        arrival = torch.tensor(time.time(), dtype=torch.float64)
        torch.distributed.all_reduce(arrival, torch.distributed.ReduceOp.MAX)
        while self._index < 0 or state.global_step + 1 not in self._turns[self._index].steps:
            self._begin_next_turn(is_first_rank=state.is_world_process_zero)
        start = torch.tensor(time.time(), dtype=torch.float64)
        if self._turns[self._index].kind is Kind.QUIET:
            start += (self._is_bare * SLOT_SECONDS / 2 - start) % SLOT_SECONDS
        torch.distributed.all_reduce(start, torch.distributed.ReduceOp.MAX)
        time.sleep(max(0.0, start.item() - time.time()))
        self._log.excluded_seconds += time.time() - arrival.item()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        turn = self._turns[self._index]
        control.should_save = turn.kind in (Kind.BARE_SAVE, Kind.OWN_SAVE) and state.global_step == turn.steps[0]

    def _begin_next_turn(self, *, is_first_rank: bool) -> None:
        """Wait until both jobs have ended this turn. After the last one, wait for the deletion of the job."""
        self._index += 1
        if self._index == len(self._turns):
            time.sleep(MAX_WAIT_SECONDS)
        if is_first_rank:
            (self._directory / f"{self._index}-{self._is_bare}").touch()
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while not (self._directory / f"{self._index}-{not self._is_bare}").exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"The other job has not reached turn {self._index}.")
            time.sleep(POLL_SECONDS)
