"""The limits of a run's archive, and what it reveals of a spec."""

import gzip
import json
import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

from ciuic_api.pod_log import Position
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.masking import MAX_ARCHIVED_CHARACTERS, build_archived_spec, mask_secret_options
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store import redaction, run_archive
from ciuic_store.backends.base import ObjectInfo
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import MAX_LOG_BYTES, MAX_SEGMENTS, RunArchive, Segment, select_excess
from deepseekjob.cluster.job_log import LogFilter, read_archived_log


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(StoreConfig(bucket="", prefix="run", directory=str(tmp_path)))


@pytest.mark.parametrize("limit", ["MAX_SEGMENTS", "MAX_LOG_BYTES"])
def test_limit_keeps_the_beginning_and_the_end(
    store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    archive = RunArchive(store, "run")
    for number in range(10):
        segment = Segment("uid", 0, Position(1, number), 1, 0)
        archive.put_segment(segment, [(12.345678, b"[rank 0] %d" % number)])
        os.utime(tmp_path / "run/archive/log" / segment.name, (number + 20, number + 20))
    size_bytes = max(entry.size_bytes for entry in store.list("run/"))
    monkeypatch.setattr(run_archive, limit, 4 if limit == "MAX_SEGMENTS" else 4 * size_bytes)
    for _ in range(2):
        archive.trim_log()
    first, gap, *last, notice = (line.text for line in read_archived_log(archive, LogFilter()))
    assert (first, last) == ("0", ["7", "8", "9"])
    assert gap.startswith("The store lacks 6 lines") and notice.startswith("The log reached its limit")


def build_segment(attempt: int, slot: int, size_bytes: int, number: int = 0) -> ObjectInfo:
    name = Segment("uid", slot, Position(1, number), attempt, slot).name
    return ObjectInfo(f"run/archive/log/{name}", size_bytes, "", datetime.fromtimestamp(attempt * 10**4 + number, UTC))


def test_large_job_keeps_the_log_of_rank_0_and_of_each_failed_pod() -> None:
    segments = {(attempt, slot): build_segment(attempt, slot, 2000) for attempt in range(100) for slot in range(512)}
    failed = {(attempt, 5 * attempt) for attempt in range(100)}
    deleted = set(select_excess(list(segments.values()), MAX_LOG_BYTES, MAX_SEGMENTS, failed))
    kept = {pod for pod, segment in segments.items() if segment not in deleted}
    assert len(kept) == MAX_SEGMENTS and kept >= failed | {(attempt, 0) for attempt in range(100)}


def test_talkative_rank_0_displaces_neither_a_failure_nor_the_newest_lines_of_other_pods() -> None:
    first = [build_segment(attempt, 0, 10, number) for attempt in range(10) for number in range(100)]
    others = [build_segment(attempt, 1, 100) for attempt in range(10)]
    kept = {*first, *others} - set(select_excess(first + others, 1000, 1000, {(5, 1)}))
    assert sum(entry.size_bytes for entry in kept) == 1000 and {first[0], first[-1], others[5], others[-1]} <= kept


def test_failures_are_remembered_across_writers(store: DirectoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = RunArchive(store, "run")
    for attempt in range(10):
        archive.put_segment(Segment("uid", 1, Position(1, attempt), attempt, 1), [(1.0, b"line")])
    for attempt in (4, 5):
        RunArchive(store, "run").add_failed_pods([(attempt, 1)])
    monkeypatch.setattr(run_archive, "MAX_SEGMENTS", 4)
    archive.trim_log()
    assert [segment.attempt for segment in archive.list_segments()] == [4, 5, 8, 9]


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff{", b"[" * 10_000, gzip.compress(b"\xff x\n" * 10), gzip.compress(b"{}")],
    ids=["empty", "binary", "nested", "compressed binary", "compressed object"],
)
def test_damaged_objects_are_skipped(store: DirectoryStore, data: bytes) -> None:
    for name in ("jobs/u.json", "history/u.json.gz", "log/u/p0.1.0.a1.s0.gz", "log/other", "dropped.json"):
        store.put(f"run/archive/{name}", data)
    archive = RunArchive(store, "run")
    assert (
        archive.read_summary() is None
        and not archive.read_history().samples
        and not list(read_archived_log(archive, LogFilter()))
    )


@pytest.mark.parametrize(
    "words",
    [
        ["--hf-token", "hunter2"],
        ["--api_key=hunter2"],
        ["wandb.password=hunter2"],
        ["sh", "-c", "A=1 ANY='a hunter2' python x.py --token hunter2 --auth=hunter2"],
        ["sh", "-c", "python x.py --verbose --secret hunter2"],
    ],
)
def test_secret_arguments_are_hidden(words: list[str]) -> None:
    hidden = mask_secret_options(["--lr", "3e-4", *words, "--tokenizer=gpt2"], all_variables=True)
    assert "hunter2" not in repr(hidden) and hidden[:2] == ("--lr", "3e-4") and hidden[-1] == "--tokenizer=gpt2"


def test_archived_spec_has_no_variable_values_and_a_bounded_size() -> None:
    env = [{"name": "ANY", "value": "hunter2"}]
    template = {"spec": {"containers": [{"name": "sidecar", "env": env}]}}
    spec = JobSpec.model_validate(
        {"nodes": 1, "command": ["python"], "args": ["x" * 1000] * 20, "env": env, "podTemplate": template}
    )
    text = json.dumps(build_archived_spec(spec))
    assert "hunter2" not in text and text.count("ANY") == 2 and len(text) < MAX_ARCHIVED_CHARACTERS


def test_unfinished_line_never_shows_the_beginning_of_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_secrets", {"hunter2-hunter2"})
    for line in ("key hunter2-hunter2 ok", "get https://me:hunter3@host/"):
        assert not any("hun" in redaction.redact_unfinished(line[:end]) for end in range(len(line) + 1))
    assert redaction.redact_unfinished("hunt 45%") == "hunt 45%"
