"""Pods in which no rank could run, by their checks or by what a GPU's driver says: ranks do not start. Where the job may be at
fault somebody has to act; a bad node is left. Pure.

Called by `starting` when every agent has checked its pod.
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

from .node_exclusion import leaves_node, left_within
from .pods import age_seconds

MOVES = 2
"""After so many nodes on which checks failed, a pod that was made for another of them fails for no matter of a node."""


def unfit(world: World) -> Plan | None:
    """One pod at a time: there may be fewer free nodes than pods that want one."""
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
        return waits(world, Reason.PREFLIGHT_FAILED, f"slot {slot}: {problem.full_message}")
    # The same spec has passed before, so the advice to change it is left out.
    pod = world.current[slot]
    return _leaves(world, pod, f"{problem.message} ({pod.place})")


def _beside_a_broken_gpu(world: World) -> Plan | None:
    """Three restarts on it would end the job. `avoided_pods` replaces the pod, once what it alone holds is in S3."""
    fault = next(broken_gpus(world), None)
    if fault is None:
        return None
    status, excluded, note = leaves_node(world, world.job.status, fault)
    if not excluded:
        message = f"{fault.message}; no other node is free: the job goes on by itself when the GPU is well, or one is"
        return waits(world, Reason.GPU_FAULT, message)
    state, message = starting_state(status), fault.message + note
    return say(world, status, state, Reason.GPU_FAULT, message, urgent=True, warning=True, recheck_after=0.0)


def _worth_seconds(world: World, pod: Pod) -> float:
    """How long the pod is waited for: a link may come back. What it alone holds of a checkpoint is gone with it, and is being
    brought to S3."""
    if not is_lost_with(world, (pod,)):
        return UNREACHABLE_SECONDS
    return math.inf if store_is_behind(world) else STARTING_SECONDS


def _leaves(world: World, pod: Pod, found: str) -> Plan:
    worth_seconds = _worth_seconds(world, pod)
    waited = waited_seconds(world) if worth_seconds == UNREACHABLE_SECONDS else tried_seconds(world)
    if waited < worth_seconds:
        why = (
            "a link may come back"
            if worth_seconds == UNREACHABLE_SECONDS
            else "the pod holds a newer checkpoint than S3"
        )
        return waits(world, Reason.PREFLIGHT_FAILED, f"{found}; it is waited for, as {why}")
    failed = left_within(world, waited_seconds(world), ExclusionReason.PREFLIGHT_FAILED)
    if len(failed) >= MOVES and age_seconds(world, pod) < waited_seconds(world):
        return waits(
            world,
            Reason.PREFLIGHT_FAILED,
            f"{found}, as on {' and '.join(failed)} before: mend one of these nodes, or what the job asks for",
        )
    fault = Fault(reason=Reason.PREFLIGHT_FAILED, slot=pod.slot, node=pod.node, message=found, fingerprint="checks")
    status, excluded, note = leaves_node(world, world.job.status, fault)
    if not excluded:
        return waits(
            world,
            Reason.PREFLIGHT_FAILED,
            f"{found}; no other node takes it: mend node {pod.node}, and the job goes on by itself",
        )
    return say(
        world,
        status,
        starting_state(status),
        Reason.PREFLIGHT_FAILED,
        found + note,
        actions=(DeletePod(name=pod.name, uid=pod.uid, why="its checks fail"),),
        urgent=True,
        warning=True,
        recheck_after=1.0,
    )
