"""Pure functions that describe a job's failures and stalls with the stack traces and output that its agents reported.

Everything in a report is untrusted, so all lists and texts are truncated.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from ciuic_api.reasons import Reason
from ciuic_api.records import EarlierStall, Evidence, Failures, Incident, RankLines
from ciuic_api.stacks import group_stacks
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import MAX_INSPECTED_PROCESSES, Diagnostics
from ciuic_operator.model.status import find_warning, parse_time
from ciuic_operator.model.world import Agent
from ciuic_operator.watchdog.faults import INFERRED_REASONS

MAX_INCIDENTS = 200
DETAILED_INCIDENTS = 8
"""Older incidents lose their evidence, and their cause is shortened."""
SHORT_CAUSE_CHARACTERS = 200
MAX_EARLIER_STALLS = 8
MAX_STACK_GROUPS = 8
MAX_OUTPUT_RANKS = 3


def list_incidents(status: JobStatus) -> list[Incident]:
    """Return the job's last failure and its current stall, if any, without evidence."""
    incidents = []
    if (failure := status.last_failure) is not None:
        time = parse_time(failure.failed_at or failure.at).timestamp()
        incidents.append(Incident(failure.attempt, time, failure.to_json(), is_failure=True))
    stall = find_warning(status, Reason.NO_PROGRESS)
    if stall is not None and (failure is None or failure.attempt < status.attempt):
        time = parse_time(stall.since).timestamp()
        incidents.append(Incident(status.attempt, time, stall.to_json(), is_failure=False))
    return incidents


def select_diagnostics(incident: Incident, request_id: int, agents: Iterable[Agent]) -> list[Diagnostics]:
    """Return the diagnostics that concern an incident. Those of a stall that ended before a crash do not."""
    was_stalled = incident.reason in (*INFERRED_REASONS, Reason.GPU_FAULT, Reason.NO_PROGRESS)
    request_ids = (0, request_id) if was_stalled else (0,)
    return [
        bundle
        for agent in agents
        if (bundle := agent.report.diagnostics) is not None
        and bundle.attempt == incident.attempt
        and bundle.request_id in request_ids
    ]


def build_evidence(bundles: Sequence[Diagnostics], suspect: int | None, ranks_per_node: int) -> Evidence:
    """Group the stack traces, and select the output of the suspect rank and of one rank of each other group."""
    limit = max(ranks_per_node, MAX_INSPECTED_PROCESSES)
    groups = group_stacks((stack for bundle in bundles for stack in bundle.stacks[:limit]), suspect)
    output = {entry.rank: entry.lines for bundle in bundles for entry in bundle.output[:ranks_per_node]}
    candidates = (suspect, *(group.ranks[0] for group in groups if suspect not in group.ranks), *sorted(output))
    shown = [rank for rank in dict.fromkeys(candidates) if rank is not None and rank in output][:MAX_OUTPUT_RANKS]
    # The last group is the largest, and shows what is normal.
    omitted_ranks = sum(len(group.ranks) for group in groups[MAX_STACK_GROUPS - 1 : -1])
    del groups[MAX_STACK_GROUPS - 1 : -1]
    return Evidence(
        stalled=bool(groups),
        pods=len(bundles),
        stacks=tuple(groups),
        omitted_ranks=omitted_ranks,
        output=tuple(RankLines(rank, output[rank]) for rank in shown),
    )


def update_incident(old: Incident | None, new: Incident) -> Incident:
    """Return the newer description of an attempt's incident. Evidence is kept after the pods that sent it are gone."""
    if old is None:
        return new
    new = replace(new, earlier_stalls=_list_earlier_stalls(old, new))
    if old.evidence is None:
        return new
    if not old.is_failure and new.is_failure and new.reason not in (*INFERRED_REASONS, Reason.GPU_FAULT):
        return new  # The evidence belongs to a stall that is unrelated to the failure.
    is_same_subject = (old.rank, old.is_failure) == (new.rank, new.is_failure)
    if new.evidence is None or (is_same_subject and _measure_evidence(old.evidence) > _measure_evidence(new.evidence)):
        return replace(new, evidence=old.evidence)
    return new


def _list_earlier_stalls(old: Incident, new: Incident) -> tuple[EarlierStall, ...]:
    """Return the stalls before an incident. A hang is dated to the last progress, so its own stall is not one."""
    causes = {stall.time: stall.cause for stall in (*old.earlier_stalls, *new.earlier_stalls)}
    if not old.is_failure and old.time < new.time:
        causes[old.time] = _shorten_cause(old)
    return tuple(EarlierStall(time, causes[time]) for time in sorted(causes))[-MAX_EARLIER_STALLS:]


def _measure_evidence(evidence: Evidence) -> tuple[bool, int, int]:
    return evidence.stalled, len(evidence.output), evidence.pods


def extend_failures(stored: Failures, new: Iterable[Incident]) -> Failures:
    """Add or update incidents, and shorten or drop the old ones."""
    by_attempt = {incident.attempt: incident for incident in stored.incidents}
    for incident in new:
        by_attempt[incident.attempt] = update_incident(by_attempt.get(incident.attempt), incident)
    incidents = [by_attempt[attempt] for attempt in sorted(by_attempt)][-MAX_INCIDENTS:]
    older = map(_shorten_incident, incidents[:-DETAILED_INCIDENTS])
    return Failures((*older, *incidents[-DETAILED_INCIDENTS:]))


def _shorten_incident(incident: Incident) -> Incident:
    problem = {key: value for key, value in incident.problem.items() if key not in ("remedy", "diagnosticsURI")}
    problem["cause"] = _shorten_cause(incident)
    return replace(incident, evidence=None, problem=problem)


def _shorten_cause(incident: Incident) -> str:
    return str(incident.problem.get("cause", ""))[:SHORT_CAUSE_CHARACTERS]
