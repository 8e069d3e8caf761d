"""Test the creation of the project's virtual environments."""

import threading
import time
from pathlib import Path

import pytest

from tools import python_environment


def test_concurrent_calls_install_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = []

    def install(_layout: object, _lock_files: list[Path], home: Path, *_options: object) -> None:
        time.sleep(0.05)  # Give the other call time to start.
        home.mkdir()
        installed.append(home)

    monkeypatch.setenv("DEEPSEEKJOB_CACHE", str(tmp_path))
    monkeypatch.setattr(python_environment, "install", install)
    calls = [threading.Thread(target=python_environment.ensure_environment, args=("dev",)) for _ in range(2)]
    for call in calls:
        call.start()
    for call in calls:
        call.join()
    assert len(installed) == 1
