"""A bounded alert queue with batching, rate limiting and retries.

The first alert is delayed by one window so that related alerts, such as a restart and its recovery, share a message.
Messages are also one window apart. That allows 12 per minute, below the limit of 20 in WeCom and DingTalk.
"""

from collections import Counter
from dataclasses import dataclass, replace

from ciuic_api.backoff import backoff_seconds
from ciuic_api.spec.alerts import AlertKind

from .model import Alert

WINDOW_SECONDS = 5.0
WAITING_DELAY_SECONDS = 60.0
"""A Waiting alert is only sent if the job is still blocked after this delay, which gives autoscalers time to act."""
MAX_QUEUED_ALERTS = 200
"""A receiver's queue holds at most this many alerts."""
MAX_AGE_SECONDS = 3600.0
"""Alerts that remain undelivered for this long are dropped."""
BACKOFF_SECONDS = (5.0, 300.0)
"""The initial and maximum retry delay. A longer Retry-After from the server is honored up to MAX_AGE_SECONDS."""
REJECTION_DELAYS_SECONDS = (10.0, 60.0, 180.0, 420.0)
"""An alert is retried after these delays if its rejection may be temporary, as when a bot blocks a busy sender."""


@dataclass(frozen=True)
class Entry:
    alert: Alert
    put_at: float
    due_at: float
    isolated: bool = False
    """The alert was part of a rejected message and is retried without the alerts of other namespaces."""
    rejections: int = 0
    """How often the alert was rejected. If it was, the later alerts of its namespace also wait for `due_at`."""


@dataclass(frozen=True)
class Batch:
    entries: tuple[Entry, ...]
    dropped: int
    """The number of dropped alerts to report in this message."""

    @property
    def alerts(self) -> tuple[Alert, ...]:
        return tuple(entry.alert for entry in self.entries)


def _is_delayed(alert: Alert) -> bool:
    """Return whether the alert is held back because the job may become unblocked without user action."""
    return alert.kind is AlertKind.WAITING and not alert.resolved


def _is_waiting_alert(alert: Alert, job_uid: str, resolved: bool) -> bool:
    return (alert.kind, alert.job_uid, alert.resolved) == (AlertKind.WAITING, job_uid, resolved)


