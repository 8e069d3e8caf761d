"""These pure functions interpret the GPU errors that the NVIDIA driver reports.

`ciuic_api.signatures` lists the XIDs that leave a GPU unusable. The recovery action that drivers 570 and later
recommend is also considered, and takes precedence over the catalog's remedy.
"""

from ciuic_api.gpu_recovery import DRAIN_AND_RESET, REQUIRED_REMEDIES, Remedy
from ciuic_api.signatures import GPU_NEEDS_RECOVERY, Signature, find_signature, find_xid_signature
from ciuic_api.wire.messages import Report
from ciuic_operator.model.plan import Notice
from ciuic_operator.model.status import join_sentences

MAX_DETAIL_LENGTH = 120


def find_failed_gpu(report: Report) -> tuple[Signature, Notice] | None:
    """Return the signature and the description of the first unusable GPU in an agent report, if any."""
    for fault in report.gpu_faults:
        if (signature := find_signature(fault.signature)) is not None:
            cause = join_sentences(signature.cause.en, f"In the GPU probe, {fault.detail[:MAX_DETAIL_LENGTH]}")
            return signature, Notice(cause, remedy=signature.remedy.en)
    for fault in sorted(report.gpu_faults, key=lambda fault: find_xid_signature(fault.xid) is None):
        if (signature := find_xid_signature(fault.xid)) is not None:
            cause = f"GPU {fault.gpu} has failed (XID {fault.xid}). {signature.cause.en}"
            remedy = REQUIRED_REMEDIES.get(fault.recovery, signature.remedy.en)
            return signature, Notice(cause, remedy=join_sentences(remedy))
        if fault.recovery in REQUIRED_REMEDIES:
            cause = f"GPU {fault.gpu} has failed: the driver requests recovery"
            if fault.xid:
                cause += f" after XID {fault.xid}"
            return GPU_NEEDS_RECOVERY, _make_notice(cause, REQUIRED_REMEDIES[fault.recovery])
    return None


def describe_failed_gpu(report: Report) -> Notice | None:
    """Describe the first unusable GPU in an agent report, with cause and remedy."""
    failed = find_failed_gpu(report)
    return failed[1] if failed is not None else None


def describe_unresponsive_driver(report: Report) -> Notice | None:
    """Describe an NVIDIA driver that is not responding. It may only be busy."""
    if not any(fault.unresponsive for fault in report.gpu_faults):
        return None
    return _make_notice("The NVIDIA driver is not responding", f"{Remedy.REBOOT} if this persists")


def describe_degraded_gpu(report: Report) -> Notice | None:
    """Describe the first GPU that still works but needs a reset."""
    for fault in report.gpu_faults:
        if fault.recovery == DRAIN_AND_RESET:
            return _make_notice(f"GPU {fault.gpu} is degraded", f"{Remedy.RESET} after the job finishes")
    return None


def _make_notice(cause: str, remedy: str) -> Notice:
    return Notice(f"{cause}.", remedy=join_sentences(remedy))
