"""Tests that a learned step timeout shrinks after a slow period, but not below a known save or evaluation."""

import pytest

from ciuic.protocol.phases import Phase
from ciuic_api.wire.messages import PhaseTime
from ciuic_operator.planner import plan
from tests.support.builders import PODS, job, status, training_report, world

SLOW = PhaseTime(phase=Phase.STEP, count=100, p99_seconds=1000)
FAST = PhaseTime(phase=Phase.STEP, count=700, p99_seconds=10)


def learn_timeout(*timings: PhaseTime, script: bool = False, pods: int = 2) -> float:
    """Report one timing after another, and return the resulting step timeout in seconds."""
    current = status()
    template = job(command=["train"]) if script else job()
    for timing in timings:
        reports = {slot: training_report(slot, phase_times=(timing,)) for slot in range(pods)}
        observed = world(template, PODS, reports).with_status(current)
        current = plan(observed).status
    return observed.with_status(current).phase_timeout_seconds(Phase.STEP)


def test_timeout_shrinks_once_all_pods_report_fast_steps() -> None:
    assert learn_timeout(SLOW) == learn_timeout(SLOW, FAST, pods=1) == 4000
    assert learn_timeout(SLOW, FAST) == 40


@pytest.mark.parametrize(
    ("phase", "script", "seconds"),
    [(Phase.CHECKPOINT, False, 1800), (Phase.EVAL, True, 1800), (Phase.STEP, True, 1800), (Phase.STEP, False, 40)],
)
def test_a_single_earlier_pause_limits_shrinking(phase: Phase, script: bool, seconds: int) -> None:
    pause = PhaseTime(phase=phase, count=1, p99_seconds=1, pause_seconds=900)
    assert learn_timeout(pause, SLOW, FAST, script=script) == seconds
