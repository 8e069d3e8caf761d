"""Reports which transport the collectives use, and acts when a job that requested RDMA uses sockets."""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.spec.pod.settings import RdmaMode
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_api.wire.messages import Transport, TransportUse
from ciuic_operator.model.plan import KEEP, Detection, Notice, Plan, fail_job
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import World


def enforce_required_rdma(world: World) -> Plan | None:
    """Fail a job that requires RDMA once all of its pods use sockets.

    If only some do, as after a port failure, NCCL cannot connect them. That is a rank failure, which is recoverable.
    """
    if not world.job.spec.network.rdma.require:
        return None
    transports = _collect_transports(world)
    if sum(use.transport is Transport.SOCKET for use in transports.values()) < world.job.nodes:
        return None
    notice = _describe_sockets(transports)
    assert notice is not None
    cause = f"{notice.cause} The job failed because network.rdma.require is true."
    return fail_job(world, world.job.status, Reason.TRANSPORT_DEGRADED, notice._replace(cause=cause))


def update_transport(world: World, plan: Plan) -> Plan:
    """Set status.transport and status.gpuDirectRdma.

    They are kept across a restart until the new transport is known.
    """
    transports = _collect_transports(world)
    if any(use.transport is Transport.SOCKET for use in transports.values()):
        return replace(plan, status=update_status(plan.status, transport=Transport.SOCKET, gpu_direct_rdma=None))
    if len(transports) == world.job.nodes:
        observed = {use.is_gpu_direct for use in transports.values()}
        is_direct = plan.status.gpu_direct_rdma
        if False in observed or observed == {True}:
            is_direct = False not in observed
        return replace(plan, status=update_status(plan.status, transport=Transport.RDMA, gpu_direct_rdma=is_direct))
    return plan


def check_transport(world: World, status: JobStatus) -> Detection:
    """Report a job that requested RDMA and uses sockets."""
    if world.job.spec.network.rdma.mode is RdmaMode.DISABLED:
        return None
    if status.transport is Transport.RDMA or status.state in INACTIVE_STATES:
        return None
    if find_warning(status, Reason.TRANSPORT_DEGRADED) is not None:
        return KEEP  # Pods report one after another, and naming a different one would emit another event.
    return _describe_sockets(_collect_transports(world))


def _collect_transports(world: World) -> dict[int, TransportUse]:
    return {
        slot: report.transport
        for slot, report in world.reports.items()
        if report.transport is not None and report.attempt == world.job.status.attempt
    }


def _describe_sockets(transports: dict[int, TransportUse]) -> Notice | None:
    for slot, use in transports.items():
        if use.transport is Transport.SOCKET:
            return Notice(join_sentences("RDMA was requested, but the ranks use TCP sockets.", use.cause), slot)
    return None
