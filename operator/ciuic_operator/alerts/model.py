"""What goes from `raising` to `formats`: one alert, and one message of several. Frozen values."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from itertools import zip_longest

from ciuic_api.spec.alerts import AlertKind


class Severity(enum.StrEnum):
    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"


@dataclass(frozen=True, kw_only=True)
class Alert:
    kind: AlertKind
    resolved: bool = False
    """What an earlier alert of this kind said has ended."""
    quiet: bool = False
    """Such an end is no news: only receivers hear of it that keep an alert until it ends."""
    job_uid: str
    namespace: str
    job: str
    at: datetime
    reason: str
    message: str
    """Written by the operator, but holds words of users: exceptions, image names, a scheduler's or store's answer."""
    attempt: int
    restarts: int
    slot: int | None = None
    rank: int | None = None
    node: str | None = None
    diagnostics_uri: str | None = None
    """Where stacks and last lines are kept."""
    step: int | None = None
    """Highest completed step; None where steps are not known."""
    checkpoint_step: int | None = None
    """The step that the job goes on from, or could go on from."""
    seconds: int | None = None
    """How long the recovery, or the whole job, took."""

    @property
    def severity(self) -> Severity:
        if self.resolved or self.kind in (AlertKind.RECOVERED, AlertKind.COMPLETE):
            return Severity.INFO
        return Severity.CRITICAL if self.kind is AlertKind.FAILED else Severity.WARNING

    @property
    def lost_steps(self) -> int | None:
        if self.step is None or self.checkpoint_step is None:
            return None
        return max(0, self.step - self.checkpoint_step)


@dataclass(frozen=True, kw_only=True)
class Message:
    """What one receiver is told at once."""

    receiver: str
    language: str
    alerts: tuple[Alert, ...]
    dropped: int = 0
    """Alerts that this receiver should have had before and never gets."""

    @cached_property
    def display_order(self) -> Sequence[Alert]:
        """The alerts are listed round-robin by namespace, and most severe first within each namespace."""
        severities = list(Severity)
        by_namespace: dict[str, list[Alert]] = {}
        for alert in sorted(self.alerts, key=lambda alert: (severities.index(alert.severity), alert.at)):
            by_namespace.setdefault(alert.namespace, []).append(alert)
        return [alert for turn in zip_longest(*by_namespace.values()) for alert in turn if alert is not None]
