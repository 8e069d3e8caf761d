"""Test that the comparison publishes only what its samples support."""

import pytest

from benchmarks.comparison import report
from benchmarks.comparison.results import AutomaticSaves, Fault, Recovery, Results, Sample
from tests.support import ROOT


def build_sample(scheme: str, *recoveries: Recovery) -> Sample:
    saves = (
        [AutomaticSaves(interval_seconds=10, cost_seconds=0.3, overhead_fraction=0.01)] if scheme == report.OURS else []
    )
    return Sample(
        scheme=scheme,
        date="",
        commit="",
        machine="",
        timeout_seconds=15,
        save_steps=100,
        step_seconds=0.1,
        save_seconds=0.06,
        automatic_saves=saves,
        recoveries=list(recoveries),
    )


def recover(fault: Fault, seconds: float, steps: int = 0, *, from_automatic_save: bool = False) -> Recovery:
    return Recovery(
        fault=fault,
        detection_seconds=1,
        restart_seconds=seconds - 1,
        waited_seconds=seconds,
        repeated_steps=steps,
        from_automatic_save=from_automatic_save,
    )


@pytest.mark.parametrize(
    ("recovery", "expected"),
    [
        (recover(Fault.CRASH, 2, 10, from_automatic_save=True), "7.0 s"),
        (recover(Fault.CRASH, 2, 80, from_automatic_save=True), "10.0 s"),
        (recover(Fault.CRASH, 2, 10), "302.0 s"),
        (recover(Fault.DRAIN, 2, from_automatic_save=True), "2.0 s"),
        (recover(Fault.DRAIN, 2), "302.0 s"),
        (Recovery(fault=Fault.HANG, waited_seconds=75), "> 375.0 s"),
    ],
)
def test_automatic_saves_count_only_if_one_was_restored(recovery: Recovery, expected: str) -> None:
    row = report.Row(Results(samples=[build_sample(report.OURS, recovery)]), report.OURS)
    assert str(row.calculate_loss(recovery.fault, 600)) == expected


def test_targets_are_judged_against_the_best_peer() -> None:
    samples = [
        build_sample(report.OURS, *(recover(fault, 2, from_automatic_save=True) for fault in Fault)),
        build_sample("torchrun", *(recover(fault, 30) for fault in Fault)),
        build_sample("nvrx", recover(Fault.CRASH, 8)),
    ]
    text = report.render_results(Results(samples=samples))
    assert "| Kill to next step, Trainer script | 4.0x | 5x: **missed** |" in text
    assert "| Kill to next step, LLaMA-Factory | not measured | 5x |" in text
    assert "| Time lost per crash (calculated) | 44.0x | 10x: met |" in text
    assert "3 hours of saves | 1.0x | none |" in text
    assert "| 3.00 % | at most 2%: **missed** |" in text


def test_pages_show_the_recorded_samples() -> None:
    for name, text in report.render_pages(report.read_results()).items():
        assert (ROOT / name).read_text() == text, "run `python -m benchmarks.comparison.report`"
