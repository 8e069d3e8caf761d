"""Tests that a path names the same files in a bucket as on a disk."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.preparation.raw_files import find_local_files, find_remote_files
from tests.support.fakes.s3_dialects import BUCKET, VENDORS, serve_dialect

NAMES = ("train.jsonl", "_log.jsonl", "labels.csv")
FILES = [f"{directory}/{name}" for directory in ("data", "data[v2]") for name in NAMES]


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("data", ["data/train.jsonl"]),
        ("data[v2]", ["data[v2]/train.jsonl"]),
        ("data/labels.csv", ["data/labels.csv"]),
        ("data/*.jsonl", ["data/_log.jsonl", "data/train.jsonl"]),
    ],
)
def test_bucket_and_disk_give_the_same_files(path, expected, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    for name in FILES:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"{}")
    with serve_dialect(VENDORS["aws"]) as server:
        server.objects |= dict.fromkeys(FILES, b"{}")
        env = SimpleNamespace(store=msgspec.json.encode(server.config(path_style=True)))
        remote = find_remote_files(f"s3://{BUCKET}/{path}", env)
    local = find_local_files(str(tmp_path / path))
    assert [file.name for file in remote] == [f"s3://{BUCKET}/{name}" for name in expected]
    assert [file.name for file in local] == [str(tmp_path / name) for name in expected]


def test_results_on_a_volume_must_have_all_data_files(tmp_path: Path) -> None:
    results = tmp_path / "results"
    (results / "train").mkdir(parents=True)
    (results / "train/a.jsonl").write_text("{}")
    (results / ".ciuic-results.json").write_text('{"withheld": ["train/settings.pkl", "more/b.jsonl"]}')
    assert len(find_local_files(str(results / "train"))) == 1
    for path in (results, results / "*/*.jsonl"):
        with pytest.raises(ConfigurationError, match=r"lack more/b\.jsonl"):
            find_local_files(str(path))
