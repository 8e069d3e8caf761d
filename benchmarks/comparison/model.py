"""Estimates the goodput of three large jobs. This is arithmetic, not a measurement.

Each scheme pauses for its saves, and loses a restart and half an interval of work in each fault. Sizes are in GB, rates
in GB/s and times in seconds. `Rates` are measured, and the constants here are assumptions.
"""

import math
from typing import NamedTuple

from ciuic.hook.requested_saves.schedule import choose_interval_seconds
from ciuic_api.spec.checkpoint import AutomaticSaves

RANKS_PER_POD = 8


class Rates(NamedTuple):
    """The results of the benchmarks `save-pauses` and `transfers`, in GB/s."""

    ordinary_save: float
    copy_to_memory: float
    copy_to_peer: float


class Job(NamedTuple):
    name: str
    gpus: int
    rank_gb: float
    restart_seconds: float
    """The time to detect a fault, start a pod, import, set up NCCL and load. It is the same for all schemes."""


JOBS = (Job("8B", 16, 6, 150), Job("70B", 64, 13.2, 250), Job("671B", 1024, 9.2, 300))


def compute_goodput(
    pause_seconds: float, interval_seconds: float, restart_seconds: float, fault_seconds: float
) -> float:
    return 1 / (1 + pause_seconds / interval_seconds + (restart_seconds + interval_seconds / 2) / fault_seconds)


def estimate_deepseekjob(job: Job, rates: Rates, fault_seconds: float) -> float:
    """A save is safe once a peer has it. The new pod then fetches it from there."""
    pause_seconds = job.rank_gb / rates.copy_to_memory
    transfer_seconds = RANKS_PER_POD * job.rank_gb / rates.copy_to_peer
    budget = AutomaticSaves().overhead_percent / 100
    interval_seconds = choose_interval_seconds(pause_seconds, fault_seconds, budget, copy_seconds=transfer_seconds)
    return compute_goodput(pause_seconds, interval_seconds, job.restart_seconds + 2 * transfer_seconds, fault_seconds)


def estimate_blocking_peer(job: Job, rates: Rates, fault_seconds: float) -> float:
    """The script waits for each write to a shared volume, at the optimal interval."""
    pause_seconds = job.rank_gb / rates.ordinary_save
    interval_seconds = math.sqrt(2 * pause_seconds * fault_seconds)
    return compute_goodput(pause_seconds, interval_seconds, job.restart_seconds, fault_seconds)


def estimate_asynchronous_peer(job: Job, rates: Rates, fault_seconds: float) -> float:
    """The script waits only for a copy to memory, at the optimal interval. A save is safe once it has been written."""
    pause_seconds = job.rank_gb / rates.copy_to_memory
    interval_seconds = math.sqrt(2 * pause_seconds * fault_seconds)
    write_seconds = job.rank_gb / rates.ordinary_save
    return compute_goodput(pause_seconds, interval_seconds, job.restart_seconds + write_seconds, fault_seconds)
