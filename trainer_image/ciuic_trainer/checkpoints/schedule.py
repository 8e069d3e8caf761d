"""Decides when the built-in trainer saves, for each interval that the user has not set.

Each rank votes by its own clock, in the collective that sums the step's loss. A save needs the votes of all ranks, so
the rank with the longest pause sets the interval. See docs/design/checkpoints.md.
"""

from typing import NamedTuple

from ciuic.hook.requested_saves.schedule import ASSUMED_BYTES_PER_SECOND, Schedule
from ciuic.ipc.rank_env import RankEnv
from ciuic.ipc.save_requests import Orders
from ciuic_api.training.snapshot_layout import MAX_SAVE_INTERVAL_SECONDS

OVERHEAD_FRACTION = 0.02
SNAPSHOTS_PER_UPLOAD = 10
"""An upload does not pause training, but it takes much longer than a snapshot, and loads the network and the store."""
FASTEST_BYTES_PER_SECOND = 1e9
"""That load follows a snapshot's size, so snapshots that are faster than this make uploads no more frequent."""


class SaveVote(NamedTuple):
    """The saves that one rank wants after a step, or that all ranks want."""

    snapshot: bool = False
    upload: bool = False


class SaveSchedule:
    """The times of one rank's saves. All times are monotonic seconds."""

    def __init__(self, env: RankEnv, shard_bytes: int, now: float, *, has_buffers: bool) -> None:
        self._schedules_snapshots = has_buffers and env.memory_every_steps is None
        self._schedules_uploads = env.checkpoint_every_steps is None
        self._has_buffers = has_buffers
        self._shard_bytes = shard_bytes
        self._saves = Schedule(0, now, OVERHEAD_FRACTION, shard_bytes / ASSUMED_BYTES_PER_SECOND, is_measured=False)
        # The first save of each attempt is stored. Otherwise, a job that often restarts from memory would store none.
        self._upload_due_at = now + self._choose_save_seconds()
        self._request_id = self._answered_id = ""

    def vote(self, now: float, orders: Orders) -> SaveVote:
        self._saves.apply_orders(orders)
        self._request_id = orders.request_id
        interval_seconds = self._choose_save_seconds()
        snapshot = self._schedules_snapshots and now >= self._saves.saved_at + interval_seconds
        # This snapshot is uploaded if the next one would come too late, so that the upload needs no pause of its own.
        next_chance_at = now + interval_seconds if snapshot else now
        is_upload_due = self._schedules_uploads and next_chance_at >= self._upload_due_at
        is_requested = self._request_id not in ("", self._answered_id)
        return SaveVote(snapshot, upload=is_upload_due or is_requested)

    def record_save(self, began_at: float, now: float, *, is_upload: bool, was_skipped: bool) -> None:
        """Start the next interval. A skipped save is tried again after one interval, instead of in every step."""
        saves = self._saves
        saves.saved_at = now
        if was_skipped:
            saves.record_pause(max(saves.cost_seconds, now - began_at))
        else:
            saves.count_periodic_save()
            saves.record_pause(now - began_at)
        if is_upload:
            self._answered_id = self._request_id
            is_next_save = was_skipped or not self._has_buffers
            self._upload_due_at = now + (self._choose_save_seconds() if is_next_save else self._choose_upload_seconds())

    def _choose_save_seconds(self) -> float:
        return min(self._saves.interval_seconds, MAX_SAVE_INTERVAL_SECONDS)

    def _choose_upload_seconds(self) -> float:
        cost_seconds = max(self._saves.cost_seconds, self._shard_bytes / FASTEST_BYTES_PER_SECOND)
        return min(SNAPSHOTS_PER_UPLOAD * self._saves.choose_seconds(cost_seconds), MAX_SAVE_INTERVAL_SECONDS)
