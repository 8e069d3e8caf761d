"""Test that the comparison publishes only what its samples and its model support."""

import pytest

from benchmarks.comparison import model, report
from benchmarks.comparison.__main__ import add_sample, count_complete_samples, plan_jobs
from benchmarks.comparison.results import Fault, Recovery, Results, Sample
from tests.support import ROOT


def build_sample(scheme: str, restart_seconds: float | None = 1, code_hash: str = "") -> Sample:
    recoveries = [
        Recovery(fault=fault, detection_seconds=1, restart_seconds=restart_seconds, waited_seconds=75)
        for fault in Fault
    ]
    return Sample(
        scheme=scheme,
        date="",
        commit="",
        code_hash=code_hash,
        machine="",
        checkpoint_bytes=10**9,
        save_seconds=1,
        recoveries=recoveries,
    )


def render(*samples: Sample) -> str:
    return report.render_pages(Results(rates=report.read_rates(), samples=list(samples)))[
        "docs/measurements/comparison.md"
    ]


def test_targets_use_the_median_and_include_the_detection() -> None:
    ours = [build_sample(report.OURS, seconds) for seconds in (9, 10, 70)]
    text = render(*ours, build_sample(report.WITH_SPARE, 15), build_sample(report.TORCHRUN, 20))
    assert "| DeepSeekJob | drain | at most 0.75 | 0.52: met |" in text
    assert "| DeepSeekJob with a spare | lost node | at most 0.75 | 0.76: **missed** |" in text
    assert "| hang | DeepSeekJob | 3 of 3 | 11.0 s (10.0 to 71.0) | 1.0 s (1.0 to 1.0) | 10.0 s (9.0 to 70.0) |" in text
    assert "Not run: NVRx, DLRover, JobSet, Kubeflow Trainer." in text


def test_one_failed_recovery_misses_the_target() -> None:
    text = render(build_sample(report.OURS), build_sample(report.OURS, None), build_sample(report.TORCHRUN, 20))
    assert "| drain | at most 0.75 | did not always recover: **missed** |" in text
    assert "| lost node | at most 0.75 | not measured |" in text
    assert "| drain | DeepSeekJob | 1 of 2 |" in text


def test_schemes_take_turns_and_have_one_extra_job() -> None:
    assert plan_jobs({"a": 3, "b": 1}) == list("ababaa")


def test_samples_of_other_code_are_replaced_and_do_not_count() -> None:
    old = build_sample("a", code_hash="old")
    peer = build_sample("b", code_hash="old")
    new = build_sample("a")
    incomplete = new.model_copy(update={"error": "a timeout"})
    assert add_sample([old, peer, incomplete], new) == [peer, incomplete, new]
    assert count_complete_samples([old, peer, incomplete, new], "a", "") == 1


@pytest.mark.parametrize(
    ("interval_seconds", "gap_seconds", "count", "repeated_seconds"),
    [(600, 0, 5, 300), (2700, 0, 1, 1125), (2700, 1350, 0, 1800), (7200, 3600, 0, 1800)],
)
def test_model_fits_saves_between_the_scripts_own(
    interval_seconds: float, gap_seconds: float, count: int, repeated_seconds: float
) -> None:
    saves = model.MemorySaves(1, interval_seconds, gap_seconds)
    assert (saves.count, saves.repeated_seconds) == (count, repeated_seconds)


def test_pages_show_the_recorded_samples() -> None:
    for name, text in report.render_pages(report.read_results()).items():
        assert (ROOT / name).read_text() == text, "run `python -m benchmarks.comparison.report`"
