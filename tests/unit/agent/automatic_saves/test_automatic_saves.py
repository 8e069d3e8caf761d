"""Tests where automatic saves are kept, and that they are restored only if they are intact."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId, Finding
from ciuic.system import cgroup_memory
from ciuic.system.cgroup_memory import MemoryStats
from ciuic_agent.automatic_saves import space
from ciuic_agent.automatic_saves.storage import RESTORED_DIR, AutomaticSaveStorage, record_ordered_restart
from ciuic_agent.host import POD
from ciuic_agent.saves.processes import Activity
from ciuic_agent.saves.requested.collector import Collector
from ciuic_agent.saves.requested.requests import SaveRequester
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, RetentionPolicy
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.retention import find_expired
from tests.support.builders import agent_config
from tests.support.checkpoint_files import write_file
from tests.support.saving_job import create_source
from tests.support.stored_files import describe_part

KIB = 1024
LIMIT = 10_000 * KIB


class Pod:
    """A pod with equal limits for memory and disk, of which 9,000 KiB are usable."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.job_bytes = KIB
        self.kills = 0
        monkeypatch.setattr(cgroup_memory, "read_memory_stats", self._read_stats)
        monkeypatch.setattr(space, "SAMPLE_SECONDS", -1)
        monkeypatch.setattr(space, "DISK_SCAN_SECONDS", -1)
        monkeypatch.setattr(POD, "disk_margin_fraction", 0.0)
        self.config = agent_config(
            memory_peers=1, disk_limit_bytes=LIMIT, volume_limits={str(directory / "output"): LIMIT}
        )
        self.start_agent()

    def start_agent(self) -> None:
        self.storage = AutomaticSaveStorage(self.config, self.directory / "memory", self.directory / "disk")
        self.tiers = self.storage.get_tiers(0)

    def _read_stats(self) -> MemoryStats:
        held_bytes = space.count_used_bytes(self.directory / "memory")
        return MemoryStats(kills=self.kills, limit_bytes=LIMIT, used_bytes=self.job_bytes + held_bytes)

    def choose(self, size_bytes: int, *, has_own_save: bool = True) -> str:
        place = self.storage.choose_incoming_dir(size_bytes, has_own_save=has_own_save)
        return place.cause if isinstance(place, Finding) else place.relative_to(self.directory).parts[0]

    def fill_disk(self, size_bytes: int) -> None:
        write_file(self.directory / "output/checkpoint", "x" * size_bytes)

    def save(self, step: int, estimated_bytes: int = 1000 * KIB) -> None:
        root = Path(str(self.storage.choose_incoming_dir(estimated_bytes)), str(step))
        write_file(root / "save/model.bin", str(step) * 1000 * KIB)
        stages = (TrainingStage("stage", "Test"),)
        part = describe_part(root, CheckpointId(step, 1), name="save", stages=stages, is_automatic=True)
        self.storage.add_part(part)

    def load(self, step: int) -> str:
        source = create_source(self.config, None, self.storage)
        preparation = source.begin_restore(Directive(attempt=2, run=True, slot=0), lambda: True)
        plan = preparation.plan_automatic_save(CheckpointId(step, 1))
        preparation.fetch_automatic_save()
        content = "".join(set(Path(plan.name, "model.bin").read_text()))
        self.storage.delete(RESTORED_DIR)
        return content

    def poll_beside_plain_loop(self) -> None:
        """Let the collector poll once while no process has offered automatic saves."""
        restore = Mock(automatic=None, is_fetching=False, staging=Mock(parts={}))
        attempt = Mock(restore=restore, watcher=Mock(slot=0, activity=Activity()))
        config = replace(self.config, save_overhead_fraction=0.02)
        collector = Collector(config, attempt, self.directory, self.storage, SaveRequester(Orders()), lambda: None)
        collector._poll(has_exited=False)

    def list_media(self) -> set[str]:
        return {path.relative_to(self.directory).parts[0] for path in self.directory.rglob("model.bin")}


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pod:
    return Pod(tmp_path, monkeypatch)


def test_saves_fit_only_above_the_peak_and_with_the_copy_of_the_peer(pod: Pod) -> None:
    pod.job_bytes = 4900 * KIB
    assert pod.choose(1000 * KIB) == "memory"
    pod.save(1)
    assert pod.choose(1000 * KIB) == "memory", "the saves themselves are not part of the job's peak"
    pod.job_bytes = 5100 * KIB
    assert pod.choose(1000 * KIB) == "disk"
    pod.job_bytes = KIB
    assert pod.choose(1000 * KIB) == "disk", "the peak is remembered"
    pod.fill_disk(5100 * KIB)
    obstacle = pod.choose(1000 * KIB)
    assert "The memory limit leaves only 3.809 MiB" in obstacle and "The ephemeral-storage limit" in obstacle


