"""Keeps the cluster's DeepSeekNodeRecord and the operator's copy of it up to date. `verdicts.py` has the rules.

One task reads the record, adds the findings that are not written yet, and writes it back if it has changed. The write
is conditional, so it never undoes a change by an administrator. Nothing else waits for this task: while the record is
unavailable, verdicts work from memory.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from datetime import datetime

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import wait_for_event
from ciuic_api.status.job import JobStatus
from ciuic_api.verdicts import (
    NODE_RECORD_KIND,
    Verdict,
    VerdictPolicy,
    VerdictRecord,
    build_node_record,
    parse_node_record,
)
from ciuic_operator.connections.errors import Conflict, KubeError, LeaseLost
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.model.world import World

from .verdicts import find_verdicts, select_bad_nodes, update_record

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0
"""A change by an administrator takes effect within this time."""
MIN_INTERVAL_SECONDS = 1.0


class VerdictPublisher:
    def __init__(
        self, kube: Kube, policy: VerdictPolicy, node_exists: Callable[[str], bool], now: Callable[[], datetime]
    ) -> None:
        self._kube = kube
        self._policy = policy
        self._node_exists = node_exists
        self._now = now
        self._unwritten = VerdictRecord(policy=policy)
        self._has_findings = asyncio.Event()
        self._errors = OnceLogger(log)
        self.record = VerdictRecord(policy=policy)
        """The stored verdicts together with the unwritten ones."""

    def observe(self, world: World, status: JobStatus) -> None:
        """Take the verdicts from a reconcile pass that has ended with `status`."""
        findings = find_verdicts(world, status)
        if not findings:
            return
        updated = self._add(self.record, *findings)
        if updated != self.record:
            self.record = updated
            self._unwritten = self._add(self._unwritten, *findings)
            self._has_findings.set()

    def get_bad_nodes(self, namespace: str) -> tuple[str, ...]:
        return select_bad_nodes(self.record, namespace, self._now())

    async def run(self) -> None:
        while True:
            await asyncio.sleep(MIN_INTERVAL_SECONDS)
            await wait_for_event(self._has_findings, POLL_SECONDS - MIN_INTERVAL_SECONDS)
            self._has_findings.clear()
            await self.synchronize()

    async def flush(self, seconds: float) -> None:
        """Try for at most `seconds` to store the unwritten verdicts."""
        if self._unwritten.verdicts:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.synchronize(), seconds)

    async def synchronize(self) -> None:
        """Read and update the stored record once. An error is logged, and the next call tries again."""
        try:
            await self._synchronize()
            self._errors.reset()
        except Conflict:
            self._has_findings.set()
        except (KubeError, LeaseLost) as error:
            self._errors.log(f"cannot update the {NODE_RECORD_KIND}, so bad nodes are kept only in memory: {error}")

    async def _synchronize(self) -> None:
        body = await self._kube.get_node_record()
        stored = parse_node_record(body)
        findings = self._unwritten.verdicts
        self.record = self._add(VerdictRecord(policy=self._policy, verdicts=stored.verdicts), *findings)
        if self.record != stored:
            await self._kube.write_node_record(build_node_record(self.record, body))
        newer = tuple(verdict for verdict in self._unwritten.verdicts if verdict not in findings)
        self._unwritten = VerdictRecord(policy=self._policy, verdicts=newer)

    def _add(self, record: VerdictRecord, *findings: Verdict) -> VerdictRecord:
        return update_record(record, findings, self._node_exists, self._now())
