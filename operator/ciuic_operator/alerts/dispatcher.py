"""The way in: is shown each status that was persisted and hands what is worth telling to the receivers. Never waits.

Built by `assembly`, shown by `execute`, run by `__main__`. What it knows is the status of each job that it was shown
last. The first one of a job tells nothing: an operator that has just started repeats nobody's alerts. One that is killed
between a write and its message loses the message; the event and the status remain.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from datetime import datetime

import aiohttp

from ciuic_operator.core.model import Job
from ciuic_operator.core.receivers import ReceiverType

from .model import Alert
from .sender import Courier
from .triggers import left_standing, raised, waits

log = logging.getLogger(__name__)


class Desk:
    def __init__(self, couriers: Iterable[Courier], now: Callable[[], datetime]) -> None:
        self._couriers = {courier.receiver.name: courier for courier in couriers}
        self._now = now
        self._shown: dict[str, Job] = {}

    def show(self, job: Job) -> None:
        """`job.status` is in the API server. Showing the same again says nothing."""
        shown = self._shown.get(job.uid)
        self._shown[job.uid] = job
        if shown is None or shown.status == job.status:
            return
        self._tell(job, raised(job, shown.status, self._now()))
        if waits(shown.status) and not waits(job.status):
            self._withdraw(job.uid)

    def forget(self, job_uid: str) -> None:
        """The job is deleted."""
        job = self._shown.pop(job_uid, None)
        if job is not None:
            self._tell(job, left_standing(job, self._now()))
        self._withdraw(job_uid)

    def _tell(self, job: Job, alerts: Iterable[Alert]) -> None:
        try:
            for alert in alerts:
                for name in {route.receiver for route in job.spec.alerts or () if route.wants(alert.kind)}:
                    courier = self._couriers.get(name)
                    if courier is None or not courier.receiver.allows(job.namespace):
                        continue  # The job's UnknownReceiver condition reports this.
                    if not alert.quiet or courier.receiver.type is ReceiverType.ALERTMANAGER:
                        courier.put(alert)
        except Exception:  # a mistake of ours in here must not hold up the job
            log.exception("%s/%s: alerts are not told", job.namespace, job.name)

    async def run(self) -> None:
        """Until it is cancelled."""
        # Proxies are those of the operator's environment: a cluster may have no other way to the chat's servers.
        async with aiohttp.ClientSession(trust_env=True) as session, asyncio.TaskGroup() as tasks:
            for courier in self._couriers.values():
                tasks.create_task(courier.run(session), name=f"alerts for {courier.receiver.name}")
            await asyncio.Event().wait()

    async def flush(self, seconds: float) -> None:
        """At the end of the process: what waits is sent now, or never."""
        async with aiohttp.ClientSession(trust_env=True) as session:
            tasks = [asyncio.create_task(courier.deliver(session, last=True)) for courier in self._couriers.values()]
            if tasks:
                _, late = await asyncio.wait(tasks, timeout=seconds)
                for task in late:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    def _withdraw(self, job_uid: str) -> None:
        for courier in self._couriers.values():
            courier.withdraw(job_uid)
