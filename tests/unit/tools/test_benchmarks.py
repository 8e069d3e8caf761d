"""Test how benchmarks are selected, and how and when their results are recorded."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.__main__ import BENCHMARKS
from benchmarks.endurance import mixed_faults
from benchmarks.response_times import starts, targets
from benchmarks.response_times.timing import Row, Timing
from tests.support import ROOT, host_load
from tests.support.benchmark_report import merge_sections, write
from tests.support.host_load import Sample, find_load_before, find_load_during
from tools.processes.waiting import until


def test_section_replaces_the_one_with_the_same_heading() -> None:
    before = "# Benchmarks\n\nOld.\n\n## A\n\n1\n\n## B\n\n2\n"
    assert merge_sections(before, "## A\n\n3\n") == "# Benchmarks\n\nOld.\n\n## A\n\n3\n\n## B\n\n2\n"
    assert (
        merge_sections(before, "# Benchmarks\n\nNew.\n\n## C\n\n3")
        == "# Benchmarks\n\nNew.\n\n## A\n\n1\n\n## B\n\n2\n\n## C\n\n3\n"
    )


def test_every_benchmark_can_be_selected() -> None:
    directory = ROOT / "benchmarks"
    programs = {file for file in directory.rglob("*.py") if "\ndef main() -> None:" in file.read_text()}
    listed = {directory / f"{benchmark.module.replace('.', '/')}.py" for benchmark in BENCHMARKS.values()}
    assert programs - {directory / "__main__.py"} == listed


IDLE = Sample(at=0, host_seconds=100, stolen_seconds=1, foreign_seconds={"shell": 10, "compiler": 50})


def test_benchmark_may_use_the_host_only_once_it_has_started() -> None:
    loaded = replace(IDLE, at=5, host_seconds=110)
    assert "2.0 cores" in str(find_load_before(IDLE, loaded))
    assert find_load_during(IDLE, loaded) is None
    assert find_load_before(IDLE, replace(IDLE, at=5, host_seconds=101)) is None


def test_other_work_is_named() -> None:
    compiling = replace(IDLE, at=5, foreign_seconds={"shell": 10, "compiler": 55})
    assert "led by compiler" in str(find_load_during(IDLE, compiling))
    assert "led by other virtual machines" in str(find_load_during(IDLE, replace(IDLE, at=5, stolen_seconds=6)))


def test_earlier_work_of_a_finished_process_is_not_load() -> None:
    assert find_load_during(IDLE, replace(IDLE, at=5, foreign_seconds={"shell": 60})) is None


def test_benchmark_waits_until_the_host_has_settled(monkeypatch: pytest.MonkeyPatch) -> None:
    loads = ["the cluster started", None]
    monkeypatch.setattr(host_load, "INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(host_load, "find_load_before", lambda *_: loads.pop(0))
    host_load.Monitor().require_idle_host()
    assert not loads


def test_host_that_stays_busy_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_load, "INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(host_load, "find_load_before", lambda *_: "a compiler ran")
    with pytest.raises(host_load.BusyHostError, match="a compiler ran"):
        host_load.Monitor().require_idle_host()


def test_disturbed_result_is_not_recorded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(host_load, "INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(host_load, "find_load_before", lambda *_: None)
    monkeypatch.setattr(host_load, "find_load_during", lambda *_: "a compiler ran")
    page = tmp_path / "page.md"
    page.write_text("# Benchmarks\n")
    with pytest.raises(host_load.BusyHostError, match="a compiler ran"), host_load.watch_host():
        until(lambda: host_load._monitors[0].load)
        write("## Result\n", page)
    assert page.read_text() == "# Benchmarks\n"


@pytest.mark.parametrize("earlier", [None, "a compiler ran"])
def test_only_load_in_an_untimed_part_is_ignored(monkeypatch: pytest.MonkeyPatch, earlier: str | None) -> None:
    monitor = host_load.Monitor()
    monitor.load = earlier
    monkeypatch.setattr(host_load, "_monitors", [monitor])
    monkeypatch.setattr(host_load, "find_load_during", lambda *_: None)
    with host_load.ignore_load():
        monitor.load = "a browser ran"
    assert host_load.take_disturbance() == earlier


@pytest.mark.parametrize(("compiler_seconds", "expected"), [(0, None), (5, "1.0 cores")])
def test_mean_of_stolen_time_excuses_no_other_program(monkeypatch, compiler_seconds: int, expected: str | None) -> None:
    monitor = host_load.Monitor()
    monkeypatch.setattr(host_load, "_monitors", [monitor])
    sample = host_load.Sample(at=0, host_seconds=0, stolen_seconds=0, foreign_seconds={"cc": 0})

    def pass_interval(seconds: int) -> None:
        nonlocal sample
        used = {"cc": sample.foreign_seconds["cc"] + seconds}
        sample = replace(sample, at=sample.at + 5, stolen_seconds=sample.stolen_seconds + 4, foreign_seconds=used)

    monkeypatch.setattr(monitor, "take_sample", lambda: sample)
    monkeypatch.setattr(host_load, "time", SimpleNamespace(monotonic=lambda: sample.at))
    monitor.reset(None)
    with host_load.average_stolen_time():
        pass_interval(compiler_seconds)
    load = host_load.take_disturbance()
    assert load is None if expected is None else expected in load
    pass_interval(0)
    assert "other virtual machines" in host_load.take_disturbance()


def test_endurance_report_leaves_out_only_disturbed_times(monkeypatch: pytest.MonkeyPatch) -> None:
    loads = iter([None, "a compiler ran"])
    monkeypatch.setattr(host_load, "take_disturbance", lambda: next(loads))
    status = {
        "resume": {"outcome": "Verified"},
        "failureHistory": [{"reason": "RankKilled", "lostSteps": 4}],
        "restarts": {"total": 2},
        "progress": {"ettr": "0.9", "lostSteps": 8},
        "internal": {"goodput": {"marks": [{"elapsedMilliseconds": 60_000}]}},
    }
    crash = mixed_faults.FAULTS[0]
    observations = mixed_faults.Observations()

    observations.record_recovery(crash, 10, status)
    assert "| ETTR in the job's status | 90.0% |" in mixed_faults.render_results(status, observations)

    observations.record_recovery(crash, 99, status)
    results = mixed_faults.render_results(status, observations)
    assert f"| ETTR in the job's status | {mixed_faults.DISTURBED} |" in results
    assert "| Repeated steps | 8 |" in results
    assert "| Crash | 1 of 2 | 10 s | 10 s | 4 |" in mixed_faults.render_recoveries(observations)


def test_start_of_a_job_is_judged_against_a_plain_job() -> None:
    rows = [
        Row(starts.JOB_START, "1 pod", Timing(3), "A plain Job", Timing(2)),
        Row(starts.JOB_START, "2 pods", Timing(5), "A plain Job", Timing(1)),
        Row("`status`", "", Timing(9), "`kubectl get`", Timing(1)),
    ]
    assert targets.judge_starts(rows).splitlines()[2:] == [
        "| 1 pod | 1.5 | 1.5: met |",
        "| 2 pods | 5.0 | 1.5: missed |",
    ]


def test_checkouts_are_compared_by_their_own_cpu_time() -> None:
    def build_rows(cpu_seconds: float) -> list[Row]:
        return [
            Row(starts.HOOKED_START, "", Timing(9, cpu_seconds), "Python alone", Timing(9, 0.5)),
            Row("`status`", "", Timing(9, cpu_seconds), "`kubectl get`", Timing(9, 0.5)),
            Row("`doctor`", "", Timing(9, cpu_seconds)),
            Row("Dashboard: a job", "", Timing(9)),
        ]

    assert targets.compare_checkouts(build_rows(0.6), build_rows(1.0)).splitlines()[2:] == [
        "| Python's start with the hook |  | 500 | 0.20 | 0.25: met |",
        "| `status` |  | 1,000 | 0.60 | 0.5: missed |",
        "| `doctor` |  | 1,000 | 0.60 |  |",
    ]
