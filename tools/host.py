"""What the demo and the tests need from the host. This module works before any package is installed."""

import ctypes
import enum
import os
import platform
import shutil

from tools.localcluster import privileges

SIMULATED_GPU = "SIMULATED_GPU"
"""If this variable is 1, what needs a real GPU runs at tiny sizes on a simulated one."""
NO_GPU = (
    "This host has no usable NVIDIA GPU. Check `nvidia-smi` and CUDA_VISIBLE_DEVICES. To run at tiny sizes on a"
    f" simulated GPU instead, add {SIMULATED_GPU}=1."
)


class Need(enum.Enum):
    """Each value names the tests that cannot run without it."""

    LINUX = "tests of the agent, the ranks and the local cluster, which need Linux"
    PODS = "tests with real pods, which need root on a host or in a privileged container, and no PODS=0"
    MOUNTS = "tests with full volumes or separate disks and networks, which need the right to mount (CAP_SYS_ADMIN)"
    OTHER_USER = "tests that act as another user, which need the right to switch users (CAP_SETUID)"
    COMPILER = "tests with a faster clock, a fake GPU driver or compiled code, which need g++"


def provides(need: Need) -> bool:
    match need:
        case Need.LINUX:
            return platform.system() == "Linux"
        case Need.PODS:
            return os.environ.get("PODS") != "0" and privileges.can_run_pods()
        case Need.MOUNTS:
            return privileges.can_mount()
        case Need.OTHER_USER:
            return privileges.can_switch_user()
        case Need.COMPILER:
            return shutil.which("g++") is not None or privileges.can_install_packages()


def has_gpu() -> bool:
    """Return whether NVIDIA's driver finds a GPU. After this call, a forked process can no longer use CUDA."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return bool(driver.cuInit(0) == 0)  # It returns an error if no device is visible.


def has_prebuilt_programs() -> bool:
    """Return whether the pinned builds of Kubernetes, MinIO and PyTorch for CPUs run on this host."""
    return platform.system() == "Linux" and platform.machine() == "x86_64"


def may_skip() -> bool:
    """Return whether tests may be skipped for an unmet need. CI forbids that with NO_SKIP=1."""
    return os.environ.get("NO_SKIP") != "1"
