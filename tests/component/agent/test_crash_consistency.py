"""Tests that the newest committed checkpoint stays restorable if the agents die after any S3 request.

Two slots upload and commit two checkpoints of attempt 2 and delete old ones, on a real S3 server. The scenario is
repeated, with the agents killed one request later each time.
"""

import itertools
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints import uploader
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt, filter_by_lineage
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import ShardRecord, merge_attempts
from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config
from tests.support.processes.agents import attempt_link, quiesce_directive
from tests.support.processes.runs import owner
from tools.processes.s3_server import S3Server

SLOTS = (0, 1)
FIRST = attempt_link(1)
SECOND = attempt_link(2, 1, CheckpointId(20, 1))
LINEAGE = (FIRST, SECOND)
OLD_CHECKPOINTS = [CheckpointId(step, 1) for step in (5, 10, 20, 30)]
"""The checkpoints that attempt 1 committed. The last one is not on the lineage of attempt 2."""
NEW_CHECKPOINTS = [CheckpointId(30, 2), CheckpointId(40, 2)]
CONFIG = agent_config(job_uid=owner(1).uid)

Result = TypeVar("Result")


class Killed(BaseException):
    """Simulates SIGKILL, so `except Exception` must not catch it."""


@dataclass
class RequestBudget:
    """Kills the agents after a given total number of S3 requests."""

    calls_left: int = 10**6
    calls: list[str] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def spend(self, name: str, call: Callable[[], Result]) -> Result:
        with self._lock:
            if not self.calls_left:
                raise Killed
            self.calls_left -= 1
            result = call()
            self.calls.append(name)
            if not self.calls_left:
                raise Killed
            return result


class KillableStore(S3Store):
    """An S3 client with a request budget. All agents share one, because creating a client is slow."""

    def __init__(self, config: StoreConfig) -> None:
        super().__init__(config)
        self.budget = RequestBudget()

    def _call(self, name: str, **arguments: Any) -> Any:
        description = f"{name} {arguments.get('Key', arguments.get('Prefix'))}"
        return self.budget.spend(description, lambda: super(KillableStore, self)._call(name, **arguments))

    def upload(self, key: str, body: Any, series: str = "") -> None:
        self.budget.spend(f"upload {key}", lambda: super(KillableStore, self).upload(key, body, series))


@dataclass
class Pods:
    """Two pods with one rank each, and their run's prefix in S3."""

    store: KillableStore
    name: str
    memory: Path

    def open_repository(self) -> CheckpointRepository:
        return CheckpointRepository(self.store, f"runs/{self.name}", compatibility_key="contract", job_uid="mine")

    def tier(self, rank: int) -> BufferTier:
        return BufferTier(self.memory / self.name / f"rank-{rank}", rank, len(SLOTS))

    def run_uploaders(self, *slots: int) -> None:
        """Start the uploader of each slot in turn and run it until no work is left."""
        for slot in slots:
            run = self.open_repository()
            scanner = RunScanner(CONFIG, "boot", run)
            scanner.directive = quiesce_directive(2, slot)
            agent = Uploader(
                source=SnapshotSource(partial(dict, {slot: self.tier(slot)})),
                repository=run,
                claim=scanner.claim,
                owns=scanner.owns,
                on_commit=lambda: None,
                deletion_seconds=60.0,
            )
            agent.set_context(
                UploadContext(
                    attempt=2, slot=slot, lineage=LINEAGE, shard_count=len(SLOTS), keep=RetentionPolicy(last=2)
                )
            )
            agent.confirm_attempt(2, RetentionPolicy(last=2), time.monotonic())
            while agent.work_once():
                pass

    def train(self) -> None:
        for checkpoint in NEW_CHECKPOINTS:
            for rank in SLOTS:
                data = content(checkpoint, rank)
                tier = self.tier(rank)
                tier.prepare(len(data), 1)
                assert tier.write(checkpoint, persist=True, chunks=[memoryview(data)], size_bytes=len(data))
            self.run_uploaders(1, 0)


def content(checkpoint: CheckpointId, rank: int) -> bytes:
    return f"{checkpoint} of rank {rank}".encode() * 10


