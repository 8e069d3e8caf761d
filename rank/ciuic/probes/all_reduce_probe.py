"""Measures all-reduce on one rank, and writes the bus bandwidth in Mbit/s to a file.

Usage: `python -m ciuic.probes.all_reduce_probe ACCELERATOR FILE`, with the variables that torchrun sets. The fastest
repetition counts, so that a short disturbance does not make the network look slow.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from ciuic.protocol.accelerators import parse_vendor

TIMEOUT = timedelta(seconds=180)


def measure_fastest_seconds(operation: Callable[[], object], device: torch.device, repetitions: int) -> float:
    """Return the shortest duration of an operation, including the kernels that it queues."""
    durations = []
    for _ in range(repetitions):
        started_at = time.perf_counter()
        operation()
        if device.type != "cpu":
            getattr(torch, device.type).synchronize()
        durations.append(time.perf_counter() - started_at)
    return min(durations)


def measure_megabits_per_second(device: torch.device) -> float:
    """Return the bus bandwidth of all-reduce, which is comparable to the link speed for any number of ranks."""
    size_bytes = 2 * 1024**2 if device.type == "cpu" else 256 * 1024**2
    tensor = torch.zeros(size_bytes // 4, device=device)
    ranks = dist.get_world_size()
    seconds = measure_fastest_seconds(lambda: dist.all_reduce(tensor), device, 8)
    return size_bytes * 8 / 1e6 / seconds * 2 * (ranks - 1) / ranks


def main(accelerator: str, file: str) -> None:
    vendor = parse_vendor(accelerator)
    if vendor.plugin:
        importlib.import_module(vendor.plugin)
    device = torch.device(vendor.device)
    if device.type == "cpu":
        torch.set_num_threads(1)
    else:
        getattr(torch, device.type).set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(vendor.backend, timeout=TIMEOUT)
    result = measure_megabits_per_second(device)
    dist.barrier()
    dist.destroy_process_group()
    Path(file).write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
