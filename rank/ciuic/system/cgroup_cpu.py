"""Determines how many CPUs this container can use."""

import math
import os
from pathlib import Path

from .cgroup_memory import ROOT, find_own_cgroup


def count_usable_cpus(root: Path = ROOT) -> int:
    """Return the number of usable CPUs: the smaller of the CPU affinity and the cgroup limit, rounded up."""
    root = find_own_cgroup(root)
    allowed = len(os.sched_getaffinity(0))
    for limit in ("cpu.max", "cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us"):  # cgroup v2, then v1
        files = [root / name for name in limit.split()]
        if all(file.exists() for file in files):
            quota, period = " ".join(file.read_text().strip() for file in files).split()
            if not quota.isdecimal():  # There is no limit.
                return allowed
            return min(allowed, math.ceil(int(quota) / int(period)))
    return allowed
