"""Detects hangs and restarts the job.

A job is stalled when fresh reports from all slots show that every rank has exceeded its phase timeout. The operator then collects
diagnostics. A stall is confirmed as a hang if a second signal points to a cause, or if it lasts several times the timeout.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Judgement
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import AgentState, Diagnostics, Stack
from ciuic_api.wire.phases import Phase
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import say
from ciuic_operator.core.status import changed, held, seconds_since, timestamp, with_condition, without
from ciuic_operator.diagnosis import gpu_faults, hang_attribution
from ciuic_operator.diagnosis.faults import Fault, broken_gpus
from ciuic_operator.diagnosis.heartbeats import cut
from ciuic_operator.planner.messages import join_sentences

from .failure_policy import restart

EVIDENCE_SECONDS = 10.0
"""The operator waits this long for stack traces before it decides without the missing ones."""
LIVING = (AgentState.RUNNING, AgentState.EXITED)
"""Agents in these states have launched their ranks."""
WITHOUT_CULPRIT = 3.0
"""A stall with no identified cause is treated as a hang after this multiple of the phase timeout."""


@dataclass(frozen=True, kw_only=True)
class Standstill:
    """A job-wide lack of progress, described by the rank that has exceeded its phase timeout by the smallest factor."""

    rank: int
    phase: Phase
    seconds: float
    limit_seconds: float


def standstill(world: World) -> Standstill | None:
    """Return the stall if every running rank has exceeded its phase timeout and all reports are fresh, otherwise None.

    One rank within its timeout rules out a stall, because all the others may be waiting for it in a collective.
    """
    status, heard = world.job.status, world.heard
    if len(heard) < world.job.spec.nodes:
        return None
    least: Standstill | None = None
    for agent in heard.values():
        report = agent.report
        if not agent.fresh:
            return None
        if report.attempt != status.attempt or report.state not in LIVING or not report.ranks:
            return None
        for rank in report.ranks:
            if rank.exit_code == 0:
                continue
            limit = world.limit_seconds(rank.phase)
            if rank.exit_code is not None or rank.stalled_seconds < limit:
                return None
            if least is None or rank.stalled_seconds / limit < least.seconds / least.limit_seconds:
                least = Standstill(rank=rank.rank, phase=rank.phase, seconds=rank.stalled_seconds, limit_seconds=limit)
    return least


def may_last(world: World) -> bool:
    """Return whether a known stall may be continuing: some reports are late, and none of the others shows progress."""
    if world.job.status.diagnostics_request_time is None or all(agent.fresh for agent in world.heard.values()):
        return False
    ranks = [rank for agent in world.heard.values() if agent.fresh for rank in agent.report.ranks]
    return all(rank.exit_code == 0 or rank.stalled_seconds >= world.limit_seconds(rank.phase) for rank in ranks)


def seconds_to_limit(world: World) -> float:
    """Return a lower bound on the seconds until a stall could be detected."""
    for agent in world.heard.values():
        if not agent.fresh:
            return math.inf
        for rank in agent.report.ranks:
            if rank.exit_code is not None:
                continue
            left = world.limit_seconds(rank.phase) - rank.stalled_seconds - agent.heard_seconds_ago
            if left > 0:
                return left
    return 0.0


def hanging(world: World) -> Plan | None:
    """Collect diagnostics for a stalled job, and restart it once a hang is confirmed and the watchdog mode allows it."""
    if (broken := _beside_a_broken_gpu(world)) is not None:
        status, evidence = evidence_of(world)
        if evidence is None:
            return asks(world, status, broken.message)
        known = seconds_since(status.diagnostics_request_time, world.now)
        return restart(
            world, status, replace(broken, known_seconds_ago=known, evidence=place_of(evidence, broken.slot))
        )
    found = standstill(world)
    if found is None:
        return None
    status, job = world.job.status, world.job
    said = (
        f"No rank has made progress for {int(found.seconds)} s (phase {found.phase}, timeout {int(found.limit_seconds)} s,"
        f" step {world.reached})."
    )
    status, evidence = evidence_of(world)
    if evidence is None:
        return asks(world, status, said)
    stacks = [stack for one in evidence.values() for stack in one.stacks]
    verdict = _verdict(world, stacks)
    fault = _driver_fault(world, said, verdict) or _network_fault(world, found, said)
    if fault is None and _storage_is_away(world, stacks, verdict):
        message = (
            f"No rank has made progress since step {world.reached} because ranks are waiting for data files."
            " Check the storage. Training continues when it responds."
        )
        return _stalled(world, status, message)
    if fault is None and verdict is None and found.seconds < WITHOUT_CULPRIT * found.limit_seconds:
        wait = WITHOUT_CULPRIT * found.limit_seconds
        message = (
            f"{said} The stack traces show no suspect rank. The stall will be treated as a hang after {int(wait)} s."
        )
        return _stalled(world, status, message)
    fault = fault or _fault(world, said, verdict)
    if not job.watchdog:
        return _stalled(
            world, status, f"{fault.message} The job is not restarted because the watchdog is disabled.", fault
        )
    if not job.ends_living_ranks(Judgement.HANG):
        message = f"{fault.message} The job is not restarted because the watchdog's mode for hangs is Notify."
        return _stalled(world, status, message, fault)
    known = seconds_since(status.diagnostics_request_time, world.now)
    place = place_of(evidence, fault.slot)
    fault = replace(fault, seconds_ago=found.seconds, known_seconds_ago=known, evidence=place)
    return restart(world, status, fault)


def _beside_a_broken_gpu(world: World) -> Fault | None:
    """Find a broken GPU in a pod with a stalled rank. That rank cannot recover, so the other ranks' timeouts are ignored."""
    job = world.job
    if not job.ends_living_ranks(Judgement.GPU_FAULT):
        return None
    for fault in broken_gpus(world):
        beside = world.reports[fault.slot].ranks if fault.slot is not None else ()
        living = (rank for rank in beside if rank.exit_code is None)
        still = [rank.stalled_seconds for rank in living if rank.stalled_seconds >= world.limit_seconds(rank.phase)]
        if still or world.quiet_seconds >= gpu_faults.QUIET_SECONDS:
            return replace(fault, seconds_ago=max(still, default=world.quiet_seconds))
    return None


