"""Tests of checkpoint retention and garbage collection on a real S3 server."""

import itertools

import msgspec
import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.s3 import S3Store
from ciuic_store.manifest import read_best_checkpoint
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import BEST, select_checkpoint
from ciuic_store.snapshots.shard_format import ShardIdentity, build_layout
from tests.support.processes.agents import JOB_UID, attempt_link
from tests.support.processes.runs import (
    FIRST,
    PREFIX,
    WORLD,
    apply_retention,
    file,
    new_run,
    put,
    put_data,
    save,
    scan_run,
)
from tools.processes.s3_server import S3Server


def test_a_restored_checkpoint_expires_like_any_other(s3: S3Server, run: CheckpointRepository) -> None:
    for step in (10, 20, 30, 40):
        save(run, step, FIRST)
    second = attempt_link(2, 1, CheckpointId(20, 1))
    for step in (25, 35, 45):
        save(run, step, second, lineage=(FIRST,))
    deleted = apply_retention(run, 2, (FIRST, second))
    assert deleted == [CheckpointId(10, 1), CheckpointId(20, 1), CheckpointId(25, 2)]
    # 30.a1 and 40.a1 are off the lineage, so they stay for a day.
    assert [name for name in s3.objects() if name.startswith("manifests/")] == [
        f"manifests/{name}.json" for name in ("30.a1", "35.a2", "40.a1", "45.a2")
    ]
    assert not [name for name in s3.objects() if name.startswith(("steps/10.a1", "steps/25.a2"))]


def test_a_restored_checkpoint_that_only_the_operator_knows_of_is_kept(s3: S3Server, run: CheckpointRepository) -> None:
    for step in (10, 20, 30, 40):
        save(run, step, FIRST)
    unrecorded = attempt_link(2, 1, CheckpointId(10, 1))
    assert apply_retention(run, 1, (FIRST, unrecorded)) == [CheckpointId(20, 1)]


def test_manifest_is_deleted_before_its_shards(s3: S3Server, run: CheckpointRepository) -> None:
    for step in (10, 20, 30):
        save(run, step, FIRST)
    permissions = itertools.chain([True, True], itertools.repeat(False))
    assert apply_retention(run, 1, (FIRST,), lambda: next(permissions)) == []
    assert "manifests/10.a1.json" not in s3.objects()
    assert "steps/10.a1/rank-00000" in s3.objects()
    assert scan_run(s3, run).refused == ()


def test_interrupted_deletion_is_completed_later(s3: S3Server, run: CheckpointRepository) -> None:
    for step in (10, 20, 30):
        save(run, step, FIRST)
    permissions = itertools.chain([True, True], itertools.repeat(False))
    apply_retention(run, 1, (FIRST,), lambda: next(permissions))
    put(run, CheckpointId(25, 1), 0)  # an upload in progress that is newer than a retained checkpoint
    other = attempt_link(7)
    put(run, CheckpointId(5, 7), 0)  # on another lineage
    assert apply_retention(run, 1, (FIRST, other)) == [CheckpointId(10, 1)]
    remaining = {name.split("/")[1] for name in s3.objects() if name.startswith("steps/")}
    assert remaining == {"20.a1", "30.a1", "25.a1", "5.a7"}


def test_periodic_checkpoints_are_retained(s3: S3Server, run: CheckpointRepository) -> None:
    """The first checkpoint at or after each multiple is retained. Step 200 was never uploaded."""
    for step in (50, 100, 150, 250, 280, 300, 350, 400, 410):
        save(run, step, FIRST)
    deleted = apply_retention(run, 1, (FIRST,), every_steps=100)
    assert [checkpoint.step for checkpoint in deleted] == [50, 150, 280, 350]
    assert apply_retention(run, 1, (FIRST,), every_steps=100) == []


def build_shard_header(checkpoint: CheckpointId, best: CheckpointId | None) -> bytes:
    """Build a shard header that names the best checkpoint, as the trainer does."""
    identity = ShardIdentity(checkpoint=checkpoint, rank=0, world_size=WORLD)
    return build_layout(identity, [], {"train": {"best_checkpoint": msgspec.to_builtins(best)}}).header


