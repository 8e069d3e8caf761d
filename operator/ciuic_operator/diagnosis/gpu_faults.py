"""These pure functions interpret the GPU errors that the NVIDIA driver reports.

The codes and remedies follow NVIDIA's Xid catalog. Only errors that leave the GPU unusable are listed. After others, such
as an illegal access (13, 31) or a contained memory error (94), restarting the rank is enough. The recovery action that
drivers 570 and later recommend is also considered.
"""

from collections.abc import Mapping

from ciuic_api.gpu_recovery import DRAIN_AND_RESET, REQUIRED_REMEDIES, Remedy
from ciuic_api.wire.messages import GpuFault, Report

NO_OUTPUT_TIMEOUT_SECONDS = 300.0
"""After a GPU fault, ranks that do not report progress count as stalled once they have logged nothing for this long."""

FATAL_XIDS: Mapping[int, tuple[str, Remedy]] = {
    46: ("it stopped processing", Remedy.RESET),
    48: ("an uncorrectable memory error", Remedy.RESET),
    62: ("its power management halted", Remedy.RESET),
    74: ("an NVLink error", Remedy.RESET),
    79: ("it has fallen off the bus", Remedy.REBOOT),
    95: ("an uncontained memory error", Remedy.RESET),
    109: ("a context switch timed out", Remedy.RESET),
    110: ("a security fault", Remedy.RESET),
    119: ("its system processor is not responding", Remedy.RESET),
    120: ("its system processor failed", Remedy.RESET),
    136: ("link training failed", Remedy.RESET),
    140: ("an unrecovered memory error", Remedy.RESET),
    143: ("it could not be initialized", Remedy.RESET),
    158: ("a fatal timeout", Remedy.RESET),
}


def describe_failed_gpu(report: Report) -> str:
    """Describe the first unusable GPU in an agent report, with cause and remedy. Return an empty string if there is none."""
    for fault in sorted(report.gpu_faults, key=lambda fault: fault.xid not in FATAL_XIDS):
        if fault.xid in FATAL_XIDS:
            cause, remedy = FATAL_XIDS[fault.xid]
            return f"GPU {fault.gpu} has failed: {cause} (XID {fault.xid}); {REQUIRED_REMEDIES.get(fault.recovery, remedy)}"
        if fault.recovery in REQUIRED_REMEDIES:
            error = f" after XID {fault.xid}" if fault.xid else ""
            return (
                f"GPU {fault.gpu} has failed: the driver requests recovery{error}; {REQUIRED_REMEDIES[fault.recovery]}"
            )
    return ""


def describe_unresponsive_driver(report: Report) -> str:
    """Return a warning if the NVIDIA driver is not responding, or an empty string. The driver may only be busy."""
    unresponsive = any(fault.unresponsive for fault in report.gpu_faults)
    return f"the NVIDIA driver is not responding; {Remedy.REBOOT} if this persists" if unresponsive else ""


def describe_degraded_gpu(report: Report) -> str:
    """Describe the first GPU that still works but needs a reset, or return an empty string if there is none."""
    degraded_fault: GpuFault | None = next(
        (fault for fault in report.gpu_faults if fault.recovery == DRAIN_AND_RESET), None
    )
    return f"GPU {degraded_fault.gpu} is degraded; {Remedy.RESET} after the job finishes" if degraded_fault else ""
