"""Tests the comparison of a run's needs with the free space of its disks."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciuic_trainer.disk_space import DiskNeed, describe_shortage

GIB = 2**30


def set_free_space(monkeypatch: pytest.MonkeyPatch, free_bytes: int, total_bytes: int = 100 * GIB) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_bytes, total=total_bytes))


def test_needs_on_one_disk_are_added(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = DiskNeed(tmp_path / "not/yet/there", 15 * GIB, "the weights", "set HF_HOME")
    export = DiskNeed(tmp_path, 2 * GIB, "the export", "use --store")
    set_free_space(monkeypatch, 16 * GIB)
    assert describe_shortage([weights, export._replace(directory=Path("/proc"))]) is None
    assert describe_shortage([export, weights]) == (
        "the run needs 17 GiB (15 GiB for the weights, 2 GiB for the export), but the disk of"
        f" {weights.directory} has only 16 GiB free; free some space, or set HF_HOME, or use --store"
    )


def test_disk_of_unknown_size_is_not_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_free_space(monkeypatch, 0, total_bytes=0)
    assert describe_shortage([DiskNeed(tmp_path, GIB, "the export", "")]) is None
