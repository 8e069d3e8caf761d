"""Tests of supervisor edge cases that the simulation does not cover, such as ranks that survive SIGKILL."""

import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ciuic.protocol.records import StopSave
from ciuic_agent import supervisor
from ciuic_agent.ranks.processes import RankProcess, RankProcesses
from ciuic_agent.supervisor import (
    KILL_TIMEOUT_SECONDS,
    UPLOAD_REQUEST_WAIT_SECONDS,
    Adopt,
    Exit,
    Facts,
    Kill,
    RequestSave,
    SupervisorState,
    Terminate,
)
from ciuic_api.wire.messages import TERMINATED_EXIT_CODE, AgentState, Directive

NEXT = Directive(attempt=2, run=False, slot=0)


def test_ranks_surviving_sigkill_are_reported_until_they_exit() -> None:
    local = SupervisorState(attempt=1, state=AgentState.RUNNING, started_attempt=1, since=-500.0)
    for alive in (Facts(ranks_alive=1), Facts(leftovers=1)):
        killing, effects = supervisor.step(local, NEXT, alive, 0.0)
        assert (killing.state, effects, killing.ranks_remain) == (AgentState.KILLING, (Kill(),), False)
        killing, _ = supervisor.step(killing, NEXT, alive, KILL_TIMEOUT_SECONDS)
        assert not killing.ranks_remain
        killing, effects = supervisor.step(killing, NEXT, alive, KILL_TIMEOUT_SECONDS + 1)
        assert killing.ranks_remain and effects == (Kill(),), "SIGKILL is sent again"
        gone, effects = supervisor.step(killing, NEXT, Facts(), KILL_TIMEOUT_SECONDS + 2)
        assert (gone.ranks_remain, gone.attempt, effects) == (False, 2, (Adopt(2),))


def test_finished_job_waits_for_uploads_up_to_the_grace_period() -> None:
    finish = Directive(attempt=1, run=False, slot=0, finish=True, grace_seconds=300)
    local, effects = supervisor.step(
        SupervisorState(attempt=1, started_attempt=1), finish, Facts(uploads_done=False), 0.0
    )
    assert effects == () == supervisor.step(local, finish, Facts(uploads_done=False), 299.0)[1]
    assert supervisor.step(local, finish, Facts(uploads_done=False), 301.0)[1] == (Exit(),)
    assert supervisor.step(local, finish, Facts(), 1.0)[1] == (Exit(),)


def test_terminating_agent_waits_briefly_for_an_upload_request() -> None:
    local = SupervisorState(attempt=1, started_attempt=1, terminated_at=10.0)
    assert supervisor.step(local, NEXT, Facts(unsaved=True), 10.0 + UPLOAD_REQUEST_WAIT_SECONDS / 2)[1] == ()
    assert supervisor.step(local, NEXT, Facts(unsaved=True), 10.0 + UPLOAD_REQUEST_WAIT_SECONDS)[1] == (
        Exit(code=TERMINATED_EXIT_CODE),
    )
    assert supervisor.step(local, NEXT, Facts(), 10.0)[1] == (Exit(code=TERMINATED_EXIT_CODE),)
    killed = replace(local, state=AgentState.STOPPING)  # the ranks exceeded their grace period
    ended, effects = supervisor.step(killed, NEXT, Facts(unsaved=True), 40.0)
    assert effects == () == supervisor.step(ended, NEXT, Facts(unsaved=True), 40.0 + UPLOAD_REQUEST_WAIT_SECONDS / 2)[1]
    assert supervisor.step(ended, NEXT, Facts(unsaved=True), 40.0 + UPLOAD_REQUEST_WAIT_SECONDS)[1] == (
        Exit(code=TERMINATED_EXIT_CODE),
    )


def test_remaining_pids_include_unreaped_ranks() -> None:
    """A rank that is stuck in the kernel must be listed like any leftover process."""
    ranks = RankProcesses()
    ranks.members = {0: RankProcess(rank=0, pid=4_000_001), 1: RankProcess(rank=1, pid=4_000_002, reaped_code=-9)}
    assert ranks.list_pids()[:1] == [4_000_001] and 4_000_002 not in ranks.list_pids()