@pytest.mark.parametrize(
    ("best", "superfluous"),
    [
        pytest.param({10: 10, 20: 20, 30: 20, 40: 20, 50: 20}, [10, 30], id="named-by-newest"),
        pytest.param({10: 10, 20: 20, 30: 20, 40: 35, 50: 35}, [10, 30], id="previous-best-if-never-uploaded"),
        pytest.param({10: 10, 20: 20, 30: 20, 40: 20, 50: None}, [10, 30], id="newest-names-none"),
    ],
)
def test_best_checkpoint_is_retained(
    run: CheckpointRepository, best: dict[int, int | None], superfluous: list[int]
) -> None:
    for step, best_step in best.items():
        checkpoint = CheckpointId(step, 1)
        named = CheckpointId(best_step, 1) if best_step else None
        for rank in range(WORLD):
            put_data(run, checkpoint, rank, build_shard_header(checkpoint, named))
        assert run.writer.commit(checkpoint, (FIRST,), WORLD) == []
    deleted = apply_retention(run, 1, (FIRST,))
    assert [checkpoint.step for checkpoint in deleted] == superfluous
    assert select_checkpoint(run, BEST).checkpoint == CheckpointId(20, 1)
    assert read_best_checkpoint(memoryview(build_shard_header(CheckpointId(10, 1), None))) is None
    assert read_best_checkpoint(memoryview(b"of another trainer")) is None


def test_garbage_collection_deletes_old_off_lineage_checkpoints_and_orphans(
    s3: S3Server, run: CheckpointRepository
) -> None:
    for step in (10, 20, 30, 40):
        save(run, step, FIRST)
    second = attempt_link(2, 1, CheckpointId(20, 1))
    save(run, 25, second, lineage=(FIRST,))
    for orphan in (CheckpointId(50, 1), CheckpointId(60, 1), CheckpointId(35, 2)):
        put(run, orphan, 0)
    assert apply_retention(run, 2, (FIRST, second), lambda: False, days_later=2) == []
    assert [checkpoint.step for checkpoint in apply_retention(run, 2, (second,))] == [50, 60, 10]
    assert [checkpoint.step for checkpoint in apply_retention(run, 2, (second,), days_later=2)] == [30, 40]
    assert scan_run(s3, run, attempt=3, parent=2).manifests == tuple(CheckpointId(*c) for c in ((25, 2), (20, 1)))
    remaining = {name.split("/")[1] for name in s3.objects() if name.startswith("steps/")}
    assert remaining == {"20.a1", "25.a2", "35.a2"}


def test_garbage_collection_spares_ancestors_with_a_missing_record(s3: S3Server, run: CheckpointRepository) -> None:
    save(run, 10, FIRST)
    second = attempt_link(2, 1, CheckpointId(10, 1))
    third = attempt_link(3, 2, save(run, 20, second, lineage=(FIRST,)))
    file(s3, "attempts/2.json").unlink()
    assert apply_retention(new_run(s3), 3, (third,), days_later=2) == []


def test_garbage_collection_aborts_stale_multipart_uploads(s3: S3Server, run: CheckpointRepository) -> None:
    client = S3Store(s3.config())
    keys = [f"{PREFIX}/steps/{name}.{JOB_UID}/rank-00000" for name in ("10.a1", "10.a2")]
    for key in keys:
        client._call("create_multipart_upload", Key=key)
    lineage = (FIRST, attempt_link(2, 1, CheckpointId(10, 1)))
    apply_retention(run, 2, lineage)
    assert [upload.key for upload in client.list_incomplete_uploads(PREFIX)] == keys
    apply_retention(run, 2, lineage, days_later=2)
    assert [upload.key for upload in client.list_incomplete_uploads(PREFIX)] == keys[1:], (
        "the current attempt's upload remains"
    )
