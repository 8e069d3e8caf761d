"""Remembers the newest state of each alert for Alertmanager, which expects its clients to repeat them.

Alertmanager stores no alerts, and its replicas do not share them. Repeating restores them after its restart, and
reaches all replicas behind one address in time. An alert that is no longer repeated expires there.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ciuic_api.reasons import Reason, Severity
from ciuic_api.spec.alerts import AlertKind

from .model import Alert
from .queue import WAITING_DELAY_SECONDS

INTERVAL_SECONDS = 30.0
BRIEF_SECONDS = 300.0
"""Resolutions and good news are repeated for this long."""
ONE_SHOT_SECONDS = 3000.0
"""Warnings that have no resolution are repeated for this long, so that they end after an hour."""
MAX_ALERTS_PER_NAMESPACE = 1000
"""Alerts outlive their jobs, so a quota on jobs does not limit them."""


@dataclass(frozen=True)
class _Entry:
    alert: Alert
    starts_at: float
    ends_at: float


class RepeatedAlerts:
    """Holds one alert for each namespace, job name and kind, because Alertmanager identifies alerts by these."""

    def __init__(self) -> None:
        self._namespaces: dict[str, dict[tuple[str, AlertKind | Reason], _Entry]] = {}

    def put(self, alert: Alert, now: float) -> None:
        entries = self._namespaces.setdefault(alert.namespace, {})
        previous = entries.get((alert.job, alert.kind))
        starts_at = now + (WAITING_DELAY_SECONDS if alert.kind is AlertKind.WAITING and not alert.resolved else 0.0)
        if previous is not None and previous.alert.is_open:
            if alert.resolved and alert.job_uid != previous.alert.job_uid:
                return  # A deleted job must not resolve the alert of the job that has taken its name.
            starts_at = min(starts_at, previous.starts_at)
        entries[alert.job, alert.kind] = _Entry(alert, starts_at, now + _choose_duration(alert))
        if len(entries) > MAX_ALERTS_PER_NAMESPACE:
            del entries[min(entries, key=lambda key: entries[key].ends_at)]

    def set_open(self, namespace: str, job: str, alerts: Sequence[Alert], now: float, seconds: float) -> None:
        """Make `alerts` the only open alerts of a job, for at most `seconds`. Known ones keep their text."""
        entries = self._namespaces.setdefault(namespace, {})
        for alert in alerts:
            known = entries.get((job, alert.kind))
            if seconds > 0 and (known is None or not known.alert.is_open):
                self.put(alert, now)
        kinds = {alert.kind for alert in alerts}
        for (name, kind), entry in list(entries.items()):
            if name == job and entry.alert.is_open:
                if kind in kinds:
                    entries[name, kind] = replace(entry, ends_at=now + seconds)
                else:
                    del entries[name, kind]

    def take(self, now: float) -> list[Alert]:
        """Return the alerts to repeat now, and forget those that have ended."""
        for namespace, entries in list(self._namespaces.items()):
            self._namespaces[namespace] = {key: entry for key, entry in entries.items() if entry.ends_at > now}
            if not self._namespaces[namespace]:
                del self._namespaces[namespace]
        remaining = (entry for entries in self._namespaces.values() for entry in entries.values())
        return [entry.alert for entry in remaining if entry.starts_at <= now]


def _choose_duration(alert: Alert) -> float:
    if alert.is_open:
        return math.inf
    return BRIEF_SECONDS if alert.severity is Severity.INFO else ONE_SHOT_SECONDS
