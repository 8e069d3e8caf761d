"""Decides which reports an agent sends, and which of them make the operator plan.

While a job is plainly healthy, its directives allow the agents to be quiet. A quiet agent still builds a report every
second, but sends it only if something has changed, or as a keepalive. An agent whose report is not steady sends every
one. The operator then withdraws the permission for the whole job, and all agents report at once. See
docs/design/control-loop.md.
"""

import math
from dataclasses import dataclass

from msgspec.structs import replace

from ciuic_api.reasons import Reason

from .messages import DELETION_CONFIRMATION_SECONDS, REPORT_INTERVAL_SECONDS, AgentState, Directive, Report

HEARTBEAT_TIMEOUT_SECONDS = 10.0
MAX_QUIET_SECONDS = 30.0
SUMMARIES_PER_KEEPALIVE = 5
MAX_SUMMARY_SECONDS = DELETION_CONFIRMATION_SECONDS - 1
"""Slot 0 and the pod with the metrics report more often. The answers also allow slot 0 to delete old checkpoints."""
SPEED_TOLERANCE = 0.1
"""A rank's compute time has changed if it differs by more than this fraction from the reported one."""


def extract_triggers(report: Report) -> tuple[object, ...]:
    """Return the report fields whose changes trigger an immediate reconcile. Steps and phases are only polled."""
    failure = report.failure
    return (
        report.boot,
        report.attempt,
        report.state,
        [(rank.rank, rank.exit_code) for rank in report.ranks],
        None if failure is None else (failure.reason, failure.rank, failure.exit_code, failure.message),
        report.launch,
        report.checkpoint_use and report.checkpoint_use.resume,
        report.is_collecting,
        report.handoff_slot,
        report.importing,
        report.fork_point,
        report.run,
        report.restore_failed,
        report.preflight,
        report.preparation and (report.preparation.message, report.preparation.problem),
        report.rendezvous,
        report.listener,
        [peer.incarnation for peer in report.peers if peer.unreachable_seconds >= HEARTBEAT_TIMEOUT_SECONDS],
        # The first completed step of an attempt ends a recovery.
        report.metrics is None,
        not report.logged_losses,
        report.upload.committed,
        report.upload.failing_seconds > 0,
        report.uploads_done,
        report.must_record_completion,
        report.publication and report.publication.is_done,
        report.diagnostics,
        report.gpu_faults,
        report.rollback,
        report.divergence and (report.divergence.cause, report.divergence.would_be_fatal),
        report.terminating,
        # The text of a warning contains numbers that can change with every step.
        [warning.reason for warning in report.warnings],
        [(observation.name, observation.seen_seconds_ago is None, observation.stopped) for observation in report.log],
    )


def _have_snapshots_changed(before: Report, after: Report) -> bool:
    return (
        before.local_checkpoints != after.local_checkpoints or before.replica_checkpoints != after.replica_checkpoints
    )


def has_speed_changed(before: Report, after: Report) -> bool:
    for old, new in zip(before.ranks, after.ranks, strict=False):
        if abs(new.compute_seconds - old.compute_seconds) > SPEED_TOLERANCE * old.compute_seconds:
            return True
    return False


def is_steady(report: Report, idle_limit_seconds: float) -> bool:
    """Return whether all ranks have been active within the limit, and the report has nothing that a timeout is measured
    from."""
    if report.state is not AgentState.RUNNING or report.terminating or not report.ranks:
        return False
    if report.failure or report.gpu_faults or report.rollback or (report.divergence and report.divergence.cause):
        return False
    if report.upload.failing_seconds or report.replication_failing_seconds:
        return False
    if report.list_agent_warnings(Reason.VOLUME_BLOCKED):
        return False
    for rank in report.ranks:
        if rank.exit_code is not None or rank.stopped or rank.main_thread_ended:
            return False
        if rank.stalled_seconds >= idle_limit_seconds or rank.no_output_seconds >= idle_limit_seconds:
            return False
    return not any(peer.unreachable_seconds for peer in report.peers)


def needs_pass(before: Report, after: Report, idle_limit_seconds: float) -> bool:
    """Return whether the operator must plan now. The limit is that of the pod's current directive."""
    if extract_triggers(before) != extract_triggers(after):
        return True
    if not idle_limit_seconds:
        return _have_snapshots_changed(before, after)
    return not after.quiet_seconds and not is_steady(after, idle_limit_seconds)


@dataclass
class ReportFilter:
    """The agent's choice of the reports that it sends on one connection."""

    directive: Directive | None = None
    sent: Report | None = None
    sent_at: float = 0.0

    @property
    def quiet_seconds(self) -> float:
        """Return the time for which the last report has announced silence."""
        return 0.0 if self.sent is None else self.sent.quiet_seconds

    def follow(self, directive: Directive) -> bool:
        """Take note of a directive, and return whether it calls for an immediate report."""
        self.directive = directive
        return bool(self.quiet_seconds) and not directive.idle_limit_seconds

    def select(self, report: Report, now: float, *, is_urgent: bool = False) -> Report | None:
        """Return the report with the time until the next keepalive, or None if it need not be sent."""
        seconds = self._choose_quiet_seconds(report)
        sent = self.sent
        is_due = is_urgent or now - self.sent_at >= seconds - REPORT_INTERVAL_SECONDS / 2
        if not is_due and sent is not None and sent.quiet_seconds == seconds and not _has_changed(sent, report):
            return None
        self.sent = replace(report, quiet_seconds=seconds)
        self.sent_at = now
        return self.sent

    def _choose_quiet_seconds(self, report: Report) -> float:
        directive = self.directive
        if directive is None or not is_steady(report, directive.idle_limit_seconds):
            return 0.0
        if directive.slot == 0 or report.metrics is not None:
            return min(math.ceil(directive.quiet_seconds / SUMMARIES_PER_KEEPALIVE), MAX_SUMMARY_SECONDS)
        return directive.quiet_seconds


def _has_changed(before: Report, after: Report) -> bool:
    if extract_triggers(before) != extract_triggers(after):
        return True
    return _have_snapshots_changed(before, after) or has_speed_changed(before, after)
