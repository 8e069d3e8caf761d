"""Helpers that write, scan and corrupt a run's checkpoints on an S3 server."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Owner, RetentionPolicy, RunState
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import ShardRecord, read_best_checkpoint
from ciuic_store.repository import CheckpointRepository
from ciuic_store.retention import select_deletions
from tests.support.builders import agent_config
from tests.support.processes.agents import JOB_UID, attempt_link
from tools.processes.s3_server import S3Server

WORLD = 2
PREFIX = "runs/team/tiny"
FIRST = attempt_link(1)


def new_run(s3: S3Server, compatibility_key: str = "contract") -> CheckpointRepository:
    return CheckpointRepository(S3Store(s3.config()), PREFIX, compatibility_key=compatibility_key, job_uid=JOB_UID)


def config(s3: S3Server, uid: str = JOB_UID) -> AgentConfig:
    return agent_config(job_uid=uid, nodes=WORLD, store=s3.config())


def content(checkpoint: CheckpointId, rank: int, size_bytes: int = 1000) -> bytes:
    return (f"{checkpoint}/{rank};".encode() * size_bytes)[:size_bytes]


def put(run: CheckpointRepository, checkpoint: CheckpointId, rank: int, size_bytes: int = 1000) -> None:
    put_data(run, checkpoint, rank, content(checkpoint, rank, size_bytes))


def put_data(run: CheckpointRepository, checkpoint: CheckpointId, rank: int, data: bytes) -> None:
    payload = memoryview(data)
    record = ShardRecord(
        rank=rank,
        world_size=WORLD,
        checkpoint=checkpoint,
        size_bytes=len(data),
        crc32s=(),
        best=read_best_checkpoint(payload),
    )
    run.writer.put_shard(record, MemoryReader(payload))


def save(run: CheckpointRepository, step: int, link: Attempt, lineage: tuple[Attempt, ...] = ()) -> CheckpointId:
    checkpoint = CheckpointId(step, link.attempt)
    for rank in range(WORLD):
        put(run, checkpoint, rank)
    assert run.writer.commit(checkpoint, (*lineage, link), WORLD) == []
    return checkpoint


def apply_retention(
    run: CheckpointRepository,
    tip: int,
    lineage: tuple[Attempt, ...],
    may_delete: Callable[[], bool] = lambda: True,
    *,
    every_steps: int = 0,
    days_later: int = 0,
) -> list[CheckpointId]:
    """Keep the last two checkpoints, and return the deleted ones."""
    now = datetime.now(UTC) + timedelta(days=days_later)
    inventory = run.retention.take_inventory(tip, lineage, now - timedelta(days=1))
    causes = select_deletions(inventory, RetentionPolicy(last=2, every_steps=every_steps))
    deleted = list(run.retention.delete_checkpoints(causes, may_delete))
    run.retention.delete_unused_chunks(inventory, may_delete)
    run.leftovers.abort_stale_uploads(inventory, now, may_delete)
    return deleted


def scan_run(
    s3: S3Server, run: CheckpointRepository, attempt: int = 9, parent: int | None = None, **fields: object
) -> RunState:
    watch = RunScanner(config(s3), "boot", run)
    watch.directive = Directive(attempt=attempt, run=False, slot=0, parent=parent, **fields)  # type: ignore[arg-type]
    watch.scan(attempt)
    assert watch.run_state is not None
    return watch.run_state


def read(run: CheckpointRepository, checkpoint: CheckpointId, rank: int, world_size: int = WORLD) -> bytes:
    pieces = run.reader.read_shard(checkpoint, rank, world_size).read(0)
    return b"".join(pieces)


def file(s3: S3Server, name: str) -> Path:
    """Return the path of an object of the run.

    The writer's UID is added after a checkpoint or attempt that lacks it.
    """
    return s3.bucket_path / PREFIX / re.sub(r"^\w+/(\d+\.a)?\d+(?=/|\.json|$)", rf"\g<0>.{JOB_UID}", name)


def corrupt_file(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def owner(attempt: int, uid: str = "mine") -> Owner:
    return Owner(uid=uid, cluster="cluster-1", namespace="team", name="tiny", attempt=attempt)
