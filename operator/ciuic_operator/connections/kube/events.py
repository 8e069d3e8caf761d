"""The event recorder writes the Kubernetes events that `kubectl describe` shows for a job.

Events are written in the background, because clusters may rate-limit them or keep them in a separate etcd that can be
down.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from datetime import datetime

from ciuic_api import API_VERSION, KIND
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.reasons import Reason
from ciuic_operator.connections.errors import AlreadyExists, Forbidden, Invalid, NotFound, OperatorError
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Job

from .client import JsonObject

log = logging.getLogger(__name__)

COMPONENT = "deepseekjob-operator"
DEDUPLICATION_SECONDS = 600.0
MAX_ENTRIES = 10_000
MAX_QUEUED_PER_NAMESPACE = 2_000
WORKERS = 4
RETRY_SECONDS = 5.0
MESSAGE_MAX = 1024
"""The API server rejects event messages that are longer than this."""


class EventRecorder:
    def __init__(
        self,
        create: Callable[[str, JsonObject], Awaitable[None]],
        now: Callable[[], datetime],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._create = create
        self._now = now
        self._clock = clock
        self._sent: OrderedDict[tuple[str, str, str], float] = OrderedDict()
        self._queues = [asyncio.Queue[tuple[str, JsonObject, float]]() for _ in range(WORKERS)]
        """Each queue holds (namespace, event, enqueue time). A job always uses the same queue, so its events stay in
        order."""
        self._queued: Counter[str] = Counter()
        self._outages = OnceLogger(log)
        self._dropped = OnceLogger(log)

    def emit(self, job: Job, reason: Reason, message: str, warning: bool) -> None:
        """Queue an event for a job, unless the same reason and message were emitted within the last ten minutes."""
        message = message[:MESSAGE_MAX]
        key = (job.uid, str(reason), message)
        sent = self._sent.get(key)
        if sent is not None and self._clock() - sent < DEDUPLICATION_SECONDS:
            return
        queue = self._queues[hash(job.uid) % WORKERS]
        if queue.qsize() < MAX_ENTRIES and self._queued[job.namespace] < MAX_QUEUED_PER_NAMESPACE:
            self._queued[job.namespace] += 1
            queue.put_nowait((job.namespace, build_event(job, reason, message, warning, self._now()), self._clock()))
        self._sent[key] = self._clock()
        self._sent.move_to_end(key)
        while len(self._sent) > MAX_ENTRIES:
            self._sent.popitem(last=False)

    async def run(self) -> None:
        """Write queued events to the API server until canceled."""
        await asyncio.gather(*(self._write(queue) for queue in self._queues))

    async def flush(self) -> None:
        """Wait until every queued event has been written or dropped."""
        await asyncio.gather(*(queue.join() for queue in self._queues))

    async def _write(self, queue: asyncio.Queue[tuple[str, JsonObject, float]]) -> None:
        while True:
            namespace, body, queued_at = await queue.get()
            while not await self._try_write(namespace, body):
                if self._clock() - queued_at > DEDUPLICATION_SECONDS:
                    break
                await asyncio.sleep(RETRY_SECONDS)
            self._queued -= Counter([namespace])
            queue.task_done()

    async def _try_write(self, namespace: str, body: JsonObject) -> bool:
        """Try to write an event.

        Return False if it should be retried, or True if it was written or permanently rejected.
        """
        try:
            # The operator may have written the same event before it restarted.
            with contextlib.suppress(AlreadyExists):
                await self._create(namespace, body)
        except (Forbidden, Invalid, NotFound) as error:
            # This is normal while a namespace is being deleted, but it can also mean that a permission is missing.
            self._dropped.log(f"the API server rejected an event: {error}", key=(namespace, type(error)))
        except OperatorError as error:
            self._outages.log(f"cannot write Kubernetes events, retrying: {error}", key="outage")
            return False
        except Exception as error:  # noqa: BLE001 - a bug must drop only this event, not stop the operator
            self._dropped.log(f"cannot write a Kubernetes event: {error!r}", bug=error)
        else:
            self._outages.reset("writing Kubernetes events works again")
        return True


def build_event(job: Job, reason: Reason, message: str, warning: bool, now: datetime) -> JsonObject:
    """Build an Event manifest.

    Its name hashes its content and a ten-minute window, so a restart creates no duplicates.
    """
    window = int(now.timestamp() // DEDUPLICATION_SECONDS)
    digest = hashlib.sha256(f"{job.uid}/{reason}/{message}/{window}".encode()).hexdigest()[:16]
    stamp = timestamp(now)
    return {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": f"{job.name}.{digest}", "namespace": job.namespace},
        "involvedObject": {
            "apiVersion": API_VERSION,
            "kind": KIND,
            "namespace": job.namespace,
            "name": job.name,
            "uid": job.uid,
        },
        "reason": str(reason),
        "message": message,
        "type": "Warning" if warning else "Normal",
        "source": {"component": COMPONENT},
        "firstTimestamp": stamp,
        "lastTimestamp": stamp,
        "count": 1,
    }
