"""Removes the pods that hold resources without doing any work.

It needs no job, because these pods may have outlived theirs.

- A pod without an owner, as `kubectl delete --cascade=orphan` leaves it, is deleted. It cannot be adopted by a new job,
  because its token and its configuration name the old one.
- A sidecar may ignore SIGTERM, and would then hold the pod's GPUs for the grace period that is meant for checkpoint
  uploads. The kubelet does not shorten a grace period that has begun, so the pod is removed from the API server, which
  frees its devices and its quota. The kubelet does not update the status of a terminating pod either, so the agent
  announces its own exit.
- A terminating pod on an unreachable node is removed, because no kubelet will confirm its end.

Delays are measured from when this process first saw a state.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import wait_for_event
from ciuic_operator.connections.errors import Conflict, KubeError, LeaseLost, NotFound
from ciuic_operator.connections.kube.objects import PodRecord

log = logging.getLogger(__name__)


class Removal(NamedTuple):
    cause: str
    delay_seconds: float
    grace_seconds: int | None = 0


ORPHANED = Removal("it has lost its owner", 0.0, grace_seconds=None)
HELD_BY_SIDECAR = Removal("only a sidecar is still running", 1.0)
NOT_STOPPING = Removal("a sidecar does not stop", 10.0)
"""This takes longer, because a pod that stops by itself keeps its logs."""
ON_LOST_NODE = Removal("its node is unreachable", 30.0)
"""The pod's job gets time to see why it has lost the pod."""
RETRY_SECONDS = 5.0


def decide_removal(record: PodRecord, *, has_agent_exited: bool, is_node_lost: bool) -> Removal | None:
    pod = record.pod
    if not record.owner and not pod.deleting and not pod.has_terminated:
        return ORPHANED
    is_held = pod.has_sidecars and (has_agent_exited or pod.running_since is None)
    if is_held and pod.deleting:
        return HELD_BY_SIDECAR
    if is_held and pod.stop_requested:
        return NOT_STOPPING
    return ON_LOST_NODE if pod.deleting and is_node_lost else None


@dataclass(kw_only=True, eq=False, repr=False)
class PodCollector:
    find_pod: Callable[[str], PodRecord | None]
    is_node_lost: Callable[[str], bool]
    delete_pod: Callable[[str, str, str, int | None], Awaitable[None]]
    server_identity: str

    def __post_init__(self) -> None:
        self._exits: dict[str, int] = {}
        """For each pod whose agent has announced its exit, the restart count of its container at that time."""
        self._due: dict[str, tuple[float, Removal]] = {}
        self._changed = asyncio.Event()
        self._errors = OnceLogger(log)

    def record_exit(self, record: PodRecord) -> None:
        self._exits[record.uid] = record.pod.restarts
        self.assess(record.uid)

    def assess(self, uid: str) -> None:
        """Schedule or cancel the removal of a pod, after it or its node has changed."""
        record = self.find_pod(uid)
        removal = None
        if record is None:
            self._exits.pop(uid, None)
        elif record.pod.server_identity == self.server_identity:
            has_exited = self._exits.get(uid) == record.pod.restarts
            is_lost = record.pod.deleting and self.is_node_lost(record.pod.node or "")
            removal = decide_removal(record, has_agent_exited=has_exited, is_node_lost=is_lost)
        if removal is None:
            self._due.pop(uid, None)
        elif uid not in self._due or self._due[uid][1] != removal:
            self._due[uid] = time.monotonic() + removal.delay_seconds, removal
            self._changed.set()

    async def run(self) -> None:
        while True:
            self._changed.clear()
            for uid in list(self._due):
                if uid in self._due and self._due[uid][0] <= time.monotonic():
                    await self._remove(uid)
            waits = [due_at - time.monotonic() for due_at, _ in self._due.values()]
            await wait_for_event(self._changed, min(waits, default=None))

    async def _remove(self, uid: str) -> None:
        record = self.find_pod(uid)
        (_, removal) = self._due.pop(uid)
        if record is None or record.pod.deletion_grace_seconds == 0:  # Only a finalizer keeps such a pod.
            return
        try:
            with suppress(NotFound, Conflict):
                await self.delete_pod(record.namespace, record.pod.name, uid, removal.grace_seconds)
                log.info("%s/%s: pod %s deleted: %s", record.namespace, record.job, record.pod.name, removal.cause)
        except (KubeError, LeaseLost) as error:
            self._errors.log(f"cannot delete a pod in {record.namespace}, retrying: {error}", key=record.namespace)
            self._due.setdefault(uid, (time.monotonic() + RETRY_SECONDS, removal))
