"""Interrupts a real client's download from a mirror that never finishes a file."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_trainer.pretrained.download_monitor import remove_orphans
from tests.support.fakes import hub

PROGRAM = """
from ciuic_trainer import stop_request
from ciuic_trainer.pretrained import download_monitor, hub
stop_request.install()
download_monitor.REPORT_SECONDS = 0.1
hub.download_weights("org/model", hub.download_model_files("org/model", None, bool), ["model.safetensors"], bool)
"""


@pytest.fixture
def download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[str]]:
    has_ended = threading.Event()

    def send_half(source: IO[bytes], target: IO[bytes]) -> None:
        target.write(source.read(20 * 2**20))
        if source.read(1):
            has_ended.wait()

    monkeypatch.setattr(hub, "shutil", SimpleNamespace(copyfileobj=send_half))
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    (tmp_path / "model/model.safetensors").write_bytes(bytes(40 * 2**20))
    with hub.serve_mirror("org/model") as mirror:
        mirror.publish(tmp_path / "model")
        variables = os.environ | {"HF_ENDPOINT": mirror.url, "HF_HUB_CACHE": str(tmp_path / "cache")}
        with subprocess.Popen(
            [sys.executable, "-c", PROGRAM], env=variables, stderr=subprocess.PIPE, text=True
        ) as child:
            yield child
            child.kill()
        has_ended.set()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_download_shows_progress_and_leaves_only_foreign_partial_files(
    download: subprocess.Popen[str], tmp_path: Path, number: int
) -> None:
    assert download.stderr is not None
    assert "downloading 40 MiB of org/model" in download.stderr.readline()
    assert any("of org/model (50%" in line for line in download.stderr)
    next(download.stderr)  # The file is marked before each report.
    (own,) = tmp_path.rglob("*.incomplete")
    foreign = own.with_name("0123.89abcdef.incomplete")
    foreign.touch()
    (snapshot,) = tmp_path.glob("cache/*/snapshots/*")
    remove_orphans(snapshot)
    assert own.exists(), "a running download keeps its file"

    download.send_signal(number)
    if number == signal.SIGKILL:
        download.wait()
        remove_orphans(snapshot)
    else:
        assert download.wait() == STOPPED_EXIT_CODE
    assert list(tmp_path.rglob("*.incomplete*")) == [foreign]
