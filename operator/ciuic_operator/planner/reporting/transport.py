"""Reports which transport the collectives use, and acts when TCP sockets slow a job down."""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_api.wire.messages import Transport, TransportUse
from ciuic_operator.model.plan import KEEP, Detection, Notice, Plan, fail_job
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import World

NOT_REQUESTED = (
    "The GPUs of different pods communicate over TCP sockets, because network.rdma.mode is not set. This can be slower"
    " than one node alone. Run `kubectl deepseek doctor` for the RDMA settings of this cluster. To accept TCP, set"
    " network.rdma.mode: Disabled in the job or its class."
)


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
    """Report a job that uses sockets, unless someone has chosen that or it trains on CPUs without requesting RDMA."""
    rdma = world.job.spec.network.rdma
    has_accelerators = world.job.spec.vendor.resource is not None
    expects_rdma = rdma.is_requested or (rdma.mode is None and has_accelerators)
    if not expects_rdma:
        return None
    if status.transport is Transport.RDMA or status.state in INACTIVE_STATES:
        return None
    if find_warning(status, Reason.TRANSPORT_DEGRADED) is not None:
        return KEEP  # Pods report one after another, and naming a different one would emit another event.
    notice = _describe_sockets(_collect_transports(world))
    if notice is not None and not rdma.is_requested:
        return Notice(NOT_REQUESTED)
    return notice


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
