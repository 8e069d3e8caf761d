"""These pure functions evaluate a job's log rules against the log lines that agents report.

One report proves that a line was printed. Proving that an expected line is missing requires recent reports from all pods.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ciuic_api.conditions import ConditionKind
from ciuic_api.spec.log_rules import BUILTIN_RULES, LogAction, LogRule
from ciuic_api.spec.watchdog import WatchdogMode
from ciuic_api.wire.messages import AgentState, FailureKind, LogObservation, Report
from ciuic_operator.core.model import Job, World

SETTLED_SECONDS = 20.0
"""A built-in log rule triggers only if the rank has stalled for this many seconds after printing the matching line."""
WITH_LINE_SECONDS = 30.0
"""A stall that begins within this many seconds of a log line is attributed to that line.

The window exceeds the minimum stall time because collecting stack traces can produce output, which resets the stall timer.
"""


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
        """Return the identifier of this finding in the LogRuleTriggered condition."""
        return self.rule.name if self.rank is None else f"{self.rule.name}/{self.rank}"


def followed(job: Job) -> tuple[LogRule, ...]:
    """Return the job's valid log rules, followed by the built-in rules that they do not override by name."""
    if not job.watchdog:
        return ()
    own = tuple(rule for rule in job.watching.log_rules if rule.pattern_error is None)
    return own + tuple(rule for rule in BUILTIN_RULES if rule.name not in {one.name for one in own})


def acts(job: Job, finding: Finding) -> bool:
    """Return whether a triggered log rule restarts or fails the job instead of only producing a warning."""
    if finding.rule.action is LogAction.RESTART:
        return job.watching.mode is WatchdogMode.RESTART
    return finding.rule.action is LogAction.FAIL


def said(world: World) -> Iterator[Finding]:
    """Yield one matching log line per rule: the one already reported in the job's condition, or else the oldest."""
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
                message=f"rank {seen.rank} ({world.current[slot].place}) triggered log rule {rule.name}: {seen.line}",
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
            # Ranks often print the same line together, so which one appears oldest can change between reports.
            yield max(found, key=lambda one: (one.key in reported, one.seconds_ago))


def unsaid(world: World) -> Iterator[Finding]:
    """Yield a finding for each log rule whose expected line was not printed in time."""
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
                f"no rank printed a line matching log rule {rule.name} within {rule.expect_within_seconds} s"
                " (expectWithinSeconds) of starting"
            )
            yield Finding(rule=rule, message=message, slot=None, rank=None, seconds_ago=watched)
        if newest is not None and rule.recur_every_seconds is not None and newest > rule.recur_every_seconds:
            message = (
                f"no rank printed a line matching log rule {rule.name} for more than {rule.recur_every_seconds} s"
                " (recurEverySeconds)"
            )
            yield Finding(rule=rule, message=message, slot=None, rank=None, seconds_ago=newest)


def _is_of(rule: LogRule, seen: LogObservation) -> bool:
    """Return whether an agent's log observation used the rule's current pattern. Older agents do not report the pattern."""
    return seen.name == rule.name and seen.pattern in ("", rule.pattern)


def _reports(world: World, *states: AgentState) -> dict[int, Report]:
    """Return the current attempt's reports that have log observations and one of the given agent states, keyed by slot."""
    status = world.job.status
    if not status.ranks_started:
        return {}
    return {
        slot: report
        for slot, report in world.speaking.items()
        if report.attempt == status.attempt and report.state in states
    }


def _stands_still(world: World, report: Report, seen: LogObservation) -> bool:
    """Return whether a rank has been stalled since it printed the matching log line.

    A rank that does not report progress may log rarely, so it counts as stalled only if all ranks stopped logging then.
    """
    rank = next((one for one in report.ranks if one.rank == seen.rank and one.exit_code is None), None)
    if rank is None or seen.first_seconds_ago < SETTLED_SECONDS:
        return False
    line_seconds_ago = seen.seen_seconds_ago or 0.0
    still = (rank.stalled_seconds, world.quiet_seconds)
    return any(seconds >= SETTLED_SECONDS and line_seconds_ago - seconds <= WITH_LINE_SECONDS for seconds in still)
