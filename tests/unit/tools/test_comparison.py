"""Test that the comparison publishes only what its samples and its model support."""

from typing import Any

import pytest

from benchmarks.comparison import model, report
from benchmarks.comparison.__main__ import add_sample, is_measured, plan_jobs, select_current_samples
from benchmarks.comparison.results import Fault, Recovery, Results, Sample
from benchmarks.comparison.workloads import OFFSETS
from tests.support import ROOT


def build_samples(scheme: str, *restarts_seconds: float | None, repeated_seconds: float = 0) -> list[Sample]:
    samples = []
    for offset_steps, seconds in zip(OFFSETS, restarts_seconds, strict=False):
        times: dict[str, Any] = {"restart_seconds": seconds, "repeated_seconds": repeated_seconds}
        recoveries = [Recovery(fault=fault, offset_steps=offset_steps, **times) for fault in Fault]
        origin: dict[str, Any] = {"date": "", "commit": "", "code_hash": "", "machine": ""}
        samples.append(Sample(scheme=scheme, offset_steps=offset_steps, recoveries=recoveries, **origin))
    return samples


def render(*samples: Sample) -> str:
    return report.render_measurements(Results(rates=report.read_rates(), samples=list(samples)))


def test_loss_is_the_mean_with_the_repeated_steps() -> None:
    ours = build_samples(report.OURS, 9, 10, 41, repeated_seconds=2)
    torchrun = build_samples(report.TORCHRUN, 15, 15, 15, repeated_seconds=10)
    assert "| drain | 22.0 s | 25.0 s (torchrun) | met |" in render(*ours, *torchrun)
    text = render(*ours, *torchrun, *build_samples("nvrx", 20, 20, 20))
    assert "| drain | 22.0 s | 20.0 s (NVRx) | **missed** |" in text
    assert "| hang | DeepSeekJob | 3 of 3 | 22.0 s (11.0 to 43.0) | 20.0 s (9.0 to 41.0) | 2.0 s (2.0 to 2.0) |" in text
    assert "Not run: DeepSeekJob with a spare, DLRover, JobSet, Kubeflow Trainer." in text


def test_scheme_without_every_offset_is_not_compared() -> None:
    text = render(*build_samples(report.OURS, 1, 1), *build_samples(report.TORCHRUN, 20, 20, 20))
    assert "| drain | not measured | not measured | not measured |" in text


def test_one_failed_recovery_misses_the_target() -> None:
    text = render(*build_samples(report.OURS, 1, None), *build_samples(report.TORCHRUN, 20, 20, 20))
    assert "| drain | did not always recover | not measured | **missed** |" in text
    assert "| drain | DeepSeekJob | 1 of 2 |" in text


def test_schemes_take_turns_at_the_same_offsets() -> None:
    assert plan_jobs(["a", "b"])[:4] == [("a", OFFSETS[0]), ("b", OFFSETS[0]), ("a", OFFSETS[1]), ("b", OFFSETS[1])]


def test_samples_of_another_host_or_of_our_older_code_are_dropped() -> None:
    samples = [*build_samples(report.OURS, 1), *build_samples(report.TORCHRUN, 1)]
    assert select_current_samples(samples, "", "") == samples
    assert select_current_samples(samples, "", "new code") == samples[1:]
    assert select_current_samples(samples, "another host", "") == []


def test_incomplete_sample_is_replaced() -> None:
    new, other = build_samples("a", 1, 1)
    incomplete = new.model_copy(update={"error": "a timeout"})
    assert not is_measured([incomplete, other], "a", new.offset_steps)
    assert add_sample([incomplete, other], new) == [other, new]


def test_model_gives_torchrun_the_optimal_interval() -> None:
    job, rates, failure_seconds = model.JOBS[0], report.read_rates(), 24 * 3600
    outcome = model.find_best_outcome(model.model_torchrun, job, rates, failure_seconds)
    optimum = (2 * job.get_own_pause_seconds(rates) * failure_seconds) ** 0.5
    assert outcome.own_interval_seconds == pytest.approx(optimum, abs=60)


@pytest.mark.parametrize(
    ("interval_seconds", "gap_seconds", "count", "repeated_seconds"),
    [(600, 0, 5, 300), (2700, 0, 1, 1125), (2700, 1350, 0, 1800), (7200, 3600, 0, 1800)],
)
def test_model_fits_saves_between_the_scripts_own(
    interval_seconds: float, gap_seconds: float, count: int, repeated_seconds: float
) -> None:
    saves = model.MemorySaves(1, interval_seconds, gap_seconds, 3600)
    assert (saves.count, saves.repeated_seconds) == (count, repeated_seconds)


def test_pages_show_the_recorded_samples() -> None:
    for name, text in report.render_pages(report.read_results()).items():
        assert (ROOT / name).read_text() == text, "run `python -m benchmarks.comparison.report`"
