"""Reports which transport the collectives use, and acts when a job that requested RDMA uses sockets."""

from dataclasses import replace

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.spec.pod.settings import RdmaMode
from ciuic_api.status.job import INACTIVE_STATES
from ciuic_api.wire.messages import Transport, TransportUse
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import Notice, fail_job, with_warning
from ciuic_operator.core.status import find_active_condition, update_status
from ciuic_operator.planner.messages import join_sentences


def enforce_required_rdma(world: World) -> Plan | None:
    """Fail a job that requires RDMA once all of its pods use sockets.

    If only some do, as after a port failure, NCCL cannot connect them. That is a rank failure, which is recoverable.
    """
    if not world.job.spec.network.rdma.require:
        return None
    transports = _collect_transports(world)
    if sum(use.transport is Transport.SOCKET for use in transports.values()) < world.job.nodes:
        return None
    notice = _describe_sockets(world, transports)
    message = f"{notice.message} The job failed because network.rdma.require is true."
    return fail_job(world, world.job.status, Reason.TRANSPORT_DEGRADED, message)


def update_transport(world: World, plan: Plan) -> Plan:
    """Set status.transport and TransportDegraded. Both are kept across a restart until the new transport is known."""
    kind, transports = ConditionKind.TRANSPORT_DEGRADED, _collect_transports(world)
    notice = _describe_sockets(world, transports)
    transport = plan.status.transport
    if notice.message:
        transport = Transport.SOCKET
    elif len(transports) == world.job.nodes:
        transport = Transport.RDMA
    if transport is not plan.status.transport:
        plan = replace(plan, status=update_status(plan.status, transport=transport))
    if world.job.spec.network.rdma.mode is RdmaMode.NONE:
        return plan
    if transport is Transport.RDMA or plan.status.state in INACTIVE_STATES:
        return with_warning(world, plan, kind, Notice())
    # Pods report one after another, and naming a different one would emit another event.
    return plan if find_active_condition(plan.status, kind) else with_warning(world, plan, kind, notice)


def _collect_transports(world: World) -> dict[int, TransportUse]:
    return {
        slot: report.transport
        for slot, report in world.reports.items()
        if report.transport is not None and report.attempt == world.job.status.attempt
    }


def _describe_sockets(world: World, transports: dict[int, TransportUse]) -> Notice:
    for slot, use in transports.items():
        if use.transport is Transport.SOCKET:
            summary = f"RDMA was requested, but the ranks use TCP sockets ({world.current_pods[slot].location})."
            return Notice(join_sentences(summary, use.cause), slot)
    return Notice()