@pytest.fixture
def new_pods(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Pods]]:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr(uploader, "MIN_ABANDONED_AGE", timedelta(0))
    store = KillableStore(s3.config())
    run = Pods(store, "template", tmp_path).open_repository()
    assert run.claims.claim(owner(1), "") is None
    for checkpoint in OLD_CHECKPOINTS:
        for rank in SLOTS:
            payload = memoryview(content(checkpoint, rank))
            record = ShardRecord(
                rank=rank,
                world_size=len(SLOTS),
                checkpoint=checkpoint,
                size_bytes=payload.nbytes,
                crc32s=(),
            )
            run.writer.put_shard(record, MemoryReader(payload))
        assert run.writer.commit(checkpoint, (FIRST,), len(SLOTS)) == []

    def make(name: str) -> Pods:
        shutil.copytree(s3.bucket_path / "runs/template", s3.bucket_path / "runs" / name)  # with its attributes
        return Pods(store, name, tmp_path)

    yield make


def find_restorable(run: CheckpointRepository, known_attempts: Sequence[Attempt]) -> CheckpointId:
    """Return the checkpoint that a job would restore, given the attempts in its status. A new job has none."""
    attempts = merge_attempts(run.attempts.list_attempts(), known_attempts)
    return filter_by_lineage(run.catalog.list_checkpoints(), attempts[-1].attempt, attempts)[0]


def test_newest_commit_survives_a_kill_after_any_request(new_pods: Callable[[str], Pods], s3: S3Server) -> None:
    pods = new_pods("whole")
    pods.store.budget = budget = RequestBudget()
    pods.train()
    calls = budget.calls
    expected = s3.objects("runs/whole")
    assert [name for name in expected if name.startswith("manifests/")] == [
        f"manifests/{checkpoint}.mine.json" for checkpoint in ("30.a2", "40.a2")
    ]
    assert {name.split()[0] for name in calls} >= {"upload", "put_object", "delete_object"}
    assert "put_object runs/whole/claims/g1.a2.mine.json" in calls

    for count in range(1, len(calls)):
        if all(name.startswith(("get_", "list_")) for name in calls[max(count - 2, 0) : count]):
            continue  # A kill after any of several consecutive reads leaves the same state as one after the first.
        pods = new_pods(f"after-{count}")
        pods.store.budget = budget = RequestBudget(calls_left=count)
        with pytest.raises(Killed):
            pods.train()
        pods.store.budget = RequestBudget(calls=budget.calls)
        last = f"call {count}, {budget.calls[-1]}"
        assert_newest(pods, last)
        if "rank-00001" in last and "steps" in last:
            pods.run_uploaders(0)  # only the agent of slot 1 has died
            assert_newest(pods, last)
        if NEW_CHECKPOINTS[-1] in {snapshot.checkpoint for snapshot in pods.tier(1).list_snapshots()}:
            pods.run_uploaders(1, 0)  # the pods survive, and their restarted agents finish the work
            assert s3.objects(f"runs/{pods.name}") == expected, last


def assert_newest(pods: Pods, last: str) -> None:
    """Assert that a job would restore the newest committed checkpoint, and that its shards are intact."""
    written = [name.split("/", 2)[-1] for name in pods.store.budget.calls if name.startswith("put_object")]
    newest = max((c for c in NEW_CHECKPOINTS if f"manifests/{c}.mine.json" in written), default=CheckpointId(20, 1))
    assert find_restorable(pods.open_repository(), known_attempts=LINEAGE) == newest, last
    # Until attempt 2 is recorded, a new job correctly uses the newest checkpoint of attempt 1.
    for_new_job = newest if "attempts/2.mine.json" in written else OLD_CHECKPOINTS[-1]
    assert find_restorable(pods.open_repository(), known_attempts=()) == for_new_job, last
    for checkpoint, rank in itertools.product({newest, for_new_job}, SLOTS):
        shard = pods.open_repository().reader.read_shard(checkpoint, rank, len(SLOTS))
        assert b"".join(shard.read(0)) == content(checkpoint, rank), last
