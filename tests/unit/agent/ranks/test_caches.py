"""Tests of the libraries' caches on the volume of `spec.cache`."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from ciuic_agent.ranks import caches
from ciuic_api.wire.agent_config import CACHE_ENV, READ_ONLY_ROOT_VARIABLES
from tests.support.builders import agent_config

MODEL = ".cache/huggingface/hub/model"
TOKEN = ".cache/huggingface/token"
KERNEL = ".triton/cache/key/kernel"
KEPT = {MODEL, KERNEL, ".cache/huggingface/datasets/table", "torchinductor_me/graph"}


def start_pod(home: Path, slot: int | None = 0, mounts: tuple[Path, ...] = (), **config: Any) -> caches.CacheVolume:
    environ = {CACHE_ENV: str(home.with_name("volume")), "HOME": str(home), "TMPDIR": str(home), "USER": "me"}
    pod = caches.CacheVolume(agent_config(**config), environ)
    pod.prepare({"/", "/tmp", *map(str, mounts)})
    if slot is not None:
        pod.attach(slot)
    return pod


def write(home: Path, *names: str) -> None:
    for name in names:
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_bytes(os.urandom(100_000))


def list_files(home: Path) -> set[str]:
    return {name for name in (*KEPT, TOKEN) if (home / name).exists()}


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """The home directory of a new pod, on a node where pod 0 has filled its caches and ended."""
    start_pod(tmp_path / "old").release()
    write(tmp_path / "old", *KEPT, TOKEN)
    return tmp_path / "new"


@pytest.mark.parametrize(
    ("changes", "found"),
    [({}, KEPT), ({"slot": 1}, {MODEL}), ({"job_uid": "other"}, {MODEL}), ({"cache_bytes": 1}, set())],
)
def test_only_downloads_are_shared_beyond_a_slot(home: Path, changes: dict[str, Any], found: set[str]) -> None:
    start_pod(home, **changes)
    assert list_files(home) == found
    assert not list(home.with_name("volume").rglob("token"))


def test_spare_keeps_what_its_imports_wrote_and_gains_the_slots_files(home: Path) -> None:
    spare = start_pod(home, slot=None)
    write(home, ".triton/cache/imported/library")
    spare.attach(0)
    assert list_files(home) == KEPT and (home / ".triton/cache/imported/library").exists()


def test_cache_in_the_image_or_on_a_volume_stays(home: Path) -> None:
    write(home, ".cache/huggingface/hub/built-in")
    start_pod(home, mounts=(home / ".triton",))
    assert list_files(home) == KEPT - {MODEL, KERNEL}


def test_reboot_drops_files_that_may_be_truncated(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start_pod(home)
    (home / "boot").write_text("rebooted")
    monkeypatch.setattr(caches, "BOOT_ID_FILE", home / "boot")
    start_pod(home)
    assert list_files(home) == {MODEL}


def test_unusable_volume_leaves_the_caches_in_the_pod(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "volume").touch()
    start_pod(tmp_path / "pod").evict()
    write(tmp_path / "pod", *KEPT)
    assert "not kept in spec.cache" in caplog.text


def test_directories_follow_a_read_only_root() -> None:
    directories = caches.find_default_directories(READ_ONLY_ROOT_VARIABLES | {"HOME": "/root"})
    assert all(path.is_relative_to("/tmp") for path in directories.values())


def test_eviction_spares_used_and_recent_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pods = [start_pod(tmp_path / str(slot), slot) for slot in range(4)]
    for slot, days in enumerate((9, 8, 2, 1)):
        write(tmp_path / str(slot), KERNEL)
        (directory,) = tmp_path.glob(f"volume/*/*-pod-{slot}-*")
        os.utime(directory, (0, directory.stat().st_mtime - days * 24 * 3600))
    for pod in pods[1:]:
        pod.release()
    pods[0].evict()
    assert [slot for slot in range(4) if list_files(tmp_path / str(slot))] == [0, 2, 3]
    monkeypatch.setattr(caches, "MAX_UNUSED_DISK_FRACTION", 180_000 / shutil.disk_usage(tmp_path).total)
    pods[0].evict()
    assert [slot for slot in range(4) if list_files(tmp_path / str(slot))] == [0, 3]


def test_any_job_evicts_abandoned_snapshots(tmp_path: Path) -> None:
    pod = start_pod(tmp_path / "home")
    own = pod.claim_snapshot_directory().parent
    dead = own.with_name(f"dead-{own.name}")
    of_another_node = own.with_name(f"{own.name[:-8]}00000000")
    foreign = own.with_name("notes")
    for directory in (own, dead, of_another_node, foreign):
        directory.mkdir(exist_ok=True)
        os.utime(directory, (0, directory.stat().st_mtime - 2 * caches.ABANDONED_SECONDS))
    start_pod(tmp_path / "other", slot=None).evict()
    assert own.exists() and of_another_node.exists() and foreign.exists() and not dead.exists()
