"""When one receiver is told, and what is dropped: merged, spaced, tried again, bounded. Pure; time is an argument.

The first alert waits for the length of a window, so that what follows it at once (a restart and its end) comes in one
message. The same length lies between two messages: 12 a minute, where WeCom and DingTalk take 20 and mute beyond.
"""

from collections import Counter
from dataclasses import dataclass, replace

from ciuic_api.spec.alerts import AlertKind
from ciuic_operator.core.backoff import backoff_seconds

from .model import Alert

WINDOW_SECONDS = 5.0
PATIENCE_SECONDS = 60.0
"""A job that waits is told of when it still waits after this long: autoscalers and busy stores take a while."""
KEPT = 200
"""A receiver's queue holds at most this many alerts."""
OLD_SECONDS = 3600.0
"""What could not be delivered for this long is dropped."""
BACKOFF_SECONDS = (5.0, 300.0)
"""After the first failure, and at most. A server that names a longer time gets it, up to OLD_SECONDS."""


@dataclass(frozen=True)
class Entry:
    alert: Alert
    put_at: float
    due_at: float
    isolated: bool = False
    """The alert was part of a rejected message and is retried without the alerts of other namespaces."""


@dataclass(frozen=True)
class Batch:
    entries: tuple[Entry, ...]
    dropped: int
    """To be said in the message."""

    @property
    def alerts(self) -> tuple[Alert, ...]:
        return tuple(entry.alert for entry in self.entries)


def _may_pass(alert: Alert) -> bool:
    """Before anybody has to hear of it."""
    return alert.kind is AlertKind.WAITING and not alert.over


def _waits(alert: Alert, job_uid: str, over: bool) -> bool:
    return (alert.kind, alert.job_uid, alert.over) == (AlertKind.WAITING, job_uid, over)


class Mailbox:
    """What one receiver is still to be told. A batch that was taken must come back by sent, failed or refused."""

    def __init__(self) -> None:
        self._waiting: list[Entry] = []
        self._told: dict[str, str] = {}
        """Jobs that wait, as this receiver knows, and for what."""
        self._not_before = 0.0
        self._failures = 0
        self._unsaid = 0
        self.dropped = 0
        """All alerts that were dropped so far."""

    def put(self, alert: Alert, now: float) -> None:
        due_at = now + (PATIENCE_SECONDS if _may_pass(alert) else WINDOW_SECONDS)
        if alert.kind is AlertKind.WAITING:
            told = self._told.get(alert.job_uid)
            waits, ends = (self._without(alert.job_uid, over) for over in (False, True))
            if (waits or ends) and (told is None if alert.over else told == alert.reason):
                return  # nobody heard that it waits; or, as it waits again for the same, that it did not
            if waits and not alert.over:  # for something else than before, and as long
                due_at = waits[0].due_at
        self._waiting.append(Entry(alert, now, due_at))
        self._make_room()

    def withdraw(self, job_uid: str) -> None:
        """The job does not wait any more: nobody needs to hear that it did."""
        if not any(_waits(one.alert, job_uid, over=True) for one in self._waiting):
            self._told.pop(job_uid, None)
        self._without(job_uid, over=False)

    def _without(self, job_uid: str, over: bool) -> list[Entry]:
        """Takes out, and returns, what was still to be told of its wait, or of the end of one."""
        found = [one for one in self._waiting if _waits(one.alert, job_uid, over)]
        self._waiting = [one for one in self._waiting if one not in found]
        return found

    def due_in(self, now: float) -> float | None:
        """Seconds until the next message; None when there is nothing to tell."""
        if not self._waiting:
            return None
        return max(0.0, self._not_before - now, min(entry.due_at for entry in self._waiting) - now)

    def take(self, now: float, *, last: bool = False) -> Batch:
        """Remove and return the alerts for the next message. With `last`, nothing is held back."""
        young = [entry for entry in self._waiting if now - entry.put_at <= OLD_SECONDS]
        self._drop(len(self._waiting) - len(young))
        retried_namespace = next((entry.alert.namespace for entry in young if entry.isolated), None)
        ready: list[Entry] = []
        held: list[Entry] = []
        for entry in young:
            too_early = _may_pass(entry.alert) and entry.due_at > now
            out_of_turn = retried_namespace not in (None, entry.alert.namespace)
            if (too_early or out_of_turn) and not last:
                held.append(entry)
            else:
                ready.append(entry)
        self._waiting = held
        return Batch(tuple(ready), self._unsaid)

    def sent(self, batch: Batch, now: float) -> None:
        for alert in batch.alerts:
            if _may_pass(alert):
                self._told[alert.job_uid] = alert.reason
            elif alert.kind is AlertKind.WAITING:
                self._told.pop(alert.job_uid, None)
        self._unsaid -= batch.dropped
        self._failures = 0
        self._not_before = now + WINDOW_SECONDS

    def failed(self, batch: Batch, now: float, asked_seconds: float = 0.0) -> None:
        """To be tried again, together with what comes meanwhile."""
        self._waiting = [*batch.entries, *self._waiting]
        self._make_room()
        self._back_off(now, asked_seconds)

    def refused(self, batch: Batch, now: float) -> None:
        """Handle a message that the server rejected permanently.

        One tenant's text can cause a rejection, for example through a content filter. A message with several namespaces
        is therefore retried once per namespace, and a rejection never increases the shared backoff.
        """
        if len({alert.namespace for alert in batch.alerts}) > 1:
            self._waiting = [replace(entry, isolated=True) for entry in batch.entries] + self._waiting
            self._make_room()
        else:
            self._drop(len(batch.entries))
        self._not_before = now + WINDOW_SECONDS

    def _back_off(self, now: float, asked_seconds: float) -> None:
        self._failures += 1
        wait = backoff_seconds(self._failures, *BACKOFF_SECONDS)
        self._not_before = now + max(wait, min(asked_seconds, OLD_SECONDS))

    def _make_room(self) -> None:
        """Drop the oldest alerts of the namespaces that have the most, until the queue is within its limit."""
        counts = Counter(entry.alert.namespace for entry in self._waiting)
        while len(self._waiting) > KEPT:
            largest = max(counts.values())
            oldest = next(entry for entry in self._waiting if counts[entry.alert.namespace] == largest)
            self._waiting.remove(oldest)
            counts[oldest.alert.namespace] -= 1
            self._drop(1)

    def _drop(self, count: int) -> None:
        self._unsaid += count
        self.dropped += count
