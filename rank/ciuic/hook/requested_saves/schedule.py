"""Chooses the time between saves from their cost, for scripts and for the built-in trainer."""

import math
import os

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV, Orders

MIN_INTERVAL_SECONDS = 5.0
"""More frequent saves would gain less time than a restart takes."""
MAX_MEETING_GAP_SECONDS = 60.0
"""The schedule counts steps, so it is corrected this often for a change of their duration."""
FIRST_MEETING_STEPS = 2
ASSUMED_BYTES_PER_SECOND = 500e6
"""This speed gives the cost of a job's first automatic save. Later ones use the measured cost."""
NEGLIGIBLE_FRACTION = 0.001
"""Saves may take this share of the time even if the job hardly ever fails."""
WARMUP_SAVES = 2
"""The first saves of a process allocate the files that later ones reuse, so their cost says little."""
OWN_SAVE_GAP = 0.5
"""A save that is closer than this share of the interval to the script's next own one costs more than it can recover."""


def choose_interval_seconds(
    cost_seconds: float, failure_interval_seconds: float, overhead_fraction: float, copy_seconds: float = 0.0
) -> float:
    """Return the training time between two saves that each pause it for `cost_seconds`.

    The optimum minimizes the sum of the pauses and the repeated work (Young, 1974; Daly, 2006). Saves never take more
    than `overhead_fraction` of the time. They also leave `copy_seconds` for the copy to the peer, which fails if its
    source is overwritten.
    """
    optimal_seconds = math.sqrt(2 * cost_seconds * failure_interval_seconds)
    wanted_seconds = min(optimal_seconds, cost_seconds / NEGLIGIBLE_FRACTION)
    return max(wanted_seconds, cost_seconds / overhead_fraction, copy_seconds, MIN_INTERVAL_SECONDS)


class Schedule:
    """The times of automatic saves.

    Each rank keeps its own clock, and the one that decides a meeting uses it for all.
    """

    def __init__(
        self, step: int, now: float, overhead_fraction: float, cost_seconds: float, *, is_measured: bool
    ) -> None:
        self.next_meeting = step + FIRST_MEETING_STEPS
        self.cost_seconds = cost_seconds
        self.is_measured = is_measured
        """Whether `cost_seconds` is from a save after the warmup, in this attempt or an earlier one."""
        self.failure_interval_seconds = 0.0
        self.copy_seconds = 0.0
        self._save_count = 0
        self.saved_at = self.began_at = now
        """The monotonic time at which the last save of any kind ended."""
        self._own_saved_at: float | None = None
        self._next_own_save_at = math.inf
        self._overhead_fraction = overhead_fraction
        self._mark = step, now
        self._step_seconds = 1.0

    @property
    def interval_seconds(self) -> float:
        return self.choose_seconds(self.cost_seconds)

    def choose_seconds(self, cost_seconds: float) -> float:
        """Return the interval that this job would have if a save had the given cost."""
        if MIN_INTERVAL_ENV in os.environ:
            return float(os.environ[MIN_INTERVAL_ENV])
        # Until the real cost is known, the saves come as soon as the limit allows.
        failure_seconds = self.failure_interval_seconds if self.is_measured else 0.0
        return choose_interval_seconds(cost_seconds, failure_seconds, self._overhead_fraction, self.copy_seconds)

    def apply_orders(self, orders: Orders) -> None:
        self.failure_interval_seconds = orders.failure_interval_seconds
        self.copy_seconds = orders.copy_seconds

    def needs_time_for_copy(self, now: float) -> bool:
        """Return whether this pod's copy rules out a periodic save. Its duration differs between the pods."""
        return now - self.saved_at < min(self.copy_seconds, self.interval_seconds)

    def is_due(self, now: float) -> bool:
        is_near_own_save = abs(self._next_own_save_at - now) < OWN_SAVE_GAP * self.interval_seconds
        if is_near_own_save and self.is_measured:
            return False
        return now - self.saved_at >= self.interval_seconds

    def count_periodic_save(self) -> None:
        self._save_count += 1
        if self._save_count > WARMUP_SAVES:
            self.is_measured = True

    def record_pause(self, seconds: float) -> None:
        """Take the pause of the last counted save as the cost. A slow warmup does not replace a measured cost."""
        if self.is_measured and self._save_count <= WARMUP_SAVES:
            seconds = min(seconds, self.cost_seconds)
        self.cost_seconds = seconds

    def record_own_save(self, now: float) -> None:
        """Start the interval again, and expect the script's next save after the time between its last two.

        The time from the start to the first save is no evidence, because a restart can continue between two of them.
        """
        if self._own_saved_at is not None:
            self._next_own_save_at = now + (now - self._own_saved_at)
        self.saved_at = self._own_saved_at = now

    def measure(self, step: int, now: float) -> None:
        """Update the duration of a step, from those since the last `restart_clock`."""
        if step > self._mark[0]:
            self._step_seconds = max(1e-6, (now - self._mark[1]) / (step - self._mark[0]))

    def restart_clock(self, step: int, now: float) -> None:
        self._mark = step, now

    def plan_meeting(self, step: int, now: float) -> int:
        """Return the step at which the next save is due. One that is overdue for lack of room is tried again soon."""
        remaining_seconds = self.saved_at + self.interval_seconds - now
        if remaining_seconds <= 0:
            remaining_seconds = min(self.interval_seconds, MIN_INTERVAL_SECONDS)
        return step + max(1, math.ceil(min(remaining_seconds, MAX_MEETING_GAP_SECONDS) / self._step_seconds))
