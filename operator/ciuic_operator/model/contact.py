"""Measures the heartbeat age of an agent that may be quiet.

A quiet agent has promised to report every change, so its silence says that its last report still holds. Its heartbeat
age therefore stops at the longest usual report interval. It grows again once the keepalive is overdue or the operator
has asked for a report. The age never exceeds the real silence, so no timeout can pass earlier than it would with
reports at the full rate.
"""

from dataclasses import dataclass

from ciuic_api.wire.messages import MAX_REPORT_INTERVAL_SECONDS, Report
from ciuic_api.wire.pacing import MAX_QUIET_SECONDS

from .world import MAX_REPORT_AGE_SECONDS, Agent


@dataclass(slots=True)
class Contact:
    """The latest report of an agent. Times are monotonic seconds."""

    report: Report
    heard_at: float
    stable_since: float
    quiet_until: float

    @staticmethod
    def begin(report: Report, now: float) -> "Contact":
        return Contact(report, now, now, now)

    def measure_age_seconds(self, now: float) -> float:
        overdue_seconds = max(0.0, now - self.quiet_until)
        return max(0.0, min(now - self.heard_at, MAX_REPORT_INTERVAL_SECONDS + overdue_seconds))

    def record(self, report: Report, now: float, *, may_be_quiet: bool) -> None:
        if self.measure_age_seconds(now) > MAX_REPORT_AGE_SECONDS:
            self.stable_since = now
        self.report = report
        self.heard_at = now
        self.quiet_until = now
        if may_be_quiet:
            self.quiet_until += min(report.quiet_seconds, MAX_QUIET_SECONDS)

    def end_quiet(self, now: float) -> None:
        self.quiet_until = min(self.quiet_until, now)

    def record_disconnect(self, now: float) -> None:
        """The end of a quiet agent's connection takes the place of its last heartbeat."""
        if now < self.quiet_until:
            self.heard_at = self.quiet_until = now

    def describe(self, pod_uid: str, now: float, *, connected: bool) -> Agent:
        return Agent(
            pod_uid=pod_uid,
            report=self.report,
            connected=connected,
            heartbeat_age_seconds=self.measure_age_seconds(now),
            stable_seconds=max(0.0, now - self.stable_since),
        )
