"""Check that the host can run the cluster. These checks do not change the host."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from tools.localcluster import binaries, components, network, privileges
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure

PROC = Path("/proc")
KUBELET_PROCESS_NAMES = ("kubelet", "kubelite", "k3s-server", "k3s-agent")
FIRST_RUN_DISK_GB = 20
LATER_RUN_DISK_GB = 2


def require_privileges() -> None:
    """Raise Failure unless this process may create containers."""
    if not privileges.can_run_pods():
        raise Failure(
            "The local cluster needs root with the right to create mounts, networks and cgroups."
            " Run the command with `sudo -E`, on a host or in a privileged container."
        )


def check_host(layout: Layout) -> None:
    """Raise a Failure that lists the problems that would prevent the cluster from starting."""
    require_privileges()
    network.reject_other_cluster(layout)
    binaries.select_cluster_version(layout)
    if network.find_owner() is not None:
        return  # The cluster exists, so the kubelet and the ports in use are its own.
    problems = [*_check_kubelets(), *_check_disk(layout)]
    for component in components.COMPONENTS:
        problems += components.find_port_conflicts(component)
    if problems:
        raise Failure("\n  - ".join(["This host cannot run the local cluster:", *problems]))


def _check_kubelets() -> list[str]:
    """Report kubelets in this network namespace. Kubelets inside containers, such as kind's, do not conflict."""
    namespace = (PROC / "self/ns/net").readlink()
    problems = []
    for process in PROC.glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            name = (process / "comm").read_text(errors="replace").strip()
            if name in KUBELET_PROCESS_NAMES and (process / "ns/net").readlink() == namespace:
                problems.append(
                    f"The host is already a Kubernetes node ({name}, PID {process.name}). Use another host."
                )
    return problems


def _check_disk(layout: Layout) -> list[str]:
    required_gb = LATER_RUN_DISK_GB if layout.node_store.exists() else FIRST_RUN_DISK_GB
    existing = next(path for path in (layout.cache, *layout.cache.parents) if path.exists())
    free_gb = shutil.disk_usage(existing).free / 1e9
    if free_gb >= required_gb:
        return []
    return [
        f"{layout.cache} has {free_gb:.1f} GB of free disk space, but {required_gb} GB are required. "
        "Free some space, or set DEEPSEEKJOB_CACHE to a directory on a larger disk."
    ]
