"""Prevents ranks from starting while a pod fails its preflight checks or has a broken GPU.

If the spec may be the cause, the job waits for the user. If the node is the cause, the pod moves to another node.
"""

from collections.abc import Mapping

from ciuic_api.reasons import Reason
from ciuic_api.status.job import ExclusionReason
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.preflight import Finding
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import Notice, make_blocked_plan, make_plan, starting_state
from ciuic_operator.core.status import has_started_before
from ciuic_operator.diagnosis.faults import Fault, find_gpu_faults
from ciuic_operator.diagnosis.heartbeats import UNREACHABLE_SECONDS
from ciuic_operator.planner.checkpoints.snapshots import (
    is_store_stale,
    startup_wait_seconds,
)
from ciuic_operator.planner.stop import Outcome, assess_checkpoint, wait_for_checkpoint

from .node_exclusion import decide_exclusion, list_recent_exclusions
from .pods import pod_age_seconds

MAX_NODE_CHANGES = 2
"""After preflight has failed on this many nodes, the pod is not moved again, because the node is probably not the cause."""


def handle_unhealthy_pods(world: World) -> Plan | None:
    """Handle a failed preflight check or a broken GPU. Pods move one at a time, because free nodes may be scarce."""
    failed = {
        slot: report.preflight.errors[0]
        for slot, report in world.reports.items()
        if report.preflight is not None and report.preflight.errors
    }
    return handle_failed_checks(world, failed) if failed else _handle_broken_gpu(world)


def handle_failed_checks(world: World, failed: Mapping[int, Finding]) -> Plan:
    """Move the first of the failed slots to another node, or wait for the user if the spec may be the cause."""
    slot, problem = next(iter(failed.items()))
    if not has_started_before(world.job.status) or len(failed) > max(1, world.job.nodes // 2):
        return make_blocked_plan(
            world,
            Reason.PREFLIGHT_FAILED,
            Notice(
                join_sentences(f"Preflight failed: {problem.message}"),
                slot,
                remedy=join_sentences(problem.remedy) or None,
            ),
        )
    # The same spec has passed before, so the advice to change it is left out.
    pod = world.current_pods[slot]
    return _move_failing_pod(world, pod, join_sentences(f"Preflight failed ({pod.location}): {problem.message}"))


def _handle_broken_gpu(world: World) -> Plan | None:
    """Exclude a node with a broken GPU, or wait if no other node is free. Starting ranks there would cause a crash loop."""
    fault = next(find_gpu_faults(world), None)
    if fault is None:
        return None
    status, excluded, note = decide_exclusion(world, world.job.status, fault)
    if not excluded:
        advice = (
            "No other node is free. The job resumes automatically when the GPU recovers or a node becomes available."
        )
        return make_blocked_plan(world, Reason.GPU_FAULT, fault.to_notice(advice))
    return make_plan(world, status, starting_state(status), Reason.GPU_FAULT, fault.to_notice(note), urgent=True)


def _move_failing_pod(world: World, pod: Pod, summary: str) -> Plan:
    if startup_wait_seconds(world) < UNREACHABLE_SECONDS:
        message = f"{summary} The pod is not replaced yet because the problem may be temporary."
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, message)
    assessment = assess_checkpoint(world, StopCause.REPLACEMENT, (pod,))
    message = f"{summary} The pod is not replaced yet because it holds a newer checkpoint than the store."
    if assessment.outcome is Outcome.PENDING:
        return wait_for_checkpoint(world, assessment, message, reason=Reason.PREFLIGHT_FAILED)
    if assessment.outcome is Outcome.IMPOSSIBLE and is_store_stale(world):
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, message)
    failed = list_recent_exclusions(world, startup_wait_seconds(world), ExclusionReason.PREFLIGHT_FAILED)
    if len(failed) >= MAX_NODE_CHANGES and pod_age_seconds(world, pod) < startup_wait_seconds(world):
        return make_blocked_plan(
            world,
            Reason.PREFLIGHT_FAILED,
            Notice(
                f"{summary} Preflight also failed on {' and '.join(failed)}.",
                remedy="Repair one of these nodes or correct the job's spec.",
            ),
        )
    fault = Fault(reason=Reason.PREFLIGHT_FAILED, slot=pod.slot, node=pod.node, cause=summary, fingerprint="checks")
    status, excluded, note = decide_exclusion(world, world.job.status, fault)
    if not excluded:
        return make_blocked_plan(
            world,
            Reason.PREFLIGHT_FAILED,
            Notice(
                f"{summary} No other node is free.",
                remedy=f"Repair node {pod.node}, and the job will resume automatically.",
            ),
        )
    return make_plan(
        world,
        status,
        starting_state(status),
        Reason.PREFLIGHT_FAILED,
        join_sentences(summary, note),
        actions=(DeletePod(name=pod.name, uid=pod.uid, message="its preflight checks failed"),),
        urgent=True,
    )
