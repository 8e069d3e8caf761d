"""These pure functions evaluate a job's log rules against the log lines that agents report.

One report proves that a line was printed. Proving that an expected line is missing requires recent reports from all
pods.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import BUILTIN_RULES, LogAction, LogRule, find_rule_errors
from ciuic_api.spec.patterns import list_group_names
from ciuic_api.spec.watchdog import Detector
from ciuic_api.wire.messages import AgentState, LogObservation, Report
from ciuic_operator.model.status import find_warning
from ciuic_operator.model.world import Job, World

MIN_STALL_SECONDS = 20.0
"""A built-in log rule triggers only if the rank has stalled for this many seconds after printing the matching line."""
STALL_WINDOW_SECONDS = 30.0
"""A stall that begins within this many seconds of a log line is attributed to that line.

The window exceeds the minimum stall time because collecting stack traces can produce output, which resets the stall
timer.
"""


@dataclass(frozen=True, kw_only=True)
class LogMatch:
    rule: LogRule
    message: str
    slot: int | None
    rank: int | None
    seconds_ago: float
    observation: LogObservation | None = None
    """The matching line, or None if the finding is a missing one."""

    @property
    def key(self) -> str:
        """Return the identifier of this finding in the LogRuleTriggered warning."""
        return self.rule.name if self.rank is None else f"{self.rule.name}/{self.rank}"


def get_active_rules(job: Job) -> tuple[LogRule, ...]:
    """Return the job's valid log rules, followed by the built-in rules that they do not override by name."""
    if not job.watchdog:
        return ()
    errors = find_rule_errors(job.watchdog_config.log_rules)
    custom = tuple(rule for rule in job.watchdog_config.log_rules if rule.name not in errors)
    return custom + tuple(rule for rule in BUILTIN_RULES if rule.name not in {item.name for item in custom})


def requires_action(job: Job, finding: LogMatch) -> bool:
    """Return whether a triggered log rule restarts or fails the job instead of only producing a warning."""
    if finding.rule.action is LogAction.RESTART:
        return job.watchdog_config.restarts_on(Detector.LOG_RULE)
    return finding.rule.action is LogAction.FAIL


def find_matches(world: World) -> Iterator[LogMatch]:
    """Yield one matching log line per rule: the one already reported in the job's warning, or else the oldest."""
    reports = _select_reports(world, AgentState.RUNNING, AgentState.EXITED)
    if not reports:
        return
    warning = find_warning(world.job.status, Reason.LOG_RULE_TRIGGERED)
    reported = warning.findings if warning is not None else ()
    for rule in get_active_rules(world.job):
        if rule.expects_line or rule.action is LogAction.RECORD:
            continue
        findings = list(_match_rule(world, rule, reports))
        if findings:
            # Ranks often print the same line together, so which one appears oldest can change between reports.
            yield max(findings, key=lambda item: (item.key in reported, item.seconds_ago))


def _match_rule(world: World, rule: LogRule, reports: dict[int, Report]) -> Iterator[LogMatch]:
    """Yield the lines that trigger a rule. Those of a rank that has since exited successfully do not."""
    hint = ""
    # The default action is Restart, which surprises a user who only wants metrics.
    if rule.action is LogAction.RESTART and list_group_names(rule.pattern):
        hint = " (to only record its metrics, set action: Record)"
    for slot, report in reports.items():
        for observation in report.log:
            if not _matches_rule(rule, observation) or observation.seen_seconds_ago is None:
                continue
            if any(rank.rank == observation.rank and rank.exit_code == 0 for rank in report.ranks):
                continue
            if rule in BUILTIN_RULES and not _is_stalled_since_line(world, report, observation):
                continue
            yield LogMatch(
                rule=rule,
                message=f"rank {observation.rank} triggered log rule {rule.name}{hint}: {observation.line}",
                slot=slot,
                rank=observation.rank,
                observation=observation,
                seconds_ago=observation.first_seconds_ago + world.slot_agents[slot].heartbeat_age_seconds,
            )


def find_missing_lines(world: World) -> Iterator[LogMatch]:
    """Yield a finding for each log rule whose expected line was not printed in time."""
    reports = _select_reports(world, AgentState.RUNNING)
    if len(reports) < world.job.nodes:
        return
    if not all(world.slot_agents[slot].fresh for slot in reports):
        return
    for rule in get_active_rules(world.job):
        observations = [item for report in reports.values() for item in report.log if _matches_rule(rule, item)]
        if not rule.expects_line or len(observations) < len(reports) or any(item.stopped for item in observations):
            continue
        newest = min(
            (item.seen_seconds_ago for item in observations if item.seen_seconds_ago is not None), default=None
        )
        watched = min(item.watched_seconds for item in observations)
        if newest is None and rule.expect_within_seconds is not None and watched > rule.expect_within_seconds:
            message = (
                f"no rank printed a line matching log rule {rule.name} within {rule.expect_within_seconds} s"
                " (expectWithinSeconds) of starting"
            )
            yield LogMatch(rule=rule, message=message, slot=None, rank=None, seconds_ago=watched)
        if newest is not None and rule.recur_every_seconds is not None and newest > rule.recur_every_seconds:
            message = (
                f"no rank printed a line matching log rule {rule.name} for more than {rule.recur_every_seconds} s"
                " (recurEverySeconds)"
            )
            yield LogMatch(rule=rule, message=message, slot=None, rank=None, seconds_ago=newest)


def _matches_rule(rule: LogRule, observation: LogObservation) -> bool:
    """Return whether an agent's log observation used the rule's current pattern."""
    return observation.name == rule.name and observation.pattern == rule.pattern


def _select_reports(world: World, *states: AgentState) -> dict[int, Report]:
    """Return the current attempt's reports that have log observations and one of the given agent states, keyed by
    slot."""
    status = world.job.status
    if not status.ranks_started:
        return {}
    return {
        slot: report
        for slot, report in world.log_reports.items()
        if report.attempt == status.attempt and report.state in states
    }


def _is_stalled_since_line(world: World, report: Report, observation: LogObservation) -> bool:
    """Return whether a rank has been stalled since it printed the matching log line.

    A rank that does not report progress may log rarely, so it counts as stalled only if all ranks stopped logging then.
    """
    rank = next((item for item in report.ranks if item.rank == observation.rank and item.exit_code is None), None)
    if rank is None or observation.first_seconds_ago < MIN_STALL_SECONDS:
        return False
    line_seconds_ago = observation.seen_seconds_ago or 0.0
    stall_durations = (rank.stalled_seconds, world.inactive_seconds)
    return any(
        seconds >= MIN_STALL_SECONDS and line_seconds_ago - seconds <= STALL_WINDOW_SECONDS
        for seconds in stall_durations
    )
