"""Tests how much of the container's memory is available to a rank."""

import os
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tests.support.processes.ranks import call

GIB = 2**30
TIER_BYTES = GIB // 2
"""The memory tier counts toward the container's limit, or toward physical memory if there is no limit."""


def host_bytes(directory: Path, limit_bytes: int | None) -> int:
    """Return the host memory available to one of two ranks."""
    import torch

    from ciuic.engine.device import Device
    from ciuic.system import cgroup_memory
    from ciuic_trainer.rank_setup import measure_available_memory

    def read_fake_stats() -> cgroup_memory.MemoryStats:
        return cgroup_memory.MemoryStats(limit_bytes=limit_bytes)

    cgroup_memory.read_memory_stats = read_fake_stats  # type: ignore[assignment]
    torch.distributed.init_process_group("gloo", init_method=f"file://{directory}/store", rank=0, world_size=1)
    env: Any = SimpleNamespace(memory_tier_bytes=TIER_BYTES, local_world_size=2)
    budget = measure_available_memory(Device(torch.device("cpu"), torch.cpu, "gloo"), env)
    assert budget.device is None
    return budget.host


def test_memory_tier_is_subtracted_from_the_limit(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, host_bytes, tmp_path, 2 * GIB) == (2 * GIB - TIER_BYTES) // 2


def test_physical_memory_is_used_without_a_limit(context: ForkServerContext, tmp_path: Path) -> None:
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert call(context, host_bytes, tmp_path, None) == (physical - TIER_BYTES) // 2
