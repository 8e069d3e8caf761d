"""Makes a training loop save at a step that we choose: before a stop, for a user, or automatically.

A *requested save* is an ordinary save of the framework in the script's directory. An *automatic save* goes to a
directory of the agent that the script never sees, so it changes neither the script's retention nor its state. See
docs/design/checkpoints.md.

Lifecycle
---------
1. An adapter calls `offer` when its loop begins, or `decline` if a save between the script's own could not be resumed.
2. It calls `reach_boundary` after each step. Usually that only reads the agent's orders.
3. A rank that has a reason to save joins a meeting for this step; see `meetings.py`. The reason is an order, or the
   schedule: each decision names the step of the next meeting, so automatic saves need no message from outside.
4. If all ranks have come, they save. A second meeting tells them whether all have succeeded, and how long it took.
5. After the save for a stop, the ranks meet once more and then wait for SIGTERM, so that no further step is lost.

Invariants
----------
- All ranks save at the same step, or none does. An order that is late in one pod delays the others by seconds at most.
- The schedule changes only through the outcome of a meeting, so it is equal on all ranks.
- An automatic save runs no save hook of the user without permission. One rank's hook stops the saves of all.
- An automatic save never raises an error in the script. A requested one does, like the script's own saves.
"""

from __future__ import annotations

import enum
import os
import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.ipc import processes
from ciuic.ipc import save_requests as records
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, get_attempt_dir, read_instruction
from ciuic.ipc.rank_env import ATTEMPT
from ciuic.ipc.save_requests import Answer, AutomaticSave, Orders, SaverState
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, Finding, StopSave

from ..checkpoints import checkpoints
from ..divergence import divergence
from ..heartbeats import heartbeats
from ..launcher_support import count_job_ranks, read_topology
from ..meetings import Meetings, Tally
from ..observations.findings import CauseAndRemedy
from ..patching import after_fork, find_distributed, guarded, log, passing_errors
from .file_pool import pooled_writer
from .rank_local import rank_local_saves
from .save_hooks import find_user_code
from .schedule import ASSUMED_BYTES_PER_SECOND, FIRST_MEETING_STEPS, Schedule

REQUEST_TIMEOUTS_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""A rank waits this long at consecutive steps for the others to get an order. A user's request then fails."""
SCHEDULED_TIMEOUT_SECONDS = 20.0
"""Every rank knows of a scheduled meeting, so the others would wait for a late one in their next collective anyway."""
SAVE_TIMEOUT_SECONDS = 3600.0
"""One rank may write the whole model while the others wait."""
HOLD_TIMEOUT_SECONDS = 3600.0
MAX_FAILURES = 3
MAX_ERROR_CHARACTERS = 300


def _do_nothing() -> None:
    return


@dataclass(frozen=True)
class Saver:
    """The ways in which one training loop can save its current step.

    All ranks call the same function at the same step.
    """

    framework: str
    """The name of the adapter."""
    save: Callable[[], None]
    """Makes an ordinary save in the script's directory, reports it to `checkpoints`, and returns when it is
    complete."""
    save_automatically: Callable[[Path], Path] | None = None
    """Writes below an empty directory that the pod's ranks share, and returns the file or directory to load.

    It must not change the script's state, delete other saves or notify callbacks. It is None unless the adapter can
    make the script load the result.
    """
    estimate_bytes: Callable[[], int] = int
    """Returns an upper bound of the bytes that this rank writes in an automatic save. It is called after the first
    step."""
    wait_for_saves: Callable[[], None] = _do_nothing
    """Completes the script's own asynchronous saves. It is called before a requested save, or instead of it."""
    list_hooks: Callable[[], Iterable[object]] = tuple
    """Returns the functions that `save_automatically` calls and that a script can define. If one is the user's own, it
    is only called with `automaticSaves.mode: Always`."""
    is_alone: bool = False
    """Whether this process is a driver that saves for the whole job, so that there are no other ranks to agree with."""
    allows_rank_local: bool = False
    """Whether periodic saves through `torch.distributed.checkpoint` may skip its common plan. The framework must then
    load the same shards into each rank, and must not look for the file `.metadata` itself."""