def test_exits_are_reported_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 1 failed first, but its data loader worker keeps its output open. Rank 0 failed as a consequence."""
    monkeypatch.setattr(os, "waitpid", lambda *_: (0, 0))
    open_output = SimpleNamespace(at_eof=False, has_processed=lambda _: True)
    closed_output = SimpleNamespace(at_eof=True)
    ranks = RankProcesses()
    ranks.members = {
        0: RankProcess(rank=0, pid=4_000_001, reaped_code=1, exited_at=10.05, output=closed_output),  # type: ignore[arg-type]
        1: RankProcess(rank=1, pid=4_000_002, reaped_code=3, exited_at=10.0, output=open_output),  # type: ignore[arg-type]
    }
    assert ranks.reap(10.1) == []
    assert [rank.rank for rank in ranks.reap(11.0)] == [1, 0]


@pytest.mark.parametrize(("idle_seconds", "upload_seconds", "exits"), [(59, 0, False), (61, 0, True), (61, 90, False)])
def test_terminating_agent_stops_waiting_for_missing_shards(
    idle_seconds: int, upload_seconds: int, exits: bool
) -> None:
    local = SupervisorState(attempt=1, started_attempt=1, terminated_at=10.0)
    facts = Facts(uploads_done=False, idle_seconds=idle_seconds, upload_seconds=upload_seconds)
    assert supervisor.step(local, NEXT, facts, 290.0)[1] == (Exit(code=TERMINATED_EXIT_CODE),) * exits


@pytest.mark.parametrize("is_terminating", [False, True])
@pytest.mark.parametrize(
    ("stop_save", "save_seconds", "signal_seconds"),
    [
        (StopSave.POSSIBLE, 100, 30),
        (StopSave.SAVING, 100, 100),
        (None, 100, 100),
        (StopSave.SAVED, 100, 0),
        (StopSave.IMPOSSIBLE, 100, 0),
        (StopSave.SAVING, 0, 0),
    ],
)
def test_a_stop_waits_for_a_requested_save_and_then_gives_the_whole_grace_period(
    stop_save: StopSave | None, save_seconds: int, signal_seconds: int, is_terminating: bool
) -> None:
    directive = Directive(attempt=1, run=is_terminating, slot=0, stop=not is_terminating, save_seconds=save_seconds)
    local = SupervisorState(attempt=1, state=AgentState.RUNNING, started_attempt=1)
    local = supervisor.terminate(local, 0.0) if is_terminating else local
    effects = []
    for now in range(signal_seconds + 32):
        local, (effect,) = supervisor.step(local, directive, Facts(ranks_alive=1, stop_save=stop_save), now)
        effects.append(effect)
    assert effects == [RequestSave()] * signal_seconds + [Terminate()] * 31 + [Kill()]


def test_a_stop_of_an_earlier_attempt_does_not_shorten_the_next_one() -> None:
    """Otherwise a job that was suspended once would be killed at its next stop, without a save."""
    stopped = SupervisorState(attempt=1, state=AgentState.STOPPING, started_attempt=1, signaled_at=0.0)
    adopted, _ = supervisor.step(stopped, NEXT, Facts(), 1.0)
    running = replace(adopted, state=AgentState.RUNNING, started_attempt=2)
    stop = Directive(attempt=2, run=False, slot=0, stop=True, save_seconds=100)
    stopping, effects = supervisor.step(running, stop, Facts(ranks_alive=1, stop_save=StopSave.POSSIBLE), 1000.0)
    assert effects == (RequestSave(),)
    assert supervisor.step(stopping, stop, Facts(ranks_alive=1, stop_save=StopSave.SAVED), 1001.0)[1] == (Terminate(),)


@pytest.mark.parametrize("stop_save", [StopSave.SAVING, StopSave.IMPOSSIBLE])
def test_planned_stop_kills_at_the_operators_deadline_and_an_eviction_after_the_grace_period(
    stop_save: StopSave,
) -> None:
    facts = Facts(ranks_alive=1, stop_save=stop_save)

    def is_killed(local: SupervisorState, stop_seconds: int, now: float) -> bool:
        directive = Directive(attempt=1, run=False, slot=0, stop=True, stop_seconds=stop_seconds, save_seconds=3600)
        return supervisor.step(local, directive, facts, now)[1] == (Kill(),)

    signaled_at = None if stop_save is StopSave.SAVING else 0.0
    local = SupervisorState(attempt=1, state=AgentState.STOPPING, started_attempt=1, signaled_at=signaled_at)
    assert [is_killed(local, 270, 269), is_killed(local, 270, 271), is_killed(local, 900, 899)] == [False, True, False]
    if signaled_at is not None:
        evicted = supervisor.terminate(local, 100.0)
        assert [is_killed(evicted, 900, 129), is_killed(evicted, 900, 131)] == [False, True]
