"""Test that daemons are stopped reliably and that unrelated processes are never signaled."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tools.localcluster import processes

SLEEPER = [sys.executable, "-c", "import time; print('up', flush=True); time.sleep(60)"]
IGNORES_SIGTERM = [
    sys.executable,
    "-c",
    "import signal, time; signal.signal(15, signal.SIG_IGN); print(1); time.sleep(60)",
]


@pytest.fixture
def record_file(tmp_path: Path) -> Iterator[Path]:
    file = tmp_path / "records" / "it.json"
    yield file
    processes.stop(file, "it")


def start(command: list[str], record_file: Path) -> processes.Record:
    directory = record_file.parent
    return processes.start(command, record_file, directory / "it.log", "key", [directory / "procs"], os.environ)


def test_child_writes_its_record_and_joins_the_cgroup(record_file: Path) -> None:
    record = start(SLEEPER, record_file)
    assert processes.is_alive(record)
    assert record.fingerprint == "key"
    assert (record_file.parent / "procs").read_text() == str(record.pid)


def test_stop_waits_for_exit(record_file: Path) -> None:
    record = start(SLEEPER, record_file)
    assert processes.stop(record_file, "it")
    assert not processes.is_alive(record)
    assert not record_file.exists()
    assert not processes.stop(record_file, "it")


def test_process_that_ignores_sigterm_is_killed(record_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "TERM_SECONDS", 0.2)
    record = start(IGNORES_SIGTERM, record_file)
    assert processes.stop(record_file, "it")
    assert not processes.is_alive(record)


@pytest.mark.parametrize("earlier", [True, False])
def test_reused_pid_is_not_signaled(record_file: Path, earlier: bool) -> None:
    record = start(SLEEPER, record_file)
    stale = replace(record, started=record.started - 1) if earlier else replace(record, boot="another boot")
    assert not processes.is_alive(stale)
    assert not processes._stop(stale, "it")
    assert processes.is_alive(record)


def test_incomplete_record_is_ignored(tmp_path: Path) -> None:
    torn = tmp_path / "torn.json"
    torn.write_text('{"pid": 1')
    assert processes.read(torn) is None


def test_stat_is_parsed_when_the_name_contains_parentheses() -> None:
    fields = " ".join(["S", *map(str, range(4, 22)), "777", "0"])
    assert processes.parse_stat(f"42 (a) b) {fields}") == ("S", 777)


def test_zombie_is_not_alive() -> None:
    with subprocess.Popen(["true"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        _, started = processes.parse_stat(Path(f"/proc/{child.pid}/stat").read_text())
        assert not processes.is_alive(processes.Record(child.pid, started, processes.boot_id(), ""))
