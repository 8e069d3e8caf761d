"""Runs the agent's checks against real kernel faults inside the virtual machine, and prints what they report.

The assertions are on the host, because importing pytest takes long on an emulated CPU.
"""

import ctypes
import mmap
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from multiprocessing import Process
from pathlib import Path
from typing import Any

import msgspec

from ciuic.probes import verbs_probe
from ciuic.system import cgroup_memory
from ciuic_agent.health.resource_pressure import compute_headroom, update_warnings
from ciuic_agent.rdma import ports, selection, transport
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Preflight
from ciuic_operator import huge_pages
from tests.vm.guest.shell import TIMEOUT_SECONDS, require_guest, run, wait_until

MIB = 2**20
THP = Path("/sys/kernel/mm/transparent_hugepage")
PR_CAPBSET_DROP = 24
CAP_IPC_LOCK = 14
CONFIG = AgentConfig(
    namespace="default", job="vm", job_uid="uid", cluster="vm", incarnation=0, nodes=2, ranks_per_node=1,
    accelerator="nvidia", server_url="", command=(sys.executable,), rdma=True,
)  # fmt: skip


def run_check(**environ: str) -> Preflight:
    return selection.check_rdma(CONFIG, environ, lambda *_: (2, 27))


def wait_for_ipv4_gids(count: int) -> None:
    wait_until(
        lambda: count == sum(bool(gid.address.ipv4_mapped) for port in ports.list_ports() for gid in port.gids.values())
    )


def observe_rdma() -> dict[str, Any]:
    selection.PROBE_TIMEOUT_SECONDS = TIMEOUT_SECONDS
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (8 * MIB, 8 * MIB))
    results: dict[str, Any] = {"no device": run_check()}
    run("modprobe -a crc32_generic dummy rdma_rxe")
    for index in (0, 1):
        run(f"ip link add net{index} up type dummy; ip address add 192.0.2.{index + 1}/32 dev net{index}")
        run(f"rdma link add rxe{index} type rxe netdev net{index}")
    wait_for_ipv4_gids(2)
    results["healthy"] = run_check()

    run("ip -4 address flush dev net1")
    wait_for_ipv4_gids(1)
    results["no address"] = run_check()
    run("ip link set net1 down")
    results["link down"] = run_check()
    results["diagnostics"] = ports.describe_ports()
    run("rdma link delete rxe1")

    Path("/run/libibverbs.so.1").touch()
    results["broken library"] = run_check(LD_LIBRARY_PATH="/run")

    results["device open"] = [transport.has_open_device([os.getpid()])]
    verbs_probe.probe_devices(MIB, ["rxe0"])
    results["device open"].append(transport.has_open_device([os.getpid()]))

    ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, CAP_IPC_LOCK, 0, 0, 0)
    results["low memlock"] = run_check()
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    results["raised memlock"] = run_check()
    return results


def create_cgroup(name: str, limits: dict[str, object]) -> Path:
    (cgroup_memory.ROOT / "cgroup.subtree_control").write_text("+memory")
    group = cgroup_memory.ROOT / name
    group.mkdir()
    for file, value in limits.items():
        (group / file).write_text(str(value))
    return group


def start_allocating(group: Path, size_bytes: int) -> Process:
    """Start a process that allocates memory in a cgroup and then waits."""

    def allocate() -> None:
        (group / "cgroup.procs").write_text("0")
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
        memory.madvise(mmap.MADV_NOHUGEPAGE)
        for offset in range(0, size_bytes, mmap.PAGESIZE):
            memory[offset] = 1
        time.sleep(TIMEOUT_SECONDS)

    process = Process(target=allocate, daemon=True)
    process.start()
    return process


def wait_for_warning(group: Path, name: str) -> str:
    return wait_until(
        lambda: update_warnings({}, compute_headroom(cgroup_memory.read_memory_stats(group), ())).get(name)
    )


def observe_cgroups() -> dict[str, Any]:
    throttled = create_cgroup("throttled", {"memory.high": 4 * MIB})
    full = create_cgroup("full", {"memory.max": 128 * MIB})
    processes = [start_allocating(throttled, 256 * MIB), start_allocating(full, 123 * MIB)]
    results: dict[str, Any] = {
        "full": wait_for_warning(full, "memory"),
        "throttled": wait_for_warning(throttled, "pressure"),
    }
    for process in processes:
        process.kill()

    limited = create_cgroup("limited", {"memory.max": 32 * MIB})
    before = cgroup_memory.read_memory_stats(limited)
    start_allocating(limited, 64 * MIB).join()
    # Like a privileged container, this process sees the whole hierarchy and must find its own cgroup.
    (limited / "cgroup.procs").write_text("0")
    results["kill"] = cgroup_memory.detect_oom_kill(before, cgroup_memory.read_memory_stats())
    (cgroup_memory.ROOT / "cgroup.procs").write_text("0")
    return results


def observe_huge_pages() -> dict[str, Any]:
    def read_settings() -> list[str]:
        return [huge_pages.read_setting(THP / name) for name in huge_pages.SETTINGS]

    run(f"echo always >{THP}/enabled; echo defer+madvise >{THP}/defrag")
    command = [
        "setpriv",
        "--bounding-set=-all",
        sys.executable,
        "-S",
        "-m",
        huge_pages.__name__,
        f"--sysfs={THP}",
        "--state=/run",
    ]
    results = {}
    for name, options, stop_signal in (
        ("first", ["--enabled=never", "--defrag=never"], signal.SIGKILL),
        ("successor", ["--enabled=madvise", "--defrag="], signal.SIGTERM),
    ):
        with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
            next(line for line in process.stdout or () if line.startswith("Applied"))
            results[name] = read_settings()
            process.send_signal(stop_signal)
            process.wait()
    return results | {"stopped": read_settings()}


def main() -> None:
    require_guest()
    scenarios: dict[str, Callable[[], object]] = {
        "rdma": observe_rdma,
        "cgroups": observe_cgroups,
        "huge pages": observe_huge_pages,
    }
    results = {}
    for name, observe in scenarios.items():
        print(f"Starting {name} after {time.monotonic():.0f} s", file=sys.stderr)
        results[name] = observe()
    print(msgspec.json.encode(results).decode())


if __name__ == "__main__":
    main()