def test_memory_is_reserved_for_the_first_save_of_the_script(pod: Pod) -> None:
    pod.job_bytes = 4900 * KIB
    assert pod.choose(1000 * KIB, has_own_save=False) == "disk"
    assert pod.choose(1000 * KIB, has_own_save=True) == "memory"


def test_large_part_of_the_peer_stops_the_saves(pod: Pod) -> None:
    pod.storage.get_replica_tiers(1)[1].part_bytes = 5000 * KIB
    assert pod.choose(KIB).startswith("Automatic saves need")


def test_real_size_replaces_the_estimate(pod: Pod) -> None:
    pod.save(1, estimated_bytes=2000 * KIB)
    pod.job_bytes = 4000 * KIB
    assert pod.choose(2000 * KIB) == "memory"
    assert pod.choose(2100 * KIB) == "disk", "another stage has begun"


def test_saves_give_way_to_a_growing_job(pod: Pod) -> None:
    pod.choose(1000 * KIB)
    pod.save(1)
    pod.save(2)
    pod.storage.yield_to_job()
    assert pod.list_media() == {"memory"}
    pod.job_bytes = 8000 * KIB
    pod.storage.yield_to_job()
    assert pod.list_media() == {"disk"} and (pod.load(1), pod.load(2)) == ("1", "2")
    pod.fill_disk(8000 * KIB)
    pod.storage.yield_to_job()
    assert not pod.list_media()


def test_peak_of_a_plain_loop_counts_for_a_later_stage(pod: Pod) -> None:
    pod.job_bytes = 5100 * KIB
    pod.poll_beside_plain_loop()
    pod.job_bytes = KIB
    assert pod.choose(1000 * KIB) == "disk"


def test_saves_of_an_earlier_stage_give_way_to_a_plain_loop(pod: Pod) -> None:
    pod.choose(1000 * KIB)
    pod.save(1)
    pod.job_bytes = 8500 * KIB
    pod.poll_beside_plain_loop()
    assert pod.list_media() == {"disk"}


@pytest.mark.parametrize("counts_use", [False, True])
def test_saves_in_memory_are_counted_again_unless_their_volume_shows_no_change(
    pod: Pod, monkeypatch: pytest.MonkeyPatch, counts_use: bool
) -> None:
    usage = Mock(f_blocks=100, f_bfree=90 if counts_use else 100, f_files=100, f_ffree=90)
    monkeypatch.setattr(os, "statvfs", lambda _: usage)
    monkeypatch.setattr(cgroup_memory, "read_memory_stats", MemoryStats)
    monkeypatch.setattr(space, "count_used_bytes", Mock(side_effect=[1, 2, 3, 4]))
    gauge = space.Gauge(pod.config, dict.fromkeys(space.Medium, pod.directory), is_restart_ordered=True)
    counts = [gauge.count_held_bytes(space.Medium.MEMORY)]
    usage.f_bfree -= counts_use
    counts.append(gauge.count_held_bytes(space.Medium.MEMORY))
    usage.f_ffree += 1  # A deleted file keeps its blocks while a rank maps it.
    counts.append(gauge.count_held_bytes(space.Medium.MEMORY))
    assert counts == ([1, 2, 3] if counts_use else [2, 3, 4])


def test_memory_is_not_used_again_after_an_oom_kill(pod: Pod) -> None:
    pod.choose(1000 * KIB)
    pod.save(1)
    pod.kills = 1
    assert pod.choose(KIB) == "disk"


def test_saves_stay_in_memory_only_after_an_ordered_container_restart(pod: Pod) -> None:
    pod.choose(1000 * KIB)
    pod.save(1)
    record_ordered_restart(pod.directory / "memory")
    pod.start_agent()
    pod.storage.yield_to_job()
    assert pod.list_media() == {"memory"} and pod.load(1) == "1"
    pod.start_agent()
    pod.storage.yield_to_job()
    assert pod.list_media() == {"disk"}


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("record.json", b"Test", b"Best"),
        ("record.json", b"{", b""),
        ("model.bin", b"1", b"2"),
        ("model.bin", b"1", b""),
    ],
)
def test_damage_is_found_in_a_restore(pod: Pod, name: str, old: bytes, new: bytes) -> None:
    pod.save(1)
    (path,) = pod.directory.rglob(name)
    modified_ns = path.stat().st_mtime_ns
    path.write_bytes(path.read_bytes().replace(old, new, 1))
    os.utime(path, ns=(modified_ns, modified_ns))
    with pytest.raises(DamagedCheckpointError):
        pod.load(1)


def test_stored_automatic_saves_take_no_place_from_own_ones() -> None:
    automatic_saves = {CheckpointId(step, 1) for step in (25, 31, 32, 33)}
    committed = {CheckpointId(step, 1) for step in (10, 20, 30)} | automatic_saves
    expired = find_expired(committed, 1, [Attempt(attempt=1)], RetentionPolicy(last=2), automatic_saves=automatic_saves)
    assert [checkpoint.step for checkpoint in expired] == [10, 25, 31]