class AlertQueue:
    """Holds the undelivered alerts of one receiver. Every batch taken must be marked as sent, failed or rejected."""

    def __init__(self) -> None:
        self._pending: list[Entry] = []
        self._notified_reasons: dict[str, str] = {}
        """Maps each job's UID to the reason in the last Waiting alert that this receiver got."""
        self._not_before = 0.0
        self._failures = 0
        self._unreported_drops = 0
        self.dropped = 0
        """The total number of alerts that this queue has dropped."""

    def put(self, alert: Alert, now: float) -> None:
        due_at = now + (WAITING_DELAY_SECONDS if _is_delayed(alert) else WINDOW_SECONDS)
        if alert.kind is AlertKind.WAITING:
            notified_reason = self._notified_reasons.get(alert.job_uid)
            firing = self._pop_waiting_alerts(alert.job_uid, resolved=False)
            resolutions = self._pop_waiting_alerts(alert.job_uid, resolved=True)
            current_reason = None if alert.resolved else alert.reason
            if (firing or resolutions) and (notified_reason == current_reason):
                return  # The alerts cancel out, so the receiver's view is already correct.
            if firing and not alert.resolved:  # Only the reason changed, so keep the original due time.
                due_at = firing[0].due_at
        self._pending.append(Entry(alert, now, due_at))
        self._enforce_limit()

    def withdraw(self, job_uid: str) -> None:
        """Cancel the unsent Waiting alert of a job that is no longer blocked."""
        if not any(_is_waiting_alert(entry.alert, job_uid, resolved=True) for entry in self._pending):
            self._notified_reasons.pop(job_uid, None)
        self._pop_waiting_alerts(job_uid, resolved=False)

    def _pop_waiting_alerts(self, job_uid: str, resolved: bool) -> list[Entry]:
        """Remove and return a job's queued Waiting alerts, either the firing or the resolved ones."""
        removed = [entry for entry in self._pending if _is_waiting_alert(entry.alert, job_uid, resolved)]
        self._pending = [entry for entry in self._pending if entry not in removed]
        return removed

    def due_in(self, now: float) -> float | None:
        """Return the seconds until the next message is due, or None if no alerts are queued."""
        if not self._pending:
            return None
        holds = self._find_holds()
        due_at = min(max(entry.due_at, holds.get(entry.alert.namespace, 0.0)) for entry in self._pending)
        return max(0.0, self._not_before - now, due_at - now)

    def _find_holds(self) -> dict[str, float]:
        """Return when each namespace with a rejected alert may send again."""
        return {entry.alert.namespace: entry.due_at for entry in self._pending if entry.rejections}

    def take(self, now: float, *, last: bool = False) -> Batch:
        """Remove and return the alerts for the next message. With `last`, nothing is held back."""
        unexpired = [entry for entry in self._pending if now - entry.put_at <= MAX_AGE_SECONDS]
        self._drop(len(self._pending) - len(unexpired))
        held = {namespace for namespace, due_at in self._find_holds().items() if due_at > now}
        retried_namespace = next((entry.alert.namespace for entry in unexpired if entry.isolated), None)
        ready: list[Entry] = []
        deferred: list[Entry] = []
        for entry in unexpired:
            too_early = entry.alert.namespace in held or (_is_delayed(entry.alert) and entry.due_at > now)
            out_of_turn = retried_namespace not in (None, entry.alert.namespace)
            if (too_early or out_of_turn) and not last:
                deferred.append(entry)
            else:
                ready.append(entry)
        self._pending = deferred
        return Batch(tuple(ready), self._unreported_drops)

    def mark_sent(self, batch: Batch, now: float) -> None:
        for alert in batch.alerts:
            if _is_delayed(alert):
                self._notified_reasons[alert.job_uid] = alert.reason
            elif alert.kind is AlertKind.WAITING:
                self._notified_reasons.pop(alert.job_uid, None)
        self._unreported_drops -= batch.dropped
        self._failures = 0
        self._not_before = now + WINDOW_SECONDS

    def mark_failed(self, batch: Batch, now: float, retry_after_seconds: float = 0.0) -> None:
        """Requeue a batch after a temporary delivery failure and back off before the next try."""
        self._pending = [*batch.entries, *self._pending]
        self._enforce_limit()
        self._failures += 1
        wait = backoff_seconds(self._failures, *BACKOFF_SECONDS)
        self._not_before = now + max(wait, min(retry_after_seconds, MAX_AGE_SECONDS))

    def mark_rejected(self, batch: Batch, now: float, *, may_be_temporary: bool = False) -> None:
        """Handle a message that the server rejected. Its alerts are dropped, at once or after a few more tries.

        One tenant's text can cause a rejection, for example through a content filter. A message with several namespaces
        is therefore retried once per namespace, and a rejection never increases the shared backoff.
        """
        if len({alert.namespace for alert in batch.alerts}) > 1:
            self._pending = [replace(entry, isolated=True) for entry in batch.entries] + self._pending
        else:
            delays = REJECTION_DELAYS_SECONDS if may_be_temporary else ()
            retried = [entry for entry in batch.entries if entry.rejections < len(delays)]
            self._drop(len(batch.entries) - len(retried))
            due_at = now + max((delays[entry.rejections] for entry in retried), default=0.0)
            self._pending[:0] = [
                Entry(entry.alert, entry.put_at, due_at, rejections=entry.rejections + 1) for entry in retried
            ]
        self._enforce_limit()
        self._not_before = now + WINDOW_SECONDS

    def _enforce_limit(self) -> None:
        """Drop the oldest alerts of the namespaces that have the most, until the queue is within its limit."""
        counts = Counter(entry.alert.namespace for entry in self._pending)
        while len(self._pending) > MAX_QUEUED_ALERTS:
            largest = max(counts.values())
            oldest = next(entry for entry in self._pending if counts[entry.alert.namespace] == largest)
            self._pending.remove(oldest)
            counts[oldest.alert.namespace] -= 1
            self._drop(1)

    def _drop(self, count: int) -> None:
        self._unreported_drops += count
        self.dropped += count
