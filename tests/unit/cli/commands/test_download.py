"""Tests that `download` gets the right files from a store, and writes them only where it may."""

import os
import shutil
import subprocess
import sys
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_agent.interpreter import get_ready_marker
from ciuic_api.names import LABEL_SLOT
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.__main__ import main as run_store_command
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.local_files import write_files
from ciuic_store.locations import StoredFile
from ciuic_store.manifest import BLOCK_BYTES, list_blocks
from ciuic_store.omissions import Cause, Omission
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_archive import RunArchive, RunSummary
from ciuic_store.selection import ExportError
from deepseekjob.cluster import results
from deepseekjob.cluster.location import RunLocation
from tests.support import ROOT
from tests.support.checkpoint_files import read_tree
from tests.support.projects import write_files as write_project
from tests.support.stored_versions import store_checkpoint, store_results, store_update
from tests.unit.cli.fake_api import FakeApi, run

GOLDEN = ROOT / "tests/golden"
Download = Callable[..., Any]


@pytest.fixture
def download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Download:
    """Return a function that downloads from the deleted job `tiny`, whose run is in `store/x/tiny`."""
    (tmp_path / "store").mkdir()
    store = DirectoryStore(StoreConfig(bucket="runs", prefix="x/tiny", directory=str(tmp_path / "store")))
    monkeypatch.setattr("deepseekjob.cluster.store._open_directly", lambda *_: store)
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: run(monkeypatch, FakeApi({}), "download", "tiny", "--store=pvc://runs", *arguments)


def test_newest_files_replace_nothing_without_force(download: Download, tmp_path: Path) -> None:
    assert "has no files" in str(download().exception)
    store = DirectoryStore(StoreConfig(bucket="", prefix="", directory=str(tmp_path / "store")))
    repository = CheckpointRepository(store, "x/tiny", compatibility_key="", job_uid="u")
    store_update(repository, {"model": b"old"}, attempt=9)
    repository.archive.put_run_start(10)
    assert "add --attempt 9" in str(download().exception)
    store_checkpoint(repository, 5, {"deleted": b""}, attempt=10)
    store_update(repository, {"model": b"new", "plots/empty": b"", "best": "/out/model"}, attempt=10, step=5)
    assert download("--attempt=9").stdout == "Downloaded the files of attempt 9 to tiny: 1 file, 3 B.\n"
    assert "add --force" in str(download().exception)
    assert read_tree(tmp_path / "tiny") == {"model": b"old"}
    assert download("--force").exit_code == 0
    assert (tmp_path / "tiny/best").readlink() == Path("model")
    (tmp_path / "tiny/best").unlink()
    assert read_tree(tmp_path / "tiny") == {"model": b"new", "plots/empty": b""}


def test_files_that_the_job_has_left_out_are_counted_and_named(download: Download, tmp_path: Path) -> None:
    store = DirectoryStore(StoreConfig(bucket="", prefix="", directory=str(tmp_path / "store")))
    repository = CheckpointRepository(store, "x/tiny", compatibility_key="", job_uid="u")
    omitted = Omission(Cause.CROWDED, 1200, ("/work/a\x1b", "/work/b")), Omission(Cause.DATA, 1, ("/work/data",), True)
    store_results(repository, {"/work/model": b"m"}, omitted=omitted)
    result = download()
    text = " ".join(result.stderr.split())
    assert result.exit_code == 0 and "\x1b" not in text
    assert f"/work/b (1,200 in all): {Cause.CROWDED}" in text and f"/work/data: {Cause.DATA}" in text


def test_checkpoint_of_a_script_equals_its_export(download: Download, tmp_path: Path) -> None:
    source = shutil.copytree(GOLDEN / "directory-checkpoint-v2/trainer", tmp_path / "store/x/tiny")
    assert "the checkpoint of step 20" in download("model", "--checkpoint=latest").stdout
    run_store_command(["export", str(source), str(tmp_path / "export")])
    assert read_tree(tmp_path / "model") == read_tree(tmp_path / "export") != {}
    assert "the run has 20.a2, 10.a1" in str(download("other", "--checkpoint=15").exception)


