"""Routes alerts for persisted status changes to their receivers without blocking reconciliation.

The first status observed for a job raises no alerts, so a restarted operator does not repeat them, except for the open
ones that Alertmanager needs. If the operator is killed between a status write and delivery, the alert is lost, but the
event and status remain.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime

import aiohttp

from ciuic_api.spec.alerts import AlertRoute
from ciuic_api.status.job import TERMINAL
from ciuic_operator.model.receivers import ReceiverType
from ciuic_operator.model.status import is_blocked, seconds_since
from ciuic_operator.model.world import Job

from .model import FINISHED_JOB_LIFETIME, Alert
from .sender import AlertSender
from .triggers import detect_alerts, list_open_alerts, resolve_open_alerts

log = logging.getLogger(__name__)


class AlertDispatcher:
    def __init__(self, senders: Iterable[AlertSender], now: Callable[[], datetime]) -> None:
        self._senders = {sender.receiver.name: sender for sender in senders}
        self._default_routes = tuple(AlertRoute(receiver=name) for name in self._senders)
        self._now = now
        self._observed: dict[str, Job] = {}
        self._resolutions: dict[str, list[tuple[AlertSender, Alert]]] = {}

    def observe(self, job: Job) -> None:
        """Queue alerts for the changes since the job was last observed. The status must already be persisted."""
        previous = self._observed.get(job.uid)
        self._observed[job.uid] = job
        self._resolutions.pop(job.uid, None)
        if previous is not None and previous.status != job.status:
            for sender, alert in self._route(job, detect_alerts(job, previous.status, self._now())):
                sender.put(alert)
            if is_blocked(previous.status) and not is_blocked(job.status):
                self._withdraw(job.uid)
        if previous != job:
            self._update_open_alerts(job)

    def _update_open_alerts(self, job: Job) -> None:
        """Make the repeats follow the job itself, so that they are right after a restart or an edit of its routes."""
        senders = [sender for sender in self._senders.values() if sender.needs_repeats]
        if not senders:
            return
        seconds = math.inf
        if job.status.state in TERMINAL and job.status.completion_time is not None:
            seconds = FINISHED_JOB_LIFETIME.total_seconds() - seconds_since(job.status.completion_time, self._now())
        routed = self._route(job, list_open_alerts(job, self._now()))
        for sender in senders:
            sender.set_open(job.namespace, job.name, [alert for target, alert in routed if target is sender], seconds)

    def retire(self, job_uid: str) -> None:
        """Keep only the resolutions that the deletion of a finished job will send."""
        job = self._observed.pop(job_uid, None)
        if job is not None and (resolutions := self._route(job, resolve_open_alerts(job, self._now()))):
            self._resolutions[job_uid] = resolutions

    def forget(self, job_uid: str) -> None:
        """Resolve the open alerts of a deleted job and stop tracking it."""
        self.retire(job_uid)
        for sender, alert in self._resolutions.pop(job_uid, ()):
            sender.put(replace(alert, at=self._now()))
        self._withdraw(job_uid)

    def _route(self, job: Job, alerts: Iterable[Alert]) -> list[tuple[AlertSender, Alert]]:
        routes = job.spec.alerts
        if routes is None and job.watchdog:
            routes = self._default_routes
        routed = []
        try:
            for alert in alerts:
                for name in {route.receiver for route in routes or () if route.accepts(alert.kind)}:
                    sender = self._senders.get(name)
                    if sender is None or not sender.receiver.allows(job.namespace):
                        continue  # If the job names it, the warning SpecIgnored reports this.
                    if not alert.quiet or sender.receiver.type is ReceiverType.ALERTMANAGER:
                        routed.append((sender, alert))
        except Exception:  # A bug in alerting must not block the job's recovery.
            log.exception("%s/%s: failed to queue alerts", job.namespace, job.name)
        return routed

    async def run(self) -> None:
        """Deliver alerts to all receivers until the task is canceled."""
        # Honor proxy environment variables, because a cluster may have no direct route to the receivers.
        async with aiohttp.ClientSession(trust_env=True) as session, asyncio.TaskGroup() as tasks:
            for sender in self._senders.values():
                tasks.create_task(sender.run(session), name=f"alerts for {sender.receiver.name}")
            await asyncio.Event().wait()

    async def flush(self, seconds: float) -> None:
        """Try once to send all queued alerts at shutdown, waiting at most `seconds`."""
        async with aiohttp.ClientSession(trust_env=True) as session:
            deliveries = (sender.deliver(session, last=True) for sender in self._senders.values())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*deliveries, return_exceptions=True), seconds)

    def _withdraw(self, job_uid: str) -> None:
        for sender in self._senders.values():
            sender.withdraw(job_uid)
