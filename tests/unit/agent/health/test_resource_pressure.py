"""Tests of the thresholds and messages of resource pressure warnings."""

from dataclasses import replace

import pytest

from ciuic.system.cgroup_memory import MemoryStats
from ciuic_agent.health.resource_pressure import Headroom, Volume, compute_headroom, update_warnings
from ciuic_api.wire.agent_config import ShmLimit

GIB = 2**30


def list_warnings(memory: MemoryStats, *volumes: Volume) -> tuple[str, ...]:
    return tuple(update_warnings({}, compute_headroom(memory, volumes, shm_limit=ShmLimit.FIELD)).values())


def volume(path: str, free: float, size: float = 100.0, is_node_disk: bool = False) -> Volume:
    return Volume(path=path, free_bytes=int(free * GIB), size_bytes=int(size * GIB), is_node_disk=is_node_disk)


@pytest.mark.parametrize(
    "resources",
    [
        (MemoryStats(limit_bytes=None, used_bytes=900 * GIB),),
        (MemoryStats(limit_bytes=100 * GIB, used_bytes=94 * GIB, stalled=0.05),),
        (MemoryStats(), volume("/data", 6), volume("/", 13, is_node_disk=True), volume("/archive", 400, 90_000)),
    ],
    ids=["no-limit", "below-threshold", "volumes-with-space"],
)
def test_sufficient_resources_raise_no_warning(resources: tuple[MemoryStats, *tuple[Volume, ...]]) -> None:
    assert list_warnings(*resources) == ()


def test_warnings_include_the_value_and_a_remedy() -> None:
    memory = MemoryStats(limit_bytes=64 * GIB, used_bytes=62 * GIB, stalled=0.3)
    warnings = list_warnings(
        memory, volume("/", 11, is_node_disk=True), volume("/dev/shm", 0.01, 1.0), volume("/out", 4)
    )
    assert warnings == (
        "uses 62 GiB of 64 GiB of memory and will be killed at the limit; raise limits.memory in spec.resources",
        "was stalled waiting for memory for 30% of the last minute; raise limits.memory in spec.resources",
        "has 11 GiB of 100 GiB left on its node's disk, and by default pods are evicted below 10%; free disk space",
        "has 10.24 MiB of 1 GiB left in /dev/shm; raise or remove memory.shm",
        "has 4 GiB of 100 GiB left in /out; free or add space there",
    )


def test_low_inodes_raise_a_warning() -> None:
    def full(free_files: int, files: int, is_node_disk: bool = False) -> tuple[str, ...]:
        return list_warnings(
            MemoryStats(),
            replace(volume("/out", 90, is_node_disk=is_node_disk), free_inodes=free_files, total_inodes=files),
        )

    assert full(40, 1000) == ("has 40 inodes left in /out; delete unused files",)
    assert full(100, 1000, is_node_disk=True) == (
        "has 100 inodes left on its node's disk, and by default pods are evicted below 5%; delete unused files",
    )
    assert full(60, 1000) == full(0, 0) == full(2 * 10**6, 10**9) == ()


def test_warning_keeps_its_text_and_clears_with_hysteresis() -> None:
    def update(previous: dict[str, str], left: float) -> dict[str, str]:
        return update_warnings(previous, [Headroom(resource="/out", free_fraction=left, message=f"{left:.0%} left")])

    first = update({}, 0.04)
    assert first == {"/out": "4% left"}
    assert update(first, 0.02) == update(first, 0.09) == first
    assert update({}, 0.09) == update(first, 0.11) == {}
