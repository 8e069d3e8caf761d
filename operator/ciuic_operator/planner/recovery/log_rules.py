"""Restarts or fails a job when a log rule matches a line, or when an expected line does not appear in time."""

from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import BUILTIN_RULES, LogAction
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.status import seconds_since
from ciuic_operator.diagnosis.faults import DISRUPTIONS, Fault, find_faults
from ciuic_operator.diagnosis.heartbeats import find_lost_pods
from ciuic_operator.diagnosis.log_rules import Finding, find_matches, find_missing_lines, requires_action

from .failure_policy import MISSED_HEARTBEAT_SECONDS, fail_without_retry, restart_or_fail
from .hang import collect_diagnostics, select_diagnostics_uri, wait_for_diagnostics


def apply_fatal_log_rules(world: World) -> Plan | None:
    """Fail the job when a log rule with the action Fail matches.

    Matches are ignored while a pod is lost or evicted, because its peers may then log misleading errors.
    """
    finding = next((finding for finding in find_matches(world) if finding.rule.action is LogAction.FAIL), None)
    if finding is None or _has_another_cause(world):
        return None
    return _apply_action(world, finding)


def _has_another_cause(world: World) -> bool:
    return bool(find_lost_pods(world, MISSED_HEARTBEAT_SECONDS)) or any(
        fault.reason in DISRUPTIONS for fault in find_faults(world)
    )


def apply_log_rules(world: World) -> Plan | None:
    """Apply the first triggered log rule that restarts or fails the job. Matched lines take precedence over missing ones."""
    matched = next((finding for finding in find_matches(world) if requires_action(world.job, finding)), None)
    if matched is not None and not _has_another_cause(world):
        return _apply_action(world, matched)
    missing = next((finding for finding in find_missing_lines(world) if requires_action(world.job, finding)), None)
    return _apply_action(world, missing) if missing is not None else None


def _apply_action(world: World, finding: Finding) -> Plan:
    status, uri, known_seconds = world.job.status, None, 0.0
    if finding.rule.expects_line or finding.rule in BUILTIN_RULES:
        status, diagnostics = collect_diagnostics(world)
        if diagnostics is None:
            return wait_for_diagnostics(world, status, finding.message)
        uri, known_seconds = (
            select_diagnostics_uri(diagnostics, finding.slot),
            seconds_since(status.diagnostics_request_time, world.now),
        )
    pod = world.current_pods.get(finding.slot) if finding.slot is not None else None
    fault = Fault(
        reason=Reason.LOG_RULE_TRIGGERED,
        slot=finding.slot,
        rank=finding.rank,
        node=pod.node if pod is not None else None,
        cause=finding.message,
        fingerprint=f"{Reason.LOG_RULE_TRIGGERED}/{finding.rule.name}",
        kind=finding.kind,
        seconds_ago=finding.seconds_ago,
        reported_seconds_ago=known_seconds,
        diagnostics_uri=uri,
    )
    if finding.rule.action is LogAction.FAIL:
        note = "The job is not restarted because the rule's action is Fail."
        return fail_without_retry(world.with_status(status), fault, note)
    return restart_or_fail(world, status, fault)
