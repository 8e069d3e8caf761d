"""The limits of a run's archive, and what it reveals of a spec."""

import gzip
import json
import os
from pathlib import Path

import pytest

from ciuic_api.pod_log import Position
from ciuic_api.spec.fingerprint import MAX_ARCHIVED_CHARACTERS, build_archived_spec, mask_secret_options
from ciuic_api.spec.job import JobSpec
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_cli.client.job_log import LogFilter, read_archived_log
from ciuic_store import redaction, run_archive
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, Segment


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
