"""Agents that die after any one of their calls to the store: what is restored is whole and the newest on the lineage.

Two slots bring two checkpoints of attempt 2 to a real S3 server, commit them and delete old ones. That is done again and
again, and each time everything stops after one call more.
"""

import itertools
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt, CheckpointId, filter_by_lineage
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_trainer.agent.checkpoints import uploader
from ciuic_trainer.agent.checkpoints.run_scanner import RunScanner
from ciuic_trainer.agent.checkpoints.upload_context import UploadContext
from ciuic_trainer.agent.checkpoints.uploader import Uploader
from ciuic_trainer.checkpointing.manifest import ShardRecord, compute_checksums, merge_attempts
from ciuic_trainer.checkpointing.memory_tier import MemoryTier
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.memory_reader import MemoryReader
from ciuic_trainer.storage.s3 import Store
from tests.support.builders import agent_config
from tests.support.processes.agents import attempt_link, quiet
from tests.support.processes.runs import owner
from tests.support.processes.s3_server import Gateway

SLOTS = (0, 1)
FIRST = attempt_link(1)
SECOND = attempt_link(2, 1, CheckpointId(20, 1))
LINEAGE = (FIRST, SECOND)
BEFORE = [CheckpointId(step, 1) for step in (5, 10, 20, 30)]
"""What attempt 1 committed. The last is on a dead branch."""
MADE = [CheckpointId(30, 2), CheckpointId(40, 2)]
CONFIG = agent_config(job_uid=owner(1).uid)

Result = TypeVar("Result")


class Killed(BaseException):
    """No `except Exception` holds it."""


@dataclass
class Life:
    """Of the agents: it ends after so many calls, whoever makes the last."""

    calls_left: int = 10**6
    calls: list[str] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def through(self, name: str, call: Callable[[], Result]) -> Result:
        with self._lock:
            if not self.calls_left:
                raise Killed
            self.calls_left -= 1
            answer = call()
            self.calls.append(name)
            if not self.calls_left:
                raise Killed
            return answer


class Mortal(Store):
    """One for all: opening a store takes longer than what is done with it here."""

    def __init__(self, config: StoreConfig) -> None:
        super().__init__(config)
        self.life = Life()

    def _call(self, name: str, **arguments: Any) -> Any:
        what = f"{name} {arguments.get('Key', arguments.get('Prefix'))}"
        return self.life.through(what, lambda: super(Mortal, self)._call(name, **arguments))

    def upload(self, key: str, body: Any) -> None:
        self.life.through(f"upload {key}", lambda: super(Mortal, self).upload(key, body))


@dataclass
class Pods:
    """Two of them, each with one rank, and the folder of the run in S3."""

    store: Mortal
    name: str
    memory: Path

    def run(self) -> CheckpointRepository:
        return CheckpointRepository(
            self.store, f"runs/{self.name}", world_size=len(SLOTS), compatibility_key="contract"
        )

    def tier(self, rank: int) -> MemoryTier:
        return MemoryTier(self.memory / self.name / f"rank-{rank}", rank, len(SLOTS))

    def work(self, *slots: int) -> None:
        """Their agents start one after the other, find what waits in memory, and bring it to S3."""
        for slot in slots:
            run = self.run()
            watch = RunScanner(CONFIG, "boot", run)
            watch.directive = quiet(2, slot)
            agent = Uploader(
                repository=run,
                world_size=len(SLOTS),
                claim=watch.claim,
                owns=watch.owns,
                on_commit=lambda: None,
                deletion_seconds=60.0,
            )
            agent.set_context(
                UploadContext(
                    attempt=2, slot=slot, lineage=LINEAGE, tiers={slot: self.tier(slot)}, keep=RetentionPolicy(last=2)
                )
            )
            agent.confirm_attempt(2, RetentionPolicy(last=2), time.monotonic())
            while agent._upload_next() or agent._commit_next() or agent._delete_next():
                pass

    def train(self) -> None:
        for checkpoint in MADE:
            for rank in SLOTS:
                data = content(checkpoint, rank)
                tier = self.tier(rank)
                tier.prepare(len(data), 1)
                assert tier.write(checkpoint, persist=True, chunks=[memoryview(data)], size_bytes=len(data))
            self.work(1, 0)


