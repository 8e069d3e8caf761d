"""Binds a rank to the CPUs of its GPU's NUMA node, so that its threads and its new memory pages are close to that GPU.

The rank binds itself when it selects its GPU. Only then is the GPU known, whatever launcher and CUDA_VISIBLE_DEVICES it
has.

Invariants
----------
- A rank stays within the CPUs that it already had, so the pod's cpuset and a launcher's own binding are respected.
- A rank is not bound if the ranks on its NUMA node would then have less than their share of the pod's CPUs.
- Memory is not bound. The kernel prefers the local node, and uses another one instead of running out of memory.
- A process that selects several GPUs gets all its CPUs back.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from .cgroup_cpu import count_usable_cpus

ENV = "CIUIC_NUMA_BINDING"
"""The agent sets this variable to the number of ranks in the pod if they may be bound."""
SYSFS = Path("/sys")
MIN_CPUS_PER_RANK = 2
"""NCCL keeps one thread of each rank busy, in addition to the main thread."""


def parse_cpu_list(text: str) -> set[int]:
    """Parse the kernel's notation for a set of CPUs, such as `0-3,8`."""
    cpus: set[int] = set()
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        cpus.update(range(int(first), int(last or first) + 1))
    return cpus


def list_gpu_addresses() -> list[str]:
    """Return the PCI addresses of the visible GPUs by CUDA index.

    CUDA must be initialized. Raises OSError if that fails.
    """
    driver, count, device = ctypes.CDLL("libcuda.so.1"), ctypes.c_int(), ctypes.c_int()
    if error := driver.cuDeviceGetCount(ctypes.byref(count)):
        raise OSError(f"CUDA error {error} while counting the GPUs")
    addresses = []
    for index in range(count.value):
        text = ctypes.create_string_buffer(32)
        error = driver.cuDeviceGet(ctypes.byref(device), index) or driver.cuDeviceGetPCIBusId(text, len(text), device)
        if error:
            raise OSError(f"CUDA error {error} while reading the PCI address of GPU {index}")
        addresses.append(text.value.decode().lower())
    return addresses


def select_cpus(
    gpu: int, addresses: Sequence[str], allowed: set[int], *, ranks: int, usable_cpus: int, sysfs: Path
) -> set[int] | None:
    """Return the CPUs for the rank that uses a GPU, or None if it must not be bound.

    Raises OSError if sysfs lacks a GPU.
    """
    nodes = [int((sysfs / "bus/pci/devices" / address / "numa_node").read_text()) for address in addresses]
    if min(nodes) < 0:  # Virtual machines often hide where a device is.
        return None
    node = nodes[gpu]
    local = allowed & parse_cpu_list((sysfs / f"devices/system/node/node{node}/cpulist").read_text())
    # A rank whose GPU is hidden from this process may also be on this node.
    neighbors = min(ranks, nodes.count(node) + max(0, ranks - len(nodes)))
    share = max(MIN_CPUS_PER_RANK, usable_cpus // ranks)
    if local == allowed or len(local) < neighbors * share:
        return None
    return local


class Binding:
    """Holds the CPU affinity of this process while it selects GPUs."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._gpu: int | None = None
        self._allowed: set[int] = set()
        self._bound: set[int] | None = None

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> Binding | None:
        """Return None if binding is turned off or the machine has only one NUMA node."""
        ranks = environ.get(ENV, "")
        has_several_nodes = len(list(SYSFS.glob("devices/system/node/node[0-9]*"))) > 1
        if has_several_nodes and ranks.isdecimal() and int(ranks):
            return cls(int(ranks))
        return None

    def follow_gpu(self, gpu: int) -> str | None:
        """Adjust the affinity after this process has selected a GPU. Return a line for the log if there is one."""
        if self._gpu is None:
            self._gpu = gpu
            return self._bind(gpu)
        if gpu == self._gpu or self._bound is None:
            return None
        _move_threads(self._bound, self._allowed)
        self._bound = None
        return "this process uses several GPUs, so it is no longer bound to a NUMA node"

    def _bind(self, gpu: int) -> str | None:
        self._allowed = os.sched_getaffinity(0)
        try:
            self._bound = select_cpus(
                gpu,
                list_gpu_addresses(),
                self._allowed,
                ranks=self._ranks,
                usable_cpus=count_usable_cpus(),
                sysfs=SYSFS,
            )
        except (OSError, ValueError) as error:
            return f"this rank is not bound to a NUMA node, because the node of GPU {gpu} is unknown: {error}"
        if self._bound is None:
            return None
        _move_threads(self._allowed, self._bound)
        return f"this rank is bound to the {len(self._bound)} CPUs on the NUMA node of GPU {gpu}"


def _move_threads(before: set[int], after: set[int]) -> None:
    """Change the affinity of all threads, except those that the program has given an affinity of their own."""
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # The thread may have ended.
            if os.sched_getaffinity(int(task.name)) == before:
                os.sched_setaffinity(int(task.name), after)
