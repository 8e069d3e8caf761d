"""Find out what this process may do by trying it. The user ID does not say: root in a container may do none of this."""

import os
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

PROBE_SECONDS = 120
CGROUPS = Path("/sys/fs/cgroup")
_MOUNT_PROBE = """
import ctypes, os, sys
CLONE_NEWNS, CLONE_NEWNET, MNT_DETACH = 0x20000, 0x40000000, 2
libc, target = ctypes.CDLL(None), os.fsencode(sys.argv[1])
assert libc.unshare(CLONE_NEWNS | CLONE_NEWNET) == 0
assert libc.mount(b"probe", target, b"tmpfs", 0, None) == 0
libc.umount2(target, MNT_DETACH)
"""


@cache
def can_mount() -> bool:
    """Return whether this process can mount file systems and create namespaces."""
    with tempfile.TemporaryDirectory() as directory:
        return _run_probe(_MOUNT_PROBE, directory)


@cache
def can_switch_user() -> bool:
    return _run_probe("import os; assert os.getuid() != 65534; os.setuid(65534)")


def can_install_packages() -> bool:
    return os.access("/var/lib/dpkg", os.W_OK)


def can_run_pods() -> bool:
    """Return whether this process can also write cgroups and the kernel's settings, as a kubelet does."""
    has_cgroups = os.access(CGROUPS, os.W_OK) or os.access(CGROUPS / "memory", os.W_OK)
    return has_cgroups and os.access("/proc/sys/vm/overcommit_memory", os.W_OK) and can_mount()


def _run_probe(code: str, *arguments: str) -> bool:
    command = [sys.executable, "-I", "-S", "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, timeout=PROBE_SECONDS).returncode == 0