def content(checkpoint: CheckpointId, rank: int) -> bytes:
    return f"{checkpoint} of rank {rank}".encode() * 10


@pytest.fixture
def new_pods(s3: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Pods]]:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr(uploader, "MIN_ORPHAN_AGE", timedelta(0))
    store = Mortal(s3.config())
    run = Pods(store, "template", tmp_path).run()
    assert run.claim(owner(1), "") is None
    for checkpoint in BEFORE:
        for rank in SLOTS:
            payload = memoryview(content(checkpoint, rank))
            record = ShardRecord(
                rank=rank,
                world_size=len(SLOTS),
                checkpoint=checkpoint,
                size_bytes=payload.nbytes,
                crc32s=compute_checksums(payload),
            )
            run.put_shard(record, MemoryReader(payload))
        assert run.commit(checkpoint, (FIRST,)) == []

    def make(name: str) -> Pods:
        shutil.copytree(s3.bucket_path / "runs/template", s3.bucket_path / "runs" / name)  # with its attributes
        return Pods(store, name, tmp_path)

    yield make


def restorable(run: CheckpointRepository, told: Sequence[Attempt]) -> CheckpointId:
    """What a job goes on from that was told of these attempts: a new one has nothing but S3."""
    attempts = merge_attempts(run.list_attempts(), told)
    return filter_by_lineage(run.list_checkpoints(), attempts[-1].attempt, attempts)[0]


def test_killed_after_every_call(new_pods: Callable[[str], Pods], s3: Gateway) -> None:
    pods = new_pods("whole")
    pods.store.life = life = Life()
    pods.train()
    calls, wanted = life.calls, s3.objects("runs/whole")
    assert [name for name in wanted if name.startswith("manifests/")] == [
        f"manifests/{checkpoint}.json" for checkpoint in ("20.a1", "30.a2", "40.a2")
    ]
    assert {name.split()[0] for name in calls} >= {"upload", "put_object", "delete_object"}
    assert "put_object runs/whole/OWNER.json" in calls

    for count in range(1, len(calls)):
        pods = new_pods(f"after-{count}")
        pods.store.life = life = Life(calls_left=count)
        with pytest.raises(Killed):
            pods.train()
        pods.store.life = Life(calls=life.calls)
        last = f"call {count}, {life.calls[-1]}"
        assert_newest(pods, last)
        if "rank-00001" in last and "steps" in last:
            pods.work(0)  # of slot 1 alone the agent is dead
            assert_newest(pods, last)
        if MADE[-1] in {held.checkpoint for held in pods.tier(1).list_snapshots()}:
            pods.work(1, 0)  # the pods live on: agents that start anew finish what was begun
            assert s3.objects(f"runs/{pods.name}") == wanted, last


def assert_newest(pods: Pods, last: str) -> None:
    """What a job would go on from is the newest that was committed, and whole."""
    written = [name.split("/", 2)[-1] for name in pods.store.life.calls if name.startswith("put_object")]
    newest = max((c for c in MADE if f"manifests/{c}.json" in written), default=CheckpointId(20, 1))
    assert restorable(pods.run(), told=LINEAGE) == newest, last
    # A new job does not know of attempt 2 before its record is there: then the newest of attempt 1 is as good.
    alone = newest if "attempts/2.json" in written else BEFORE[-1]
    assert restorable(pods.run(), told=()) == alone, last
    for checkpoint, rank in itertools.product({newest, alone}, SLOTS):
        shard = pods.run().read_shard(checkpoint, rank)
        assert b"".join(shard.chunks) == content(checkpoint, rank), last
