"""Immutable models of an alert and of a message that batches several alerts."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from itertools import zip_longest

from ciuic_api.reasons import Alerting, Reason, Severity
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.resume import ResumeResult

FINISHED_JOB_LIFETIME = timedelta(hours=24)
"""The open alerts of a finished job, such as Failed, end in Alertmanager this long after the job."""


@dataclass(frozen=True, kw_only=True)
class Alert:
    kind: AlertKind | Reason
    """A lifecycle event, or the reason of a warning."""
    resolved: bool = False
    """Whether this alert resolves an earlier alert of the same kind."""
    quiet: bool = False
    """Whether this resolution is only sent to Alertmanager, which keeps alerts firing until they are resolved."""
    is_local: bool = False
    """Whether the job runs without a cluster, so that other commands apply to it."""
    job_uid: str
    namespace: str
    job: str
    at: datetime
    reason: str
    cause: str | None
    """The cause of the alert. It can contain untrusted text such as exceptions, image names and store responses."""
    remedy: str | None = None
    signature: str | None = None
    """The name of the known error, if the alert is about a failure."""
    attempt: int
    restarts: int
    slot: int | None = None
    rank: int | None = None
    node: str | None = None
    diagnostics_uri: str | None = None
    """The location of the ranks' stack traces and last log lines."""
    step: int | None = None
    """The highest completed training step, or None if it is unknown."""
    is_step_approximate: bool = False
    resume: ResumeResult | None = None
    """Whether a recovered job has continued from its checkpoint."""
    checkpoint_step: int | None = None
    """The step of the checkpoint that the job resumed from or could resume from."""
    seconds: int | None = None
    """The duration of the recovery, or of the whole job if it has finished. A recovery without a step has none."""

    @property
    def severity(self) -> Severity:
        if self.resolved or self.kind in (AlertKind.RECOVERED, AlertKind.COMPLETE):
            return Severity.INFO
        if isinstance(self.kind, Reason):
            return self.kind.entry.severity
        return Severity.CRITICAL if self.kind is AlertKind.FAILED else Severity.WARNING

    @property
    def is_resolvable(self) -> bool:
        """Whether a later alert of the same kind resolves this one."""
        if isinstance(self.kind, Reason):
            return self.kind.entry.alert is not Alerting.ONCE
        return self.kind in (AlertKind.RESTARTING, AlertKind.WAITING, AlertKind.FAILED)

    @property
    def is_open(self) -> bool:
        return self.is_resolvable and not self.resolved

    @property
    def lost_steps(self) -> int | None:
        if self.step is None or self.checkpoint_step is None:
            return None
        return max(0, self.step - self.checkpoint_step)


@dataclass(frozen=True, kw_only=True)
class Message:
    """A batch of alerts that is sent to one receiver in one request."""

    receiver: str
    language: str
    alerts: tuple[Alert, ...]
    dropped: int = 0
    """The number of earlier alerts for this receiver that were dropped without being delivered."""

    @cached_property
    def display_order(self) -> Sequence[Alert]:
        """The alerts are listed round-robin by namespace, and most severe first within each namespace."""
        severities = list(Severity)
        by_namespace: dict[str, list[Alert]] = {}
        for alert in sorted(self.alerts, key=lambda alert: (severities.index(alert.severity), alert.at)):
            by_namespace.setdefault(alert.namespace, []).append(alert)
        return [alert for turn in zip_longest(*by_namespace.values()) for alert in turn if alert is not None]
