"""What NVIDIA's driver says against a GPU, and what follows for the ranks on it. Pure; used by `health` and `warnings`.

The numbers are those of NVIDIA's Xid catalogue, by its immediate action. Only errors after which no process can use the GPU
stand here: after all others, as an illegal access (13, 31) or a contained memory error (94), the rank ends, and a new one
runs. What the driver itself wants done (recovery action, from driver 570 on) counts beside them.
"""

from collections.abc import Mapping

from ciuic_api.gpu_recovery import DRAIN_AND_RESET, REQUIRED_REMEDIES, Remedy
from ciuic_api.wire.messages import GpuFault, Report

QUIET_SECONDS = 300.0
"""So long ranks that do not tell whether they move have printed nothing: between two lines may be some minutes."""

BROKEN: Mapping[int, tuple[str, Remedy]] = {
    46: ("it stopped processing", Remedy.RESET),
    48: ("an uncorrectable memory error", Remedy.RESET),
    62: ("its power management halted", Remedy.RESET),
    74: ("an error of its NVLink", Remedy.RESET),
    79: ("it has fallen off the bus", Remedy.REBOOT),
    95: ("an uncontained memory error", Remedy.RESET),
    109: ("a context switch timed out", Remedy.RESET),
    110: ("a security fault", Remedy.RESET),
    119: ("its system processor does not answer", Remedy.RESET),
    120: ("its system processor failed", Remedy.RESET),
    136: ("its links could not be trained", Remedy.RESET),
    140: ("an unrecovered memory error", Remedy.RESET),
    143: ("it could not be initialized", Remedy.RESET),
    158: ("a fatal timeout", Remedy.RESET),
}


def broken(report: Report) -> str:
    """Of a GPU that no process can use any more: which, why, and what to do. Empty when there is none."""
    for fault in sorted(report.gpu_faults, key=lambda fault: fault.xid not in BROKEN):
        if fault.xid in BROKEN:
            why, remedy = BROKEN[fault.xid]
            return (
                f"GPU {fault.gpu} is broken: {why} (XID {fault.xid}); {REQUIRED_REMEDIES.get(fault.recovery, remedy)}"
            )
        if fault.recovery in REQUIRED_REMEDIES:
            error = f" after XID {fault.xid}" if fault.xid else ""
            return f"GPU {fault.gpu} is broken: its driver says so{error}; {REQUIRED_REMEDIES[fault.recovery]}"
    return ""


def silent(report: Report) -> str:
    """Of a driver that does not answer. It may only be busy, as while GPUs are made ready: ranks that move need no answer."""
    is_silent = any(fault.unresponsive for fault in report.gpu_faults)
    return f"NVIDIA's driver does not answer; {Remedy.REBOOT} if that lasts" if is_silent else ""


def degraded(report: Report) -> str:
    """Of the first GPU that runs on and should be reset."""
    worn: GpuFault | None = next((fault for fault in report.gpu_faults if fault.recovery == DRAIN_AND_RESET), None)
    return f"GPU {worn.gpu} has lost a part; {Remedy.RESET} when the job is over" if worn else ""
