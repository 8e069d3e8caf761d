"""Tests GPU metrics as a second signal for hangs and as an explanation for stragglers."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Diagnostics, GpuUsage, RankState, Stack, Throttle
from ciuic_operator.model.plan import Plan
from ciuic_operator.planner import plan
from tests.support.builders import PODS, job, training_report, world
from tests.unit.operator.planner.worlds import FAST_STEPS, diagnostics_requested
from tests.unit.operator.watchdog.straggler_scenario import Scenario, make_report

IDLE = GpuUsage(busy_percent=0, idle_seconds=9000)
BUSY = GpuUsage(busy_percent=100, busy_seconds=9000)
TIMEOUT_SECONDS = 600


def stall(seconds: float, *gpus: GpuUsage, script: bool = False, stacks: tuple[Stack, ...] = ()) -> Plan:
    """Plan a job with four ranks in two pods that has made no progress for `seconds`."""
    stalled = job(diagnostics_requested(), command=["train"]) if script else job(diagnostics_requested())
    ranks = tuple(
        RankState(rank=rank, phase=Phase.STEP, step=17, stalled_seconds=seconds, instrumented=script)
        for rank in range(4)
    )
    reports = {
        slot: training_report(
            slot,
            ranks=ranks[part],
            gpus=gpus[part],
            phase_times=(FAST_STEPS,) if script else (),
            diagnostics=Diagnostics(attempt=1, request_id=1, stacks=stacks[part]),
        )
        for slot, part in enumerate((slice(2), slice(2, None)))
    }
    return plan(world(replace(stalled, spec=stalled.spec.model_copy(update={"ranks_per_node": 2})), PODS, reports))


@pytest.mark.parametrize("script", [False, True])
def test_idle_gpu_identifies_the_suspect_only_after_the_timeout(script: bool) -> None:
    assert stall(TIMEOUT_SECONDS - 1, BUSY, BUSY, IDLE, BUSY, script=script).status.last_failure is None
    failure = stall(TIMEOUT_SECONDS, BUSY, BUSY, IDLE, BUSY, script=script).status.last_failure
    assert failure is not None and (failure.reason, failure.rank) == (Reason.HANG, 2)
    assert "Idle GPUs: 1 of 4." in failure.cause


AMBIGUOUS = {
    "all idle": (IDLE,) * 4,
    "all busy": (BUSY,) * 4,
    "half idle": (BUSY, BUSY, IDLE, IDLE),
    "briefly idle": (BUSY, BUSY, BUSY, changed(IDLE, idle_seconds=20)),
    "unknown utilization": (BUSY, BUSY, IDLE, GpuUsage()),
    "unused GPU": (BUSY, BUSY, IDLE, BUSY, BUSY),
}


@pytest.mark.parametrize("case", AMBIGUOUS)
def test_ambiguous_utilization_does_not_confirm_a_hang(case: str) -> None:
    assert stall(1, *AMBIGUOUS[case]).reason is Reason.TRAINING
    assert stall(TIMEOUT_SECONDS, *AMBIGUOUS[case]).reason is Reason.NO_PROGRESS


def test_straggler_warning_compares_its_gpu_with_the_others() -> None:
    cool = GpuUsage(temperature_celsius=60, clock_mhz=1980)
    hot = GpuUsage(temperature_celsius=91, clock_mhz=900, throttle=Throttle.THERMAL)
    scenario = Scenario()
    for seconds in (0, 60):
        scenario.at(
            seconds, changed(make_report(0, 1, 1), gpus=(cool, cool)), changed(make_report(1, 1, 2), gpus=(cool, hot))
        )
    assert (
        "its GPU is at 91 °C, 900 MHz (other GPUs: 60 °C, 1980 MHz) and is throttled by high temperature"
        in scenario.warning
    )
