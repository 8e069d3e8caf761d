"""The GPU recovery actions that the NVIDIA driver can request (nvmlDeviceGpuRecoveryAction_t)."""

import enum
from collections.abc import Mapping


class Remedy(enum.StrEnum):
    RESET = "reset the GPU (nvidia-smi -r)"
    REBOOT = "reboot the node"


REQUIRED_REMEDIES: Mapping[int, Remedy] = {
    1: Remedy.RESET,
    2: Remedy.REBOOT,
    3: Remedy.RESET,
    6: Remedy.RESET,
    7: Remedy.REBOOT,
}
"""Maps NVML recovery action codes to the repair that is required before a new process can use the GPU."""
DRAIN_AND_RESET = 4
"""The NVML recovery action code for a GPU that is degraded until its next reset. Running processes can continue."""
