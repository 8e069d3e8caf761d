"""The bucket that earlier commits have written opens whole: summaries, pins, results, logs and curves."""

import gzip
import json
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.pins import PinKind, PinSet
from ciuic_store.results import read_results_record
from ciuic_store.run_archive import RunArchive, list_runs
from tests.support.golden_jobs import GoldenCluster, find_losses, golden

__all__ = ["golden"]
JOBS = ("script", "trainer", "finished")


def list_files(golden: GoldenCluster, job: str, pattern: str) -> list[Path]:
    files = sorted((golden.bucket / "runs/team" / job).glob(pattern))
    assert files
    return files


def test_runs_are_listed_with_their_summaries(golden: GoldenCluster) -> None:
    store, _ = golden.open_store("script")
    runs = {summary.name: summary for *_, summary in list_runs(store, "runs/team").values()}
    states = {name: summary.final_state for name, summary in runs.items()}
    assert states == {"script": "Suspended", "trainer": "Suspended", "finished": "Complete"}
    for name, summary in runs.items():
        (file,) = list_files(golden, name, "archive/jobs/*")
        assert list(find_losses(json.loads(file.read_bytes()), msgspec.to_builtins(summary))) == []


@pytest.mark.parametrize("job", JOBS)
def test_log_has_every_line(golden: GoldenCluster, job: str) -> None:
    text = b"".join(gzip.decompress(file.read_bytes()) for file in list_files(golden, job, "archive/log/*/*")).decode()
    stored = [line.split(" ", 1) for line in text.splitlines()]
    archive = RunArchive(*golden.open_store(job))
    lines = archive.read_pod_log(archive.list_segments(), lambda _: True)
    read = [(line.time, line.text if line.rank is None else f"[rank {line.rank}] {line.text}") for line in lines]
    assert read == [(float(time), line) for time, line in stored]


def test_failed_pods_are_kept_when_another_is_added(golden: GoldenCluster) -> None:
    RunArchive(*golden.open_store("script")).add_failed_pods([(2, 0)])
    (file,) = list_files(golden, "script", "archive/failed.json")
    assert json.loads(file.read_bytes()) == [[1, 0], [2, 0]]


@pytest.mark.parametrize("job", JOBS)
def test_history_has_every_sample(golden: GoldenCluster, job: str) -> None:
    (file,) = list_files(golden, job, "archive/history/*")
    history = RunArchive(*golden.open_store(job)).read_history()
    assert list(find_losses(json.loads(gzip.decompress(file.read_bytes())), msgspec.to_builtins(history))) == []
    if job != "trainer":  # A sample is stored as an array, so its values could be read into the wrong fields.
        first, last = history.samples[0], history.samples[-1]
        assert (first.step, first.values) == (1, {"accuracy": 0.001})
        assert last.loss == pytest.approx(1 / last.step, rel=1e-3)


def test_pins_of_a_user_and_of_the_job_still_protect(golden: GoldenCluster) -> None:
    pins = PinSet(*golden.open_store("script"))
    assert {(pin.user, pin.reason, pin.kind) for pin in pins.read().values()} == {
        ("user", "for the paper", None),
        ("DeepSeekJob", "its resume was not verified", PinKind.UNVERIFIED),
    }
    assert pins.list_protected(datetime.now(UTC)) == {CheckpointId(14, 1)}


def test_results_are_known_as_those_of_their_job(golden: GoldenCluster) -> None:
    record = read_results_record(*golden.open_store("finished"))
    assert (record.job_uid, record.names) == (golden.read_job("finished")["metadata"]["uid"], ("final/model.txt",))
