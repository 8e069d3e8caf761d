"""How many CPUs this container may use: those of its node that it is not kept off, and no more than its limit. Used by the agent
and by ranks, for the number of their threads."""

import math
import os
from pathlib import Path

from .cgroup_memory import ROOT, own_group


def cpus(root: Path = ROOT) -> int:
    """At least 1. A limit in parts of a CPU counts as the whole one."""
    root, allowed = own_group(root), len(os.sched_getaffinity(0))
    for limit in ("cpu.max", "cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us"):  # of cgroups version 2, and of 1
        files = [root / name for name in limit.split()]
        if all(file.exists() for file in files):
            quota, period = " ".join(file.read_text().strip() for file in files).split()
            return min(allowed, math.ceil(int(quota) / int(period))) if quota.isdecimal() else allowed
    return allowed
