"""Tests hang detection, crash-loop detection and goodput accounting for custom scripts."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import AdapterState, AdapterUse, CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import Diagnostics, PhaseTime, RankState, Stack
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import find_warning, update_status
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner import plan
from tests.support.builders import NOW, PODS, get_warning_text, job, status, training_report, world
from tests.unit.operator.planner.worlds import FAST_STEPS

Fields = dict[str, Any]
SILENT: Fields = {"phase": Phase.SCRIPT}
STARTING: Fields = SILENT | {"instrumented": True}
STEPPING: Fields = {"phase": Phase.STEP, "step": 17, "instrumented": True}
SAVING: Fields = STEPPING | {"phase": Phase.CHECKPOINT}
PRINTING: Fields = STEPPING | {"printing": True}
PATIENT: Fields = STEPPING | {"group_timeout_seconds": 3600}
YEARS: Fields = {"group_timeout_seconds": 1.8e8}
EXITED: Fields = {"exit_code": 0}
WAITING: Fields = {
    "frames": ("torch/distributed/distributed_c10d.py:9 barrier",),
    "process_state": "R",
    "cpu_share": 1.0,
}
ASLEEP: Fields = {"frames": ("train.py:7 read",), "process_state": "S"}
BUSY: Fields = ASLEEP | {"cpu_share": 1.0}
STOPPED: Fields = ASLEEP | {"process_state": "T"}


def reconcile(
    before: JobStatus,
    *ranks: Fields,
    at: float = 0,
    stacks: tuple[Fields, ...] = (),
    timeouts: Fields | None = None,
    times: tuple[PhaseTime, ...] = (FAST_STEPS,),
) -> Plan:
    script = job(before, command=["python", "train.py"])
    spec = script.spec.model_copy(update={"watchdog": Watchdog.model_validate({"timeouts": timeouts or {}})})
    reports = {}
    for slot, rank in enumerate(ranks):
        own = (Stack(rank=slot, **stacks[slot]),) if slot < len(stacks) else ()
        diagnostics = Diagnostics(attempt=before.attempt, request_id=before.diagnostics_request_id, stacks=own)
        reports[slot] = training_report(
            slot, before.attempt, ranks=(RankState(rank=slot, **rank),), diagnostics=diagnostics, phase_times=times
        )
    return plan(replace(world(replace(script, spec=spec), PODS, reports), now=NOW + timedelta(seconds=at)))


def stall(seconds: float, *ranks: Fields, before: JobStatus | None = None, **options: Any) -> Plan:
    """Return the decision for ranks that have been idle for `seconds`, after their stacks have arrived."""
    idle = [
        rank | {"no_output_seconds" if rank.get("phase") is Phase.SCRIPT else "stalled_seconds": seconds}
        for rank in ranks
    ]
    return reconcile(reconcile(before or status(), *idle, **options).status, *idle, **options)


def restart(result: Plan) -> JobStatus:
    return update_status(result.status, ranks_started=True)


STALLS: dict[str, tuple[tuple[Fields, ...], tuple[Fields, ...], Fields, int, int | None]] = {
    "sleeping suspect": ((STEPPING, STEPPING), (WAITING, ASLEEP), {}, 90, 600),
    "computing suspect": ((STEPPING, STEPPING), (WAITING, ASLEEP | {"cpu_share": 1.0}), {}, 90, 600),
    "raised timeout": ((PATIENT, STEPPING), (WAITING, ASLEEP), {}, 90, 3600),
    "raised to the cap": ((STEPPING | {"group_timeout_seconds": 7200},) * 2, (WAITING, BUSY), {}, 90, 7200),
    "years after a step": ((STEPPING | YEARS,) * 2, (WAITING, BUSY), {}, 90, 600),
    "years after a forward pass": ((STARTING | YEARS | {"has_run_model": True},) * 2, (WAITING, BUSY), {}, 600, 1800),
    "years in preprocessing": ((STARTING | YEARS,) * 2, (WAITING, BUSY), {}, 600, 7200),
    "years after a load": ((STARTING | YEARS | {"step": 9, "first_step": 9},) * 2, (WAITING, BUSY), {}, 600, 7200),
    "raised a little": ((STEPPING | {"group_timeout_seconds": 900},) * 2, (WAITING, WAITING), {}, 90, 1800),
    "raised, but set in the spec": ((PATIENT, PATIENT), (WAITING, ASLEEP), {"stepSeconds": 30}, 30, 30),
    "raised, but stopped": ((PATIENT, PATIENT | {"stopped": True}), (WAITING, STOPPED), {}, 90, 90),
    "raised, but exited": ((PATIENT, EXITED), (WAITING,), {}, 90, 90),
    "printing suspect": ((STEPPING, PRINTING), (WAITING, ASLEEP), {}, 90, None),
    "printing bystander": ((PRINTING, STEPPING), (WAITING, ASLEEP), {}, 90, 600),
    "printing with a timeout": ((STEPPING, PRINTING), (WAITING, ASLEEP), {"stepSeconds": 30}, 30, 30),
    "long timeout": ((STEPPING, STEPPING), (WAITING, ASLEEP), {"stepSeconds": 900}, 900, 900),
    "all ranks spin": ((STEPPING, STEPPING), (WAITING, WAITING), {}, 90, 1800),
    "slow save": ((STEPPING, SAVING), (WAITING, ASLEEP), {}, 1800, 1800),
    "stopped in a save": ((STEPPING, SAVING | {"stopped": True}), (WAITING, STOPPED), {}, 90, 90),
    "silence": ((SILENT, SILENT), (WAITING, ASLEEP), {}, 600, None),
    "silence with timeouts": ((SILENT, SILENT), (ASLEEP, ASLEEP), {"stepSeconds": 20, "initSeconds": 30}, 30, 90),
    "silent and stopped": ((SILENT, SILENT | {"stopped": True}), (ASLEEP, STOPPED), {}, 90, 90),
    "quiet startup": ((STARTING, STARTING), (ASLEEP, ASLEEP), {}, 600, None),
    "startup with a suspect": ((STARTING, STARTING), (WAITING, ASLEEP), {}, 600, 1800),
    "step timeout in startup": ((STARTING, STARTING), (WAITING, ASLEEP), {"stepSeconds": 10}, 10, 10),
    "busy startup": ((STARTING, STARTING), (WAITING, BUSY), {"stepSeconds": 10}, 10, 600),
    "busy after training": ((STARTING | {"step": 9},) * 2, (WAITING, BUSY), {"checkpointSeconds": 40}, 40, 40),
    "init timeout": ((STARTING, STARTING), (WAITING, ASLEEP), {"initSeconds": 30, "evalSeconds": 99}, 30, 30),
    "exit while others wait": ((STEPPING, EXITED), (WAITING,), {}, 90, 90),
    "exit between stages": ((STARTING, EXITED), (WAITING,), {}, 90, 600),
    "exit while others work": ((STARTING, EXITED), (ASLEEP,), {}, 90, None),
}


@pytest.mark.parametrize("name", STALLS)
def test_time_until_stall_and_restart(name: str) -> None:
    ranks, stacks, timeouts, stalled_seconds, restart_seconds = STALLS[name]

    def decide(seconds: int) -> Reason:
        return stall(seconds, *ranks, stacks=stacks, timeouts=timeouts).reason

    assert decide(stalled_seconds - 1) is Reason.TRAINING
    if restart_seconds != stalled_seconds:
        assert decide(stalled_seconds) is decide((restart_seconds or 10**6) - 1) is Reason.NO_PROGRESS
    if restart_seconds is not None:
        assert decide(restart_seconds) is Reason.HANG


def test_timeout_of_years_does_not_delay_the_attempt_after_a_hang() -> None:
    ranks = (STARTING | YEARS,) * 2
    second = restart(stall(7200, *ranks, stacks=(WAITING, BUSY)))
    assert stall(7199, *ranks, before=second, stacks=(WAITING, BUSY)).status.attempt == 3
    resumed = update_status(second, attempt=3, parent=2)
    assert stall(7199, *ranks, before=resumed, stacks=(WAITING, BUSY)).status.attempt == 3


def test_early_restart_gives_its_reason_instead_of_the_timeout() -> None:
    idle = STEPPING | {"stalled_seconds": 90}
    assert reconcile(status(), idle, idle).message.startswith("No rank has made progress for 90 s at step 17. ")
    early, late = (stall(seconds, STEPPING, STEPPING, stacks=(WAITING, STOPPED)).message for seconds in (90, 600))
    assert "before the timeout, because a stopped process" in early and "600" not in early
    assert "for 600 s (timeout 600 s) at step 17." in late and "before the timeout" not in late


@pytest.mark.parametrize(
    ("times", "seconds"),
    [
        pytest.param((PhaseTime(phase=Phase.STEP, count=1, p99_seconds=1),), 600, id="unknown step times"),
        pytest.param((PhaseTime(phase=Phase.STEP, count=20, p99_seconds=100),), 400, id="slow steps"),
        pytest.param((PhaseTime(phase=Phase.STEP, count=200, p99_seconds=1, pause_seconds=150),), 300, id="pauses"),
        pytest.param(
            (FAST_STEPS, PhaseTime(phase=Phase.COMPILE, count=1, p99_seconds=200)), 400, id="generation first"
        ),
    ],
)
def test_warning_follows_the_known_step_times(times: tuple[PhaseTime, ...], seconds: int) -> None:
    assert stall(seconds - 1, STEPPING, STEPPING, stacks=(WAITING, ASLEEP), times=times).reason is Reason.TRAINING
    assert stall(seconds, STEPPING, STEPPING, stacks=(WAITING, ASLEEP), times=times).reason is not Reason.TRAINING


def test_raised_timeout_alerts_again_at_the_usual_limit() -> None:
    current = status()
    alerted_at = []
    for seconds in (90, 599, 600, 3599):
        before = current
        current = stall(seconds, PATIENT, PATIENT, stacks=(WAITING, ASLEEP), before=current).status
        alerted_at += [seconds for _ in detect_alerts(job(current), before, NOW)]
    assert alerted_at == [90, 600]
    assert "timeout. The stall will be treated as a hang after 3600 s" in get_warning_text(current, "NoProgress")


@pytest.mark.parametrize(
    ("rank", "text"),
    [(EXITED, "node1) has exited with code 0"), (SILENT | {"main_thread_ended": True}, "The main thread of rank 1")],
)
def test_stall_warning_names_an_ended_rank(rank: Fields, text: str) -> None:
    assert text in get_warning_text(stall(90, SILENT, rank).status, "NoProgress")


def test_exited_rank_is_not_described_as_training() -> None:
    assert stall(1, SILENT, EXITED).message.startswith("Rank 1 has exited with code 0. Waiting for 1 of 2 ranks")


@pytest.mark.parametrize("local", [(), (CheckpointId(5, 1),)])
def test_a_save_in_the_pods_is_progress_although_the_store_commits_nothing(local: tuple[CheckpointId, ...]) -> None:
    checkpoint = {"path": "pvc://small/runs", "directory": "/output"}
    script = job(status(state_since="2026-11-30T12:00:00Z"), command=["python", "train.py"], checkpoint=checkpoint)
    reports = {
        slot: training_report(slot, ranks=(RankState(rank=slot, exit_code=1, **SILENT),), local_checkpoints=local)
        for slot in range(2)
    }
    assert plan(world(script, PODS, reports)).status.failure_history[-1].made_progress == bool(local)


@pytest.mark.parametrize(
    ("fields", "first_step", "ettr", "lost"),
    [
        pytest.param({"first_step": 6}, 6, "0.500", 4, id="framework"),
        pytest.param({}, 6, "0.500", 4, id="progress API"),
        pytest.param({"first_step": 0}, 0, "0.250", 10, id="starts over"),
        pytest.param({"relative_step": True}, 0, "0.700", None, id="counted steps"),
    ],
)
def test_ettr_across_a_restart(fields: Fields, first_step: int, ettr: str, lost: int | None) -> None:
    def train(before: JobStatus, at: int, step: int, **extra: Any) -> JobStatus:
        rank = STEPPING | {"step": step} | extra
        return reconcile(before, rank, rank, at=at).status

    current = train(train(train(status(), 0, 0), 10, 1), 100, 10)
    assert current.ettr == "0.900"
    current = update_status(train(current, 100, 10, exit_code=1), ranks_started=True)
    current = train(train(current, 120, 0), 150, first_step + 1, **fields)
    current = train(current, 200, first_step + 6, **fields)
    assert (current.ettr, current.lost_steps, current.failure_history[-1].lost_steps) == (ettr, lost or 0, lost)


def test_command_that_outlives_its_workers_is_reported_while_inactive() -> None:
    current = status()
    for idle_seconds, is_stalled in (((599, None), False), ((10**6, None), True), ((10**6, 1), False)):
        reports = {
            slot: training_report(
                slot, current.attempt, ranks=(RankState(rank=slot, exit_code=0),), command_idle_seconds=seconds
            )
            for slot, seconds in enumerate(idle_seconds)
        }
        current = plan(world(job(current, command=["bash", "run.sh"]), PODS, reports)).status
        assert (find_warning(current, "NoProgress") is not None) == is_stalled
        assert "the command" in current.message and not current.failure_history


@pytest.mark.parametrize(("rank", "seconds"), [(STEPPING, 50), (SILENT, 5)])
def test_recovery_ends_at_the_first_step_if_the_script_reports_steps(rank: Fields, seconds: int) -> None:
    current = reconcile(reconcile(status(), SILENT, SILENT).status, rank, rank, at=10).status
    current = restart(reconcile(current, rank, rank | {"exit_code": 1}, at=100))
    for at, state in ((105, SILENT), (120, rank | {"first_step": 17}), (150, rank | {"first_step": 16})):
        current = reconcile(current, state, state, at=at).status
        assert current.failure_history[-1].recovered == (at >= 100 + seconds)
    assert current.last_failure is not None and current.last_failure.recovered_seconds == seconds


def test_missing_startup_hook_is_reported_with_the_remedy() -> None:
    reports = {slot: training_report(slot, hook_missing=slot == 1) for slot in (0, 1)}
    result = plan(world(job(status(), command=["bash", "run.sh"]), PODS, reports))
    condition = find_warning(result.status, "SpecIgnored")
    assert condition is not None and "PYTHONPATH=$PYTHONPATH" in condition.describe()


@pytest.mark.parametrize(
    ("state", "disabled", "warning"),
    [
        (AdapterState.ACTIVE, None, None),
        (AdapterState.UNSUPPORTED, None, "Upgrade it"),
        (AdapterState.DISABLED, ["mine"], None),
        (AdapterState.UNKNOWN, ["mine"], "hook.disabledAdapters names mine, but there is no such adapter. Details."),
        (AdapterState.FAILED, None, "add mine to hook.disabledAdapters"),
    ],
)
def test_adapters_are_shown_and_only_mistakes_warn(
    state: AdapterState, disabled: list[str] | None, warning: str | None
) -> None:
    uses = {0: (), 1: (AdapterUse("mine", state, "Details."),)}
    reports = {slot: training_report(slot, adapters=uses[slot]) for slot in uses}
    result = plan(
        world(job(status(), command=["bash", "run.sh"], hook={"disabledAdapters": disabled}), PODS, reports)
    ).status
    assert [(adapter.name, adapter.state) for adapter in result.adapters] == [("mine", state)]
    assert warning in get_warning_text(result, "SpecIgnored") if warning else not find_warning(result, "SpecIgnored")
