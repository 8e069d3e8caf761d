"""Save and restore the host state that the cluster changes: sysctls and directories outside the cache."""

from __future__ import annotations

import json
import shutil
import subprocess
from dataclasses import asdict, dataclass
from pathlib import Path

from tools.localcluster import mounts
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, print_message

SYSCTL = Path("/proc/sys")
# None marks a sysctl that the kubelet or kube-proxy sets.
SETTINGS: dict[str, str | None] = {
    "net/ipv4/ip_forward": "1",
    "net/bridge/bridge-nf-call-iptables": "1",  # Replies between pods must pass through Service NAT.
    "net/ipv4/conf/all/route_localnet": None,
    "vm/overcommit_memory": None,
    "kernel/panic": None,
    "kernel/panic_on_oops": None,
    "kernel/keys/root_maxkeys": None,
    "kernel/keys/root_maxbytes": None,
}
HOST_DIRECTORIES = ("/run/containerd", "/run/buildkit", "/var/lib/kubelet", "/var/lib/cni", "/var/log/containers")


@dataclass(frozen=True)
class HostState:
    """The state of the host before the cluster was created."""

    settings: dict[str, str]
    absent: list[str]  # These directories did not exist.


def save_state(layout: Layout) -> None:
    """Save the state of the host, unless it was already saved for this cluster."""
    file = _state_file(layout)
    if file.exists():
        return
    settings = {name: (SYSCTL / name).read_text().strip() for name in SETTINGS if (SYSCTL / name).exists()}
    before = HostState(settings, [directory for directory in HOST_DIRECTORIES if not Path(directory).exists()])
    temporary = file.with_suffix(".new")
    temporary.write_text(json.dumps(asdict(before), indent=1))
    temporary.rename(file)


def apply_sysctls() -> None:
    """Load br_netfilter and set the required sysctls, printing each change."""
    if not (SYSCTL / "net/bridge").exists():
        print_message("Loading the kernel module br_netfilter")
        result = subprocess.run(["modprobe", "br_netfilter"], capture_output=True, text=True)
        if not (SYSCTL / "net/bridge").exists():
            raise Failure(
                f"Cannot load the kernel module br_netfilter ({result.stderr.strip() or 'no error message'}). "
                "Use a kernel that includes it."
            )
    for name, value in SETTINGS.items():
        path = SYSCTL / name
        if value is not None and path.read_text().strip() != value:
            print_message(f"Setting sysctl {name.replace('/', '.')} = {value} (`down` restores it)")
            path.write_text(value)


def restore_state(layout: Layout) -> None:
    """Restore the saved sysctls and remove the directories that the cluster's components created."""
    file = _state_file(layout)
    if not file.exists():
        return
    before = HostState(**json.loads(file.read_text()))
    for name, value in before.settings.items():
        path = SYSCTL / name
        if path.exists() and path.read_text().strip() != value:
            path.write_text(value)
    for directory in map(Path, before.absent):
        if any(directory.glob("*d.sock")):
            continue  # A system containerd or buildkitd has started since, and now uses this directory.
        mounts.unmount_below(directory)
        if directory.exists():
            shutil.rmtree(directory)
    logs = Path("/var/log/containers")
    for link in logs.iterdir() if logs.is_dir() else ():
        if link.is_symlink() and link.readlink().is_relative_to(layout.run):
            link.unlink()


def _state_file(layout: Layout) -> Path:
    return layout.run / "machine-before.json"