def test_checkpoint_of_the_trainer_is_a_readable_run(
    download: Download, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(GOLDEN / "checkpoint-v2/run", tmp_path / "store/x/tiny")
    assert download("--checkpoint=best").exit_code == 0
    run_store_command(["verify", str(tmp_path / "tiny")])
    assert ": OK" in capsys.readouterr().out


def test_export_is_downloaded_once_it_is_complete(download: Download, tmp_path: Path) -> None:
    store = DirectoryStore(StoreConfig(bucket="", prefix="", directory=str(tmp_path / "store")))
    summary = RunSummary(namespace="x", name="tiny", uid="u", created=1, updated=1, spec={"training": {"export": {}}})
    RunArchive(store, "x/tiny").put_summary(summary)
    store.put("x/tiny/export/model.safetensors", b"weights")
    assert "no complete model" in str(download().exception)
    store.put("x/tiny/export/config.json", b"{}")
    store.put("x/tiny/logs/metrics.jsonl", b"1")
    assert download("curves", "--include=logs").exit_code == 0
    assert read_tree(tmp_path / "curves") == {"logs/metrics.jsonl": b"1"}
    assert "matches no file" in str(download("--include=*.bin").exception)
    assert download("part", "--include=*.json").exit_code == download().exit_code == 0
    assert read_tree(tmp_path / "part") == {"config.json": b"{}"}
    assert read_tree(tmp_path / "tiny") == {"config.json": b"{}", "model.safetensors": b"weights"}


class LocalStream:
    """Replaces exec with a local process. `on_listed` runs before the second request."""

    def __init__(self, workspace: Path, on_listed: Callable[[], None]) -> None:
        command = [sys.executable, *results.LIVE_COMMAND[1:], str(workspace)]
        self._process: Any = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._on_listed = on_listed
        self._requests = 0

    def read(self, size_bytes: int) -> bytes:
        return bytes(self._process.stdout.read(size_bytes))

    def close(self) -> None:
        self._process.communicate()

    def write(self, data: bytes) -> None:
        self._requests += 1
        if self._requests == 2:
            self._on_listed()
        self._process.stdin.write(data)
        self._process.stdin.flush()


def test_running_job_gives_its_files_without_another_pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    workspace = tmp_path / "workspace"
    marker = get_ready_marker(workspace)
    write_project(workspace, {"train.py": "input", str(marker.relative_to(workspace)): ""})
    os.utime(marker, ns=(0, (workspace / "train.py").stat().st_ctime_ns))
    outputs = {"metrics.csv": "1,2", "gone": "x", "out/big.pt": "x" * 100, "out/\x1b": ""}
    outputs["cache/CACHEDIR.TAG"] = "Signature: 8a477f597d28d172789f06886806bc55"
    while (
        not (workspace / "gone").exists() or (workspace / "metrics.csv").stat().st_ctime_ns <= marker.stat().st_mtime_ns
    ):
        write_project(workspace, outputs)  # File times advance in ticks.
    (workspace / "link").symlink_to("/etc/passwd")

    def change_files() -> None:
        (workspace / "gone").unlink(missing_ok=True)
        (workspace / "metrics.csv").write_text("1,2\n3,4")

    pods = [{"metadata": {"name": f"pod-{slot}", "labels": {LABEL_SLOT: str(slot)}}} for slot in (0, 1)]
    monkeypatch.setattr(results, "list_running_pods", lambda *_: pods)
    monkeypatch.setattr(results, "MAX_LIVE_FILE_BYTES", 50)
    cluster = Mock(spec=["open_stream"], is_local=False, open_stream=lambda *_: LocalStream(workspace, change_files))
    job = {"metadata": {}, "spec": {"code": {}}, "status": {"state": "Running"}}
    location = RunLocation(namespace="x", path="s3://bucket", run="x/tiny", job=job)
    for index, (include, expected) in enumerate(
        [((), {"metrics.csv": b"1,2"}), (("pod-1/out",), {"pod-1/out/big.pt": b"x" * 100})]
    ):
        target = results.Target(tmp_path / str(index), False, lambda *_: None, include)
        assert len(results.download_results(cluster, location, None, target).files) == 1
        assert read_tree(target.directory) == expected


def make_file(name: str, link: str = "") -> StoredFile:
    return StoredFile(name, 0 if link else 1, lambda _: [b"x"], link)


def write(destination: Path, *files: StoredFile) -> list[str]:
    return [file.name for file in write_files(files, destination, force=True)]


def test_hostile_names_and_links_are_left_out(tmp_path: Path) -> None:
    names = ("../escape", "a/../../escape", f"{tmp_path}/escape", "", ".", "a//b", "nul\0")
    links = {"up": "..", "absolute": str(tmp_path), "back": "../out/a/kept", "cycle": "cycle", "through": ".."}
    files = [*map(make_file, (*names, "a/kept", "through/file")), *(make_file(*link) for link in links.items())]
    assert write(tmp_path / "out", *files, make_file("inner", "a/kept")) == ["a/kept", "through/file", "inner"]
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
    assert (tmp_path / "out/inner").read_bytes() == b"x" and not (tmp_path / "out/through").is_symlink()


def test_existing_links_are_not_followed(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    destination = tmp_path / "out"
    outside.mkdir()
    destination.mkdir()
    (destination / "directory").symlink_to(outside)
    (destination / "file").symlink_to(outside / "file")
    with pytest.raises(ExportError, match="must be a directory"):
        write(destination, make_file("directory/file"))
    assert write(destination, make_file("file")) == ["file"]
    assert not list(outside.iterdir())


def test_interrupted_download_keeps_the_old_file(tmp_path: Path) -> None:
    def read(_: int) -> Iterator[bytes]:
        yield b"x"
        raise ConnectionError

    (tmp_path / "model").write_text("old")
    with pytest.raises(ConnectionError):
        write(tmp_path, StoredFile("model", 2, read))
    assert read_tree(tmp_path) == {"model": b"old"}


class FlakySource:
    """Counts the blocks that it provides, and fails once `limit` of them have been read."""

    def __init__(self, *, has_checksums: bool) -> None:
        self.has_checksums = has_checksums
        self.blocks = 0
        self.limit = 100

    def describe(self, name: str, data: bytes) -> StoredFile:
        blocks = [data[span.start : span.stop] for span in list_blocks(len(data))]

        def read(start: int) -> Iterator[bytes]:
            for block in blocks[start // BLOCK_BYTES :]:
                if self.blocks >= self.limit:
                    raise ConnectionError
                self.blocks += 1
                yield block

        if self.has_checksums:
            return StoredFile(name, len(data), read, crc32s=tuple(map(zlib.crc32, blocks)))
        return StoredFile(name, len(data), read, etag=str(zlib.crc32(data)))

    def interrupt(self, files: list[StoredFile], destination: Path, blocks: int) -> None:
        self.limit = self.blocks + blocks
        with pytest.raises(ConnectionError):
            write_files(files, destination)
        self.limit = 100


@pytest.mark.parametrize("has_checksums", [True, False])
def test_repeated_download_continues_unless_the_file_has_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_checksums: bool
) -> None:
    monkeypatch.setattr("ciuic_store.local_files.CONCURRENT_FILES", 1)
    source = FlakySource(has_checksums=has_checksums)
    contents = {"config": b"{}", "weights/model": os.urandom(2 * BLOCK_BYTES + 5)}
    files = [source.describe(*item) for item in contents.items()]
    reported: list[int] = []
    source.interrupt(files, tmp_path / "same", blocks=3)
    write_files(files, tmp_path / "same", report_bytes=reported.append)
    assert source.blocks == 4 and read_tree(tmp_path / "same") == contents
    assert sum(reported) == sum(map(len, contents.values()))

    source.interrupt(files, tmp_path / "changed", blocks=3)
    contents = {name: data[::-1] for name, data in contents.items()}
    write_files([source.describe(*item) for item in contents.items()], tmp_path / "changed")
    assert read_tree(tmp_path / "changed") == contents


def test_checksums_decide_what_a_download_keeps(tmp_path: Path) -> None:
    source = FlakySource(has_checksums=True)
    data = os.urandom(2 * BLOCK_BYTES + 5)
    files = [source.describe("model", data), make_file("link", "model")]
    source.interrupt(files, tmp_path, blocks=2)
    (partial,) = tmp_path.iterdir()
    partial.write_bytes(data[:BLOCK_BYTES] + bytes(BLOCK_BYTES))
    for _ in range(2):
        assert write_files(files, tmp_path) == files
        assert source.blocks == 4 and (tmp_path / "model").read_bytes() == data
    (tmp_path / "model").write_bytes(data[:-5] + b"mine!")
    with pytest.raises(ExportError, match="add --force"):
        write_files(files, tmp_path)


def test_link_in_place_of_a_partial_file_is_not_followed(tmp_path: Path) -> None:
    source = FlakySource(has_checksums=False)
    files = [source.describe("model", b"weights")]
    source.interrupt(files, tmp_path / "out", blocks=0)
    (partial,) = (tmp_path / "out").iterdir()
    partial.unlink()
    partial.symlink_to(tmp_path / "victim")
    write_files(files, tmp_path / "out")
    assert read_tree(tmp_path) == {"out/model": b"weights"}


@pytest.mark.parametrize("name", ["a\ufffd]0;pwn\ufffd.txt", "a\x1b.txt", "a\nb", "a\x9b/b", "a\u202etxt.exe"])
def test_name_with_a_control_character_is_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    assert write(tmp_path, make_file(name), make_file("link", name), make_file("模型 1")) == ["模型 1"]
    assert f"{name!r} is left out" in capsys.readouterr().err and read_tree(tmp_path) == {"模型 1": b"x"}
