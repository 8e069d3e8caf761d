"""The event recorder writes the Kubernetes events that `kubectl describe` shows for a job.

Events are written in the background, because clusters may rate-limit them or keep them in a separate etcd that can be down.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from ciuic_api import API_VERSION, KIND
from ciuic_api.reasons import Reason
from ciuic_operator.core.errors import AlreadyExists, Forbidden, Invalid, NotFound, OperatorError
from ciuic_operator.core.model import Job

from .client import JsonObject

log = logging.getLogger(__name__)

COMPONENT = "deepseekjob-operator"
REPEAT_SECONDS = 600.0
KEPT = 10_000
MAX_QUEUED_PER_NAMESPACE = 2_000
AT_ONCE = 4
AGAIN_SECONDS = 5.0
MESSAGE_MAX = 1024
"""The API server rejects event messages that are longer than this."""


class Events:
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
        self._waiting = [asyncio.Queue[tuple[str, JsonObject, float]]() for _ in range(AT_ONCE)]
        """Each queue holds (namespace, event, enqueue time). A job always uses the same queue, so its events stay in order."""
        self._queued: Counter[str] = Counter()
        self._said = ""

    def emit(self, job: Job, reason: Reason, message: str, warning: bool) -> None:
        """Queue an event for a job, unless the same reason and message were emitted within the last ten minutes."""
        message = message[:MESSAGE_MAX]
        key = (job.uid, str(reason), message)
        sent = self._sent.get(key)
        if sent is not None and self._clock() - sent < REPEAT_SECONDS:
            return
        waiting = self._waiting[hash(job.uid) % AT_ONCE]
        if waiting.qsize() < KEPT and self._queued[job.namespace] < MAX_QUEUED_PER_NAMESPACE:
            self._queued[job.namespace] += 1
            waiting.put_nowait((job.namespace, event(job, reason, message, warning, self._now()), self._clock()))
        self._sent[key] = self._clock()
        self._sent.move_to_end(key)
        while len(self._sent) > KEPT:
            self._sent.popitem(last=False)

    async def run(self) -> None:
        """Write queued events to the API server until canceled."""
        await asyncio.gather(*(self._write(waiting) for waiting in self._waiting))

    async def written(self) -> None:
        """Wait until every queued event has been written or dropped."""
        await asyncio.gather(*(waiting.join() for waiting in self._waiting))

    async def _write(self, waiting: asyncio.Queue[tuple[str, JsonObject, float]]) -> None:
        while True:
            namespace, made, since = await waiting.get()
            while not await self._is_done(namespace, made):
                if self._clock() - since > REPEAT_SECONDS:
                    break
                await asyncio.sleep(AGAIN_SECONDS)
            self._queued -= Counter([namespace])
            waiting.task_done()

    async def _is_done(self, namespace: str, made: JsonObject) -> bool:
        """Try to write an event. Return False if it should be retried, or True if it was written or permanently rejected."""
        try:
            # The operator may have written the same event before it restarted.
            with contextlib.suppress(AlreadyExists):
                await self._create(namespace, made)
        except (Forbidden, Invalid, NotFound) as error:
            log.debug("the API server rejected an event: %s", error)
        except OperatorError as error:
            self._say(str(error))
            return False
        except Exception:  # A bug must drop only this event, not stop the operator.
            log.exception("cannot write a Kubernetes event")
        else:
            self._say("")
        return True

    def _say(self, why: str) -> None:
        if why and not self._said:
            log.warning("cannot write Kubernetes events, retrying: %s", why)
        elif self._said and not why:
            log.info("writing Kubernetes events works again")
        self._said = why


def event(job: Job, reason: Reason, message: str, warning: bool, now: datetime) -> JsonObject:
    """Build an Event manifest. Its name hashes its content and a ten-minute window, so a restart creates no duplicates."""
    window = int(now.timestamp() // REPEAT_SECONDS)
    digest = hashlib.sha256(f"{job.uid}/{reason}/{message}/{window}".encode()).hexdigest()[:16]
    stamp = now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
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
        "message": message[:MESSAGE_MAX],
        "type": "Warning" if warning else "Normal",
        "source": {"component": COMPONENT},
        "firstTimestamp": stamp,
        "lastTimestamp": stamp,
        "count": 1,
    }