def evidence_of(world: World) -> tuple[JobStatus, dict[int, Diagnostics] | None]:
    """Request diagnostics from all agents, and return the updated status and the results by slot.

    The results are None until every agent has responded or the request has timed out.
    """
    status = world.job.status
    if status.diagnostics_request_time is None:
        number = status.diagnostics_request_id + 1
        return changed(status, diagnostics_request_id=number, diagnostics_request_time=timestamp(world.now)), None
    asked = (status.attempt, status.diagnostics_request_id)
    found = {
        slot: report.diagnostics
        for slot, report in world.reports.items()
        if report.diagnostics is not None and (report.diagnostics.attempt, report.diagnostics.request_id) == asked
    }
    # A negative age means that the clock was set back, which is treated as a timeout.
    waits = (
        len(found) < world.job.spec.nodes
        and 0 <= seconds_since(status.diagnostics_request_time, world.now) < EVIDENCE_SECONDS
    )
    return status, None if waits else found


def place_of(evidence: Mapping[int, Diagnostics], slot: int | None) -> str | None:
    """Return the URI of a diagnostics bundle, preferring the one from the suspect slot."""
    places = {of: one.uri for of, one in evidence.items() if one.uri}
    own = places.get(slot) if slot is not None else None
    return own or next(iter(places.values()), None)


def asks(world: World, status: JobStatus, said: str) -> Plan:
    """Build a plan that persists the diagnostics request and waits for the stack traces."""
    new = status.diagnostics_request_id != world.job.status.diagnostics_request_id
    message = join_sentences(said, "Collecting stack traces.")
    return say(world, status, status.state, Reason.STALLED, message, urgent=new, warning=True, recheck_after=1.0)


def _stalled(world: World, status: JobStatus, message: str, fault: Fault | None = None) -> Plan:
    """Set the Stalled condition without restarting the job. `fault` identifies the cause if it is known."""
    reason, place = Reason.STALLED, {}
    if fault is not None:
        reason, place = fault.reason, {"slot": fault.slot, "rank": fault.rank, "node": fault.node}
        before = held(status, ConditionKind.STALLED)
        if before is not None and before.reason == Reason.STALLED:  # The cause is now known, so report it again.
            status, place = without(status, before), place | {"diagnostics_uri": before.diagnostics_uri}
    status = with_condition(status, ConditionKind.STALLED, True, str(reason), message, world.now, **place)
    return say(world, status, status.state, Reason.STALLED, message, warning=True, recheck_after=5.0)