class Kind(str, enum.Enum):
    """The save that the ranks make at a step."""

    NONE = "none"
    OWN = "own"
    """The script has just saved this step itself."""
    REQUESTED = "requested"
    AUTOMATIC = "automatic"


class Meeting(enum.IntEnum):
    """The meetings that one step can have, in their order."""

    DECISION = 0
    AFTER_AUTOMATIC_SAVE = 1
    AFTER_REQUESTED_SAVE = 2
    BEFORE_STOP = 3


def _number_meeting(step: int, meeting: Meeting) -> int:
    return len(Meeting) * step + meeting


class Decision(NamedTuple):
    """The outcome of the meeting at a step's boundary.

    It reaches the other ranks as JSON, so `kind` is a plain string.
    """

    kind: str
    next_meeting: int
    request_id: str = ""
    is_stop: bool = False
    user_hook: str = ""


class SaveRequests:
    """Makes the training loop save before a stop, for a user, or automatically.

    Only the thread that trains may call it.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._state = SaverState()
        self._loop: _Loop | None = None
        self._loop_count = 0

    @guarded
    def offer(
        self,
        saver: Saver,
        *,
        limitation: CauseAndRemedy | None = None,
        automatic_obstacle: CauseAndRemedy | None = None,
    ) -> None:
        """Declare that the loop can save at any step.

        Call this after `heartbeats.begin_training`, and before the first step.

        Args:
            saver: The functions that save the current step.
            limitation: A tuple of two sentences for the job's status, a cause and a remedy, if only some steps can be
                saved.
            automatic_obstacle: The same, if a setting rules out automatic saves.
        """
        automatic_obstacle = automatic_obstacle or checkpoints.resume.obstacle  # Only the hook can load such a save.
        if automatic_obstacle is not None:
            saver = replace(saver, save_automatically=None)
        self._loop = None
        self._loop_count = self._loop_count + 1
        if checkpoints.stages.is_follower or _read_orders() is None:
            return
        meetings = _open_meetings(saver, f"ciuic/saves/{os.environ.get(ATTEMPT)}/{self._loop_count}")
        if meetings is None:
            self.decline(
                "The ranks have no process group that spans the job, so they cannot agree on a step to save.",
                "Train with one process group, or save often.",
            )
            return
        self._loop = _Loop(saver, meetings, self._publish)
        self._publish(
            stop=StopSave.POSSIBLE,
            accepts_requests=True,
            limitation=_to_finding(limitation),
            has_automatic_saves=saver.save_automatically is not None,
            automatic_obstacle=_to_finding(automatic_obstacle),
            estimated_bytes=None,
        )

    @guarded
    def decline(self, cause: str, remedy: str) -> None:
        """Record why the loop that begins makes only its own saves. Both texts are complete sentences."""
        self._loop = None
        if not checkpoints.stages.is_follower and _read_orders() is not None:
            self._publish(stop=StopSave.IMPOSSIBLE, accepts_requests=False, limitation=Finding(cause, remedy))

    @guarded
    def withdraw(self) -> None:
        """Stop accepting requests. Call this when the loop has ended, also after an error."""
        if self._loop is not None:
            self._loop = None
            self._publish(stop=StopSave.IMPOSSIBLE, estimated_bytes=None)

    def reach_boundary(self, step: int, *, is_resumable: bool = True) -> None:
        """Save if the ranks agree to.

        Every rank calls this after each step, and after the framework's own save of that step. Usually it only checks
        one file and returns. After the save for a stop, it blocks until the process gets SIGTERM.

        Args:
            step: The number of completed steps.
            is_resumable: Whether the data position and the random state could be restored from a save at this step. It
                must be equal on all ranks.

        Raises:
            Exception: `Saver.save` or `Saver.wait_for_saves` has raised it. An automatic save never raises an error.
        """
        loop = self._loop
        if loop is None:
            return
        job_step = checkpoints.stages.to_job_step(step)
        try:
            decision = loop.decide(job_step, is_resumable)
        except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
            log(f"cannot agree on saves with the other ranks: {error!r}")
            self.decline(f"The ranks cannot agree on a step to save: {error!r:.200}.", "Save often in the script.")
            return
        if decision is not None:
            loop.execute(decision, job_step)

    @guarded
    def _publish(self, **changes: Any) -> None:
        state = replace(self._state, **changes)
        if state != self._state:
            self._state = replace(state, updated_at=time.monotonic())
            processes.publish(get_attempt_dir(), saver=self._state)


class _Loop:
    """The state of the protocol in one training loop."""

    def __init__(self, saver: Saver, meetings: Meetings, publish: Callable[..., None]) -> None:
        self._saver = saver
        self._meetings = meetings
        self._publish = publish
        self._schedule: Schedule | None = None
        self._orders = Orders()
        self._last_step = -1
        self._answered_id = ""
        self._has_stopped = False
        self._missed_meetings = self._failed_saves = 0
        """The numbers of consecutive failures. `MAX_FAILURES` of either kind end the automatic saves."""
        self._request_tries = 0
        self._total_seconds = 0.0
        self._has_inspected_hooks = False

    # --- Deciding ---

    def decide(self, step: int, is_resumable: bool) -> Decision | None:
        """Meet the other ranks if this one has a reason to, and return what all of them must do.

        `reach_boundary` calls this after each step. The result is None if there was no meeting, or if it was canceled.
        """
        if step <= self._last_step:
            return None
        orders = self._orders = _read_orders() or Orders()
        now = time.monotonic()
        is_first_step = self._last_step < 0
        self._last_step = step
        if is_first_step and self._saver.save_automatically is not None:
            self._begin_schedule(step, now)
        schedule = self._schedule
        if schedule is not None and checkpoints.reports.has_saved_step(step):
            schedule.record_own_save(now)

        wants_stop = orders.is_stopping and not orders.is_released and not self._has_stopped
        if not is_resumable:
            return self._agree_to_stop(step) if wants_stop else None
        request_id = orders.request_id if orders.request_id != self._answered_id else ""
        is_scheduled = schedule is not None and step >= schedule.next_meeting
        if not (is_scheduled or wants_stop or request_id):
            return None

        if schedule is not None:
            schedule.measure(step, now)
            schedule.apply_orders(orders)
        votes = self._collect_votes(step, wants_stop, request_id)
        timeout_seconds = SCHEDULED_TIMEOUT_SECONDS
        if not is_scheduled:
            timeout_seconds = REQUEST_TIMEOUTS_SECONDS[min(self._request_tries, len(REQUEST_TIMEOUTS_SECONDS) - 1)]
        number = _number_meeting(step, Meeting.DECISION)
        outcome = self._meetings.meet(number, votes, partial(self._choose, step), timeout_seconds)
        if is_scheduled:
            self._total_seconds += time.monotonic() - now
        if outcome is None:
            self._handle_cancellation(step, is_scheduled, request_id)
            return None
        self._missed_meetings = self._request_tries = 0
        return Decision(*outcome)

    def _agree_to_stop(self, step: int) -> Decision | None:
        """Stop all ranks at a step that cannot be saved.

        If they trained on, SIGTERM could interrupt the script's next save.
        """
        decision = Decision(Kind.NONE, 0, is_stop=True)
        number = _number_meeting(step, Meeting.DECISION)
        outcome = self._meetings.meet(number, {}, lambda _: decision, REQUEST_TIMEOUTS_SECONDS[0])
        return None if outcome is None else decision

    def _collect_votes(self, step: int, wants_stop: bool, request_id: str) -> dict[str, str]:
        """Return this rank's votes for `_choose`. One rank's vote on a topic counts for all."""
        votes = {
            "stop": wants_stop,
            "request": request_id,
            "has saved": checkpoints.reports.has_saved_step(step),
            "no automatic": not self._has_room(),
            "copying": self._schedule is not None and self._schedule.needs_time_for_copy(time.monotonic()),
            "user hook": self._find_user_hook(),
            "prefers automatic": self._orders.prefers_automatic,
        }
        return {topic: str(value) for topic, value in votes.items() if value}

    def _begin_schedule(self, step: int, now: float) -> None:
        size_bytes = int(self._saver.estimate_bytes())
        self._publish(estimated_bytes=size_bytes)
        if self._orders.overhead_fraction > 0:
            cost_seconds = self._orders.cost_seconds or size_bytes / ASSUMED_BYTES_PER_SECOND
            self._schedule = Schedule(
                step, now, self._orders.overhead_fraction, cost_seconds, is_measured=self._orders.cost_seconds > 0
            )
            self._schedule.apply_orders(self._orders)
            self._publish(interval_seconds=self._schedule.interval_seconds)

    def _has_room(self) -> bool:
        """Return whether an automatic save can begin.

        The agent empties the directory when it has taken the last one.
        """
        directory = self._orders.automatic_directory
        if directory is None or self._schedule is None or self._failed_saves >= MAX_FAILURES:
            return False
        return not any(Path(directory).glob("*"))

    def _find_user_hook(self) -> str:
        """Inspect the hooks at the first meeting, for the status, and before each save, because a script can add one
        later."""
        if self._schedule is None or self._orders.runs_user_hooks:
            return ""
        if self._has_inspected_hooks and not self._has_room():
            return ""
        self._has_inspected_hooks = True
        try:
            return find_user_code(self._saver.list_hooks())[:MAX_ERROR_CHARACTERS]
        except Exception as error:  # noqa: BLE001 - requested saves still work
            return f"save hooks that cannot be inspected ({error!r:.100})"

    def _stop_automatic_saves(self, user_hook: str) -> None:
        self._saver = replace(self._saver, save_automatically=None)
        self._schedule = None
        obstacle = Finding(
            f"An automatic save would call {user_hook}, which is not from a known library and may have side effects.",
            "If it is safe to call at any step, set checkpoint.automaticSaves.mode to Always.",
        )
        self._publish(has_automatic_saves=False, automatic_obstacle=obstacle, estimated_bytes=None)

    def _choose(self, step: int, tally: Tally) -> Decision:
        """Decide for all ranks. The last one to arrive calls this."""
        schedule = self._schedule
        now = time.monotonic()
        is_stop = bool(tally("stop"))
        request_id = tally("request") or ""
        has_saved = bool(tally("has saved"))
        user_hook = tally("user hook") or ""
        may_save_automatically = not (tally("no automatic") or user_hook or has_saved)
        if is_stop and not request_id and may_save_automatically and tally("prefers automatic"):
            kind = Kind.AUTOMATIC
        elif is_stop or request_id:
            kind = Kind.OWN if has_saved else Kind.REQUESTED
        elif may_save_automatically and schedule is not None and schedule.is_due(now) and not tally("copying"):
            kind = Kind.AUTOMATIC
        else:
            kind = Kind.NONE
        next_meeting = schedule.plan_meeting(step, now) if schedule else 0
        return Decision(kind, next_meeting, request_id, is_stop, user_hook)

    def _handle_cancellation(self, step: int, is_scheduled: bool, request_id: str) -> None:
        self._request_tries += 1
        if request_id and self._request_tries >= len(REQUEST_TIMEOUTS_SECONDS):
            self._answered_id = request_id
            self._request_tries = 0
            self._publish(answer=Answer(request_id))
        if is_scheduled and self._schedule is not None:
            self._missed_meetings += 1
            self._schedule.next_meeting = step + FIRST_MEETING_STEPS
            if self._missed_meetings >= MAX_FAILURES:
                self._schedule = None
                self._publish(automatic_error="the ranks do not reach the same step together")

    # --- Saving ---

    def execute(self, decision: Decision, step: int) -> None:
        """Carry out the decision of a meeting. All ranks call this with the same one."""
        if decision.user_hook:
            self._stop_automatic_saves(decision.user_hook)
        kind = Kind(decision.kind)
        schedule = self._schedule
        if schedule is not None:
            schedule.next_meeting = decision.next_meeting
        if kind is not Kind.NONE:
            self._save_and_answer(kind, decision, step)
        elif decision.is_stop:
            self._hold(StopSave.IMPOSSIBLE)
        if schedule is not None:
            now = time.monotonic()
            schedule.restart_clock(step, now)
            if kind is Kind.AUTOMATIC:
                self._publish(total_seconds=self._total_seconds, training_seconds=now - schedule.began_at)

    def _save_and_answer(self, kind: Kind, decision: Decision, step: int) -> None:
        if decision.is_stop:
            self._publish(stop=StopSave.SAVING)
        with heartbeats.within(Phase.CHECKPOINT, is_typical=kind is Kind.REQUESTED):
            if kind is not Kind.AUTOMATIC:
                self._save_requested(step, is_saved=kind is Kind.OWN)
            elif not self._save_automatically(step, is_periodic=not decision.is_stop) and decision.is_stop:
                self._save_requested(step, is_saved=False)  # A stop falls back to an ordinary save.
        if decision.request_id:
            self._answered_id = decision.request_id
            self._publish(answer=Answer(decision.request_id, step))
        if decision.is_stop:
            log(f"saved step {step} before the job stops")
            self._wait_until_all_have_reported(step)
            self._hold(StopSave.SAVED)

    def _wait_until_all_have_reported(self, step: int) -> None:
        """Wait until every rank has read the save's outcome and has told its agent.

        An agent sends SIGTERM as soon as its own ranks are done. In one pod, that also ends the TCPStore from which
        the other ranks read the outcome.
        """
        number = _number_meeting(step, Meeting.BEFORE_STOP)
        with suppress(Exception):  # The TCPStore may end during this meeting too, but no rank needs its outcome.
            self._meetings.meet(number, {}, lambda _: True, SCHEDULED_TIMEOUT_SECONDS)

    @passing_errors()
    def _save_requested(self, step: int, *, is_saved: bool) -> None:
        self._saver.wait_for_saves()
        if not is_saved:
            log(f"saving step {step} on request")
            self._saver.save()
        self._conclude(step, Meeting.AFTER_REQUESTED_SAVE, {}, None)

    def _save_automatically(self, step: int, *, is_periodic: bool) -> bool:
        """Make an automatic save, and return whether all ranks have succeeded.

        The save before a stop stays reshardable, because the run may continue at another size. Its pause is not
        typical.
        """
        assert self._saver.save_automatically is not None and self._orders.automatic_directory is not None
        began_at = time.monotonic()
        directory = Path(self._orders.automatic_directory, str(step))
        path = directory
        votes = {}
        try:
            directory.mkdir(parents=True, exist_ok=True)
            _delete_older_saves(directory.parents[1])
            checkpoints.verification.read_state()
            pooling = pooled_writer.pooling(directory, directory.parents[1] / records.POOL_DIR)
            rank_local = rank_local_saves.allowing(is_periodic and self._saver.allows_rank_local)
            with checkpoints.nesting.hiding_saves(), pooling, rank_local:
                path = self._saver.save_automatically(directory)
        except Exception as error:  # noqa: BLE001 - the script has not asked for this save
            votes = {"error": f"{error!r}"[:MAX_ERROR_CHARACTERS]}
        error_text = self._conclude(step, Meeting.AFTER_AUTOMATIC_SAVE, votes, began_at if is_periodic else None)
        self._total_seconds += time.monotonic() - began_at
        if error_text:
            self._failed_saves += 1
            log(f"skipping the automatic save of step {step}: {error_text}")
            shutil.rmtree(directory, ignore_errors=True)
            self._publish(automatic_error=error_text)
            return False
        self._failed_saves = 0
        divergence.note_automatic_save()
        save = AutomaticSave(
            step,
            str(directory),
            str(path),
            checkpoints.stages.identity,
            checkpoints.verification.describe_state(),
            is_rank_local=rank_local_saves.was_used,
        )
        self._publish(automatic=save, automatic_error="", has_long_pauses=pooled_writer.has_fallen_back)
        return True

    def _conclude(self, step: int, meeting: Meeting, votes: dict[str, str], began_at: float | None) -> str:
        """Wait until all ranks have saved, and return an error of any of them.

        `began_at` is given for a periodic save.
        """
        schedule = self._schedule
        if schedule is not None and began_at is not None:
            schedule.count_periodic_save()

        def summarize(tally: Tally) -> tuple[str, float, int]:
            if schedule is None:
                return tally("error") or "", 0.0, 0
            schedule.saved_at = now = time.monotonic()
            if began_at is not None:
                schedule.record_pause(now - began_at)
            return tally("error") or "", schedule.cost_seconds, schedule.plan_meeting(step, now)

        try:
            outcome = self._meetings.meet(_number_meeting(step, meeting), votes, summarize, SAVE_TIMEOUT_SECONDS)
        except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
            return f"{error!r}"[:MAX_ERROR_CHARACTERS]
        if outcome is None:
            return "another rank did not finish it"
        error_text, cost_seconds, next_meeting = outcome
        if schedule is not None:
            schedule.saved_at = time.monotonic()
            schedule.cost_seconds = cost_seconds
            schedule.next_meeting = next_meeting
            self._publish(interval_seconds=schedule.interval_seconds)
            if schedule.is_measured:
                self._publish(cost_seconds=cost_seconds)
        return str(error_text)

    @passing_errors()
    def _hold(self, result: StopSave) -> None:
        """Wait for SIGTERM. It ends the process here, unless the script has a handler, which then takes over."""
        self._has_stopped = True
        self._publish(stop=result)
        deadline = time.monotonic() + HOLD_TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            orders = _read_orders()
            if orders is None or orders.is_released:
                return
            time.sleep(0.02)


def _to_finding(texts: CauseAndRemedy | None) -> Finding | None:
    return Finding(*texts) if texts else None


def _delete_older_saves(root: Path) -> None:
    """Make room for a new save beside the newest one. Every rank does this, so that none has to wait for another."""
    saves = list(root.glob(f"{records.OWN_PREFIX}*/*"))
    complete = (CheckpointId.parse(path.name) for path in saves if (path / records.RECORD_FILE).exists())
    newest = max(filter(None, complete), default=None)
    for path in saves:
        if path.name != str(newest):
            (path / records.RECORD_FILE).unlink(missing_ok=True)
            shutil.rmtree(path, ignore_errors=True)


_to_path = lru_cache(1)(Path)
"""The orders are read after each step, and building a path takes longer than checking the file."""


def _read_orders() -> Orders | None:
    directory = os.environ.get(ATTEMPT_DIR)
    return read_instruction(_to_path(directory), Orders) if directory else None


def _open_meetings(saver: Saver, prefix: str) -> Meetings | None:
    """Return the meetings of all ranks of the job, or None if they have no common store."""
    if saver.is_alone:
        return Meetings(None, 1, prefix)
    topology = read_topology()
    distributed = find_distributed()
    world_size = distributed.get_world_size() if distributed else 1
    if topology is not None and world_size != count_job_ranks(Path(os.environ[ATTEMPT_DIR]), topology):
        return None
    store = distributed.distributed_c10d._get_default_store() if world_size > 1 else None
    return Meetings(store, world_size, prefix)


save_requests = SaveRequests()
after_fork(save_requests.reset)
