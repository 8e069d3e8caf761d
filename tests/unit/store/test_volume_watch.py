"""Tests that blocked accesses to volumes are found. A named pipe stands in for a file on a stale mount."""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.parts import FileChangedError, FileEntry, FileVersion
from ciuic_store.volume_watch import DEADLINE_SECONDS, MIN_CPU_SECONDS, find_blocked_volume, watch_volume
from tests.support.stored_files import describe_part, view_part
from tools.processes.waiting import eventually


def find_after_the_deadline() -> str | None:
    return find_blocked_volume(time.monotonic() + DEADLINE_SECONDS + 1)


def read_from_store(root: Path) -> None:
    DirectoryStore(StoreConfig(bucket="", prefix=root.name, directory=str(root.parent))).get(f"{root.name}/file")


def read_for_upload(root: Path) -> None:
    part = describe_part(root, CheckpointId(1, 1), files={"file": FileEntry(FileVersion(1, 0))})
    with pytest.raises((OSError, FileChangedError)):
        view_part(part).read_file("file", range(1))


@pytest.mark.parametrize("access", [read_from_store, read_for_upload])
async def test_blocked_access_is_reported_until_it_returns(tmp_path: Path, access: Callable[[Path], None]) -> None:
    os.mkfifo(tmp_path / "file")
    thread = threading.Thread(target=access, args=(tmp_path,), daemon=True)
    thread.start()
    await eventually("the volume is blocked", lambda: find_after_the_deadline() == str(tmp_path))
    assert find_blocked_volume(time.monotonic()) is None, "the deadline has not passed yet"
    (tmp_path / "file").write_text("")
    thread.join()
    assert find_after_the_deadline() is None


def test_slow_access_that_makes_progress_is_not_blocked() -> None:
    with watch_volume("/output"):
        started = time.thread_time()
        while time.thread_time() - started <= MIN_CPU_SECONDS:
            pass
        assert find_after_the_deadline() is None


def test_wait_for_other_threads_is_not_blamed_on_the_volume() -> None:
    with watch_volume("/output"):
        assert run_concurrently(lambda _: find_after_the_deadline(), [0]) == [None]
