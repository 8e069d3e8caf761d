"""What the lines of the ranks say against the job's log rules. Pure; the planner decides what follows from it.

A line is an agent's own report. That none came is known only of fresh reports of every slot.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ciuic_api.conditions import ConditionKind
from ciuic_api.spec.log_rules import BUILTIN_RULES, LogAction, LogRule
from ciuic_api.spec.watchdog import WatchdogMode
from ciuic_api.wire.messages import AgentState, FailureKind, LogObservation, Report
from ciuic_operator.core.model import Job, World

SETTLED_SECONDS = 20.0
"""A shipped rule counts when the rank has stood still for so long since its line."""
WITH_LINE_SECONDS = 30.0
"""A standstill that began so soon after the line began with it. More than the above: something may be printed just as stacks are
collected, and the standstill then counts anew."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    rule: LogRule
    message: str
    slot: int | None
    rank: int | None
    seconds_ago: float
    kind: FailureKind = FailureKind.OTHER

    @property
    def key(self) -> str:
        """The identifier of this finding in the LogRuleTriggered condition."""
        return self.rule.name if self.rank is None else f"{self.rule.name}/{self.rank}"


def followed(job: Job) -> tuple[LogRule, ...]:
    """The job's own, and the shipped ones whose names it does not take."""
    if not job.watchdog:
        return ()
    own = tuple(rule for rule in job.watching.log_rules if rule.pattern_error is None)
    return own + tuple(rule for rule in BUILTIN_RULES if rule.name not in {one.name for one in own})


def acts(job: Job, finding: Finding) -> bool:
    """Whether something is done about it; else it is only told."""
    if finding.rule.action is LogAction.RESTART:
        return job.watching.mode is WatchdogMode.RESTART
    return finding.rule.action is LogAction.FAIL


def said(world: World) -> Iterator[Finding]:
    """Lines that are faults: of each rule the one that the job's condition names, or else the oldest."""
    reports = _reports(world, AgentState.RUNNING, AgentState.EXITED)
    reported = next(
        (one.findings for one in world.job.status.conditions if one.type == ConditionKind.LOG_RULE_TRIGGERED), ()
    )
    for rule in followed(world.job) if reports else ():
        if rule.expects_line:
            continue
        found = [
            Finding(
                rule=rule,
                message=f"rank {seen.rank} ({world.current[slot].place}) printed what log rule {rule.name} looks for: {seen.line}",
                slot=slot,
                rank=seen.rank,
                kind=seen.kind,
                seconds_ago=seen.first_seconds_ago + world.heard[slot].heard_seconds_ago,
            )
            for slot, report in reports.items()
            for seen in report.log
            if _is_of(rule, seen) and seen.seen_seconds_ago is not None
            if not any(rank.rank == seen.rank and rank.exit_code == 0 for rank in report.ranks)
            if rule not in BUILTIN_RULES or _stands_still(world, report, seen)
        ]
        if found:
            # Ranks print the same line at the same moment: which of them was first differs from report to report.
            yield max(found, key=lambda one: (one.key in reported, one.seconds_ago))


def unsaid(world: World) -> Iterator[Finding]:
    """Lines that were to come and did not."""
    reports = _reports(world, AgentState.RUNNING)
    if len(reports) < world.job.spec.nodes:
        return
    if not all(world.heard[slot].fresh for slot in reports):
        return
    for rule in followed(world.job):
        seen = [one for report in reports.values() for one in report.log if _is_of(rule, one)]
        if not rule.expects_line or len(seen) < len(reports) or any(one.stopped for one in seen):
            continue
        newest = min((one.seen_seconds_ago for one in seen if one.seen_seconds_ago is not None), default=None)
        watched = min(one.watched_seconds for one in seen)
        if newest is None and rule.expect_within_seconds is not None and watched > rule.expect_within_seconds:
            message = (
                f"no rank has printed what log rule {rule.name} looks for within {rule.expect_within_seconds} s"
                " (expectWithinSeconds) of its start"
            )
            yield Finding(rule=rule, message=message, slot=None, rank=None, seconds_ago=watched)
        if newest is not None and rule.recur_every_seconds is not None and newest > rule.recur_every_seconds:
            message = (
                f"for more than {rule.recur_every_seconds} s (recurEverySeconds) no rank has printed what log rule"
                f" {rule.name} looks for"
            )
            yield Finding(rule=rule, message=message, slot=None, rank=None, seconds_ago=newest)


def _is_of(rule: LogRule, seen: LogObservation) -> bool:
    """As it is now: its agent may not have heard of a change yet. One of an older version does not say what it looks for."""
    return seen.name == rule.name and seen.pattern in ("", rule.pattern)


def _reports(world: World, *states: AgentState) -> dict[int, Report]:
    """By slot, of ranks of this attempt."""
    status = world.job.status
    if not status.ranks_started:
        return {}
    return {
        slot: report
        for slot, report in world.speaking.items()
        if report.attempt == status.attempt and report.state in states
    }


def _stands_still(world: World, report: Report, seen: LogObservation) -> bool:
    """Of the rank that printed the line, and since then: who went on after it stands still for another reason. One that does not
    tell whether it moves may print seldom, or only this: it stands still when the whole job fell silent with the line."""
    rank = next((one for one in report.ranks if one.rank == seen.rank and one.exit_code is None), None)
    if rank is None or seen.first_seconds_ago < SETTLED_SECONDS:
        return False
    line_seconds_ago = seen.seen_seconds_ago or 0.0
    still = (rank.stalled_seconds, world.quiet_seconds)
    return any(seconds >= SETTLED_SECONDS and line_seconds_ago - seconds <= WITH_LINE_SECONDS for seconds in still)