def _verdict(world: World, stacks: list[Stack]) -> hang_attribution.Culprit | None:
    places = {rank.rank: (rank.step, rank.micro_step) for report in world.reports.values() for rank in report.ranks}
    return hang_attribution.named(stacks, places)


def _storage_is_away(world: World, stacks: list[Stack], verdict: hang_attribution.Culprit | None) -> bool:
    """Return whether a stall is caused by a data storage outage, which a restart cannot fix.

    A single blocked pod among several is not an outage. Custom scripts and jobs with an explicit data timeout are exempt.
    """
    spec = world.job.spec
    if spec.training is None or world.job.watching.timeouts.data_seconds is not None:
        return False
    if len({rank // spec.ranks_per_node for rank in hang_attribution.wait_for_storage(stacks)}) >= min(2, spec.nodes):
        return True
    ranks = (rank for report in world.reports.values() for rank in report.ranks if rank.exit_code is None)
    return verdict is None and all(rank.phase == Phase.DATA for rank in ranks)


def _driver_fault(world: World, said: str, verdict: hang_attribution.Culprit | None) -> Fault | None:
    """Attribute a stall to an unresponsive GPU driver, unless the suspect rank is in another pod."""
    job = world.job
    if job.ends_living_ranks(Judgement.HANG) and not job.ends_living_ranks(Judgement.GPU_FAULT):
        return None
    named = verdict.rank if verdict is not None else None
    for slot, report in world.reports.items():
        if (why := gpu_faults.silent(report)) and named in (None, *(rank.rank for rank in report.ranks)):
            pod = world.current[slot]
            message = join_sentences(said, f"{why} ({pod.place})")
            return Fault(reason=Reason.GPU_FAULT, slot=slot, node=pod.node, message=message, fingerprint="gpu")
    return None


def _network_fault(world: World, found: Standstill, said: str) -> Fault | None:
    """Attribute a stall to a network partition between pods. This takes precedence over the stack traces."""
    status = world.job.status
    before = [
        one for one in status.failure_history if one.reason == Reason.NETWORK_PARTITION and one.step >= world.reached
    ]
    # A partition that caused an earlier restart may be older than this stall.
    apart = cut(world, found.seconds, math.inf if before else found.limit_seconds)
    if apart is None:
        return None
    fault = Fault(reason=Reason.NETWORK_PARTITION, slot=None, message="", fingerprint="partition")
    pod = world.current[apart.alone] if apart.alone is not None else None
    tried = {one.node for one in before if pod is not None and one.slot == pod.slot}
    if pod is None or (tried and (pod.node not in tried or not world.free_nodes)):
        # If moving the pod did not help or is not possible, no single node is blamed.
        names = " and ".join(f"{one.name} (node {one.node})" for one in map(world.current.__getitem__, apart.slots))
        return replace(fault, nodes=2, message=f"{said} Pods {names} cannot reach each other.")
    message = f"{said} Pod {pod.name} (node {pod.node}) is connected to the operator, but its peers cannot reach it."
    return replace(fault, slot=pod.slot, node=pod.node, message=message)


def _fault(world: World, said: str, verdict: hang_attribution.Culprit | None) -> Fault:
    if verdict is None or verdict.rank is None:
        why = verdict.why if verdict is not None else "No suspect rank was identified."
        fingerprint = f"Hang/{verdict.place if verdict is not None else 'unknown'}"
        return Fault(reason=Reason.HANG, slot=None, message=join_sentences(said, why), fingerprint=fingerprint)
    slot = verdict.rank // world.job.spec.ranks_per_node
    pod = world.current[slot]
    return Fault(
        reason=Reason.HANG,
        slot=slot,
        rank=verdict.rank,
        node=pod.node,
        message=join_sentences(said, f"Rank {verdict.rank} ({pod.place}) is blocking the other ranks: {verdict.why}"),
        fingerprint=f"Hang/{verdict.place}",
    )
