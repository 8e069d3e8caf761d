"""These pure functions explain the failures and stalls of a Ray job by its actors.

The ranks that such a job reports are not processes. All ranks of a pod show the state of that pod's part of the
cluster, so a stall already means that no process in any pod has done anything. Only the driver's exit fails the job,
because a program may replace an actor that has died.
"""

from collections.abc import Sequence
from dataclasses import replace

from msgspec import structs

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.signatures import OUT_OF_MEMORY
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE, Actor, Report, Stack
from ciuic_operator.model.status import join_sentences
from ciuic_operator.model.world import World

from .faults import Fault, describe_source, get_pod_ip, signal_name
from .hang_attribution import Suspect, find_suspect, is_in_collective, is_stopped

CAUSE_WINDOW_SECONDS = 60.0
"""An actor that died longer than this before the driver failed is not taken for the cause."""


def attribute_failure(world: World, fault: Fault) -> Fault:
    """Replace the rank in the fault of a Ray job with the actor, the driver or the Ray node that has failed."""
    if fault.rank is None or fault.slot is None or fault.slot not in world.reports:
        return fault
    report = world.reports[fault.slot]
    if report.ray is None or report.failure is None:
        return fault
    failure = report.failure
    code = report.failure.exit_code or 0
    if code == UNKNOWN_SIGNAL_EXIT_CODE:
        outcome = "was killed by a signal"
    elif code < 0:
        outcome = f"was killed by {signal_name(-code)}"
    else:
        outcome = f"exited with code {code}"
    process = "driver" if fault.slot == 0 else "node"
    summary = f"The Ray {process} {outcome}."
    fault = replace(
        fault, rank=None, cause=join_sentences(failure.cause, summary, describe_source(failure.source_line))
    )
    if (found := _find_failed_actor(world, report, fault)) is None:
        return fault
    slot, actor = found
    fault = replace(fault, slot=slot, node=None)
    if slot is not None:
        fault = replace(fault, node=world.current_pods[slot].node)
    if not actor.has_died:
        return replace(fault, cause=join_sentences(failure.cause, f"{actor.label} raised this error.", summary))
    return replace(
        fault,
        reason=Reason.RANK_KILLED,
        cause=join_sentences(actor.out_of_memory, f"{actor.label} died.", summary),
        signature=OUT_OF_MEMORY if actor.out_of_memory else None,
        remedy=None,
    )


def _find_failed_actor(world: World, report: Report, fault: Fault) -> tuple[int | None, Actor] | None:
    """Return the actor that made the driver fail, and its slot if that is known."""
    assert report.ray is not None
    named = report.ray.failed_actor
    deaths = [
        (actor.seconds_ago + agent.heartbeat_age_seconds, slot, actor)
        for slot, agent in world.slot_agents.items()
        if agent.report.attempt == report.attempt and agent.report.ray is not None
        for actor in agent.report.ray.dead_actors
    ]
    if fault.is_secondary and (named is None or not named.has_died):
        # The error is from an actor that has lost its peer. Ray kills all actors when the driver exits, so the first
        # counts.
        recent = [death for death in deaths if 0 < death[0] - fault.seconds_ago < CAUSE_WINDOW_SECONDS]
        if recent:
            _, slot, actor = max(recent, key=lambda death: death[0])
            return slot, actor
    if named is None:
        return None
    slots = [slot for slot, other in world.reports.items() if get_pod_ip(other) == named.address]
    for _, slot, actor in deaths:
        if named.has_died and actor.pid == named.pid and (slot in slots or not slots):
            return slot, actor
    if len(slots) == 1:
        return slots[0], named
    return None, named


def find_suspect_actor(stacks: Sequence[Stack]) -> Suspect | None:
    """Return the process that blocks a stalled job, or None. Only members of one process group are compared.

    An idle actor is healthy, unless other members of its group wait for it in a collective.
    """
    groups: dict[str, list[Stack]] = {}
    for stack in stacks:
        if stack.group:
            groups.setdefault(stack.group, []).append(stack)
    candidates = [[stack] for stack in stacks if is_stopped(stack)]
    candidates += [members for members in groups.values() if any(map(is_in_collective, members))]
    for members in candidates:
        numbered = [structs.replace(stack, rank=index) for index, stack in enumerate(members)]
        if (suspect := find_suspect(numbered, {})) is None:
            continue
        if suspect.rank is None:
            return suspect
        return replace(suspect, rank=members[suspect.rank].rank, process=members[suspect.rank].process)
    return None


def has_reliable_timeout(world: World) -> bool:
    """Return whether a stall without a suspect can become a hang.

    The job may be generating in a way that nothing observes. That is ruled out only by a timeout from the user, or by
    the durations of the job's real steps.
    """
    if any(map(world.job.watchdog_config.timeouts.get_seconds, Phase)):
        return True
    has_step_times = any(duration.phase is Phase.STEP for duration in world.job.status.phase_durations)
    return has_step_times and any(rank.phase is Phase.STEP and not rank.relative_step for rank in world.ranks)
