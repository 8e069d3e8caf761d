"""Prevents ranks from starting while a pod fails its preflight checks or has a broken GPU.

If the spec may be the cause, the job waits for the user. If the node is the cause, the pod moves to another node.
"""

import math

from ciuic_api.reasons import Reason
from ciuic_api.status.job import ExclusionReason
from ciuic_operator.core.model import DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import say, starting_state, waits
from ciuic_operator.core.status import has_made_progress
from ciuic_operator.diagnosis.faults import Fault, broken_gpus
from ciuic_operator.diagnosis.heartbeats import STARTING_SECONDS, UNREACHABLE_SECONDS
from ciuic_operator.planner.checkpoints.flush import is_lost_with, store_is_behind, tried_seconds, waited_seconds
from ciuic_operator.planner.messages import join_sentences

from .node_exclusion import leaves_node, left_within
from .pods import age_seconds

MOVES = 2
"""After preflight has failed on this many nodes, the pod is not moved again, because the node is probably not the cause."""


def unfit(world: World) -> Plan | None:
    """Handle a failed preflight check or a broken GPU. Pods move one at a time, because free nodes may be scarce."""
    failed = {
        slot: report.preflight.problems[0]
        for slot, report in world.reports.items()
        if report.preflight is not None and report.preflight.problems
    }
    if not failed:
        return _beside_a_broken_gpu(world)
    slot, problem = next(iter(failed.items()))
    # A recorded failure also shows that the spec can pass, because ranks only start after preflight.
    passed_before = has_made_progress(world.job.status) or bool(world.job.status.failure_history)
    if not passed_before or len(failed) > max(1, world.job.spec.nodes // 2):
        return waits(
            world, Reason.PREFLIGHT_FAILED, join_sentences(f"Preflight failed in slot {slot}: {problem.full_message}")
        )
    # The same spec has passed before, so the advice to change it is left out.
    pod = world.current[slot]
    return _leaves(world, pod, join_sentences(f"Preflight failed ({pod.place}): {problem.message}"))


def _beside_a_broken_gpu(world: World) -> Plan | None:
    """Exclude a node with a broken GPU, or wait if no other node is free. Starting ranks there would cause a crash loop."""
    fault = next(broken_gpus(world), None)
    if fault is None:
        return None
    status, excluded, note = leaves_node(world, world.job.status, fault)
    if not excluded:
        advice = (
            "No other node is free. The job resumes automatically when the GPU recovers or a node becomes available."
        )
        message = join_sentences(fault.message, advice)
        return waits(world, Reason.GPU_FAULT, message)
    state, message = starting_state(status), join_sentences(fault.message, note)
    return say(world, status, state, Reason.GPU_FAULT, message, urgent=True, warning=True, recheck_after=0.0)


def _worth_seconds(world: World, pod: Pod) -> float:
    """Return how long to keep a pod that fails preflight. The wait is longer if deleting it would lose a snapshot."""
    if not is_lost_with(world, (pod,)):
        return UNREACHABLE_SECONDS
    return math.inf if store_is_behind(world) else STARTING_SECONDS


def _leaves(world: World, pod: Pod, found: str) -> Plan:
    timeout_seconds = _worth_seconds(world, pod)
    if timeout_seconds == UNREACHABLE_SECONDS:
        elapsed_seconds, cause = waited_seconds(world), "the problem may be temporary"
    else:
        elapsed_seconds, cause = tried_seconds(world), "it holds a newer checkpoint than S3"
    if elapsed_seconds < timeout_seconds:
        return waits(world, Reason.PREFLIGHT_FAILED, f"{found} The pod is not replaced yet because {cause}.")
    failed = left_within(world, waited_seconds(world), ExclusionReason.PREFLIGHT_FAILED)
    if len(failed) >= MOVES and age_seconds(world, pod) < waited_seconds(world):
        return waits(
            world,
            Reason.PREFLIGHT_FAILED,
            f"{found} Preflight also failed on {' and '.join(failed)}. Repair one of these nodes or correct the job's spec.",
        )
    fault = Fault(reason=Reason.PREFLIGHT_FAILED, slot=pod.slot, node=pod.node, message=found, fingerprint="checks")
    status, excluded, note = leaves_node(world, world.job.status, fault)
    if not excluded:
        return waits(
            world,
            Reason.PREFLIGHT_FAILED,
            f"{found} No other node is free. Repair node {pod.node}, and the job will resume automatically.",
        )
    return say(
        world,
        status,
        starting_state(status),
        Reason.PREFLIGHT_FAILED,
        join_sentences(found, note),
        actions=(DeletePod(name=pod.name, uid=pod.uid, why="its preflight checks failed"),),
        urgent=True,
        warning=True,
        recheck_after=1.0,
    )
