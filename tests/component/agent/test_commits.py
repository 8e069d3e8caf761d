"""Tests of atomic checkpoint commits and exclusive run ownership on a real S3 server."""

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import StoreUnreachableError, WriteConflictError
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import FIRST, WORLD, file, new_run, owner, put, save, scan_run
from tools.processes.s3_server import S3Server


def test_checkpoint_is_visible_only_after_commit(s3: S3Server, run: CheckpointRepository) -> None:
    old = save(run, 10, FIRST)
    new = CheckpointId(20, 1)
    put(run, new, 0)
    assert run.writer.commit(new, (FIRST,), WORLD) == [1]
    put(run, new, 1)
    assert scan_run(s3, run).manifests == (old,)  # as after a crash between the last shard and the manifest
    assert run.writer.commit(new, (FIRST,), WORLD) == []
    assert scan_run(s3, run).manifests == (new, old)
    assert run.writer.commit(new, (FIRST,), WORLD) == []  # a retry, as after a lost response


def test_shard_without_a_record_counts_as_missing(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = CheckpointId(10, 1)
    put(run, checkpoint, 0)
    put(run, checkpoint, 1)
    file(s3, "steps/10.a1/rank-00001.json").unlink()
    assert run.writer.commit(checkpoint, (FIRST,), WORLD) == [1]


def test_conflicting_attempts_with_the_same_number_cannot_both_commit(s3: S3Server, run: CheckpointRepository) -> None:
    save(run, 10, attempt_link(1))
    other = new_run(s3)
    checkpoint = CheckpointId(20, 1)
    put(other, checkpoint, 0)
    put(other, checkpoint, 1)
    with pytest.raises(WriteConflictError):
        other.writer.commit(checkpoint, (attempt_link(1, parent=0, restored=CheckpointId(5, 0)),), WORLD)
    assert scan_run(s3, run).manifests == (CheckpointId(10, 1),)


def test_existing_manifest_is_not_overwritten(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = save(run, 10, FIRST)
    with pytest.raises(WriteConflictError):
        new_run(s3, compatibility_key="another").writer.commit(checkpoint, (FIRST,), WORLD)


def test_ancestors_without_checkpoints_are_recorded(s3: S3Server, run: CheckpointRepository) -> None:
    """Attempt 2 has no checkpoint, but only its record shows that attempt 3 descends from attempt 1."""
    base = save(run, 10, FIRST)
    second = attempt_link(2, 1, base)
    third = attempt_link(3, 2, base)
    newest = save(run, 20, third, lineage=(FIRST, second))
    assert run.attempts.list_attempts() == [FIRST, second, third]
    file(s3, "manifests/20.a3.json").unlink()
    assert scan_run(s3, new_run(s3), attempt=0).manifests == (base,)
    assert newest.attempt == 3


def test_commit_accepts_a_compacted_lineage(s3: S3Server, run: CheckpointRepository) -> None:
    """The operator merges the oldest lineage links if many attempts have run since the last commit."""
    base = save(run, 10, FIRST)
    second = attempt_link(2, 1, base)
    third = attempt_link(3, 2, base)
    save(run, 20, third, lineage=(FIRST, second))
    joined = attempt_link(3, 1, base)
    fourth = attempt_link(4, 3, CheckpointId(20, 3))
    assert save(new_run(s3), 30, fourth, lineage=(FIRST, joined)) == CheckpointId(30, 4)


def test_claim_requires_a_current_attempt_or_a_takeover(run: CheckpointRepository) -> None:
    assert run.claims.claim(owner(1), "") is None
    assert run.claims.claim(owner(1), "") is None
    assert run.claims.claim(owner(3), "") is None
    assert run.claims.claim(owner(2), "") == owner(3)  # a delayed claim by a superseded attempt
    assert run.claims.claim(owner(4, "other"), "") == owner(3)
    assert run.claims.claim(owner(4, "other"), "unrelated") == owner(3)
    assert run.claims.claim(owner(4, "other"), "mine") is None  # an explicit takeover from the previous owner
    assert run.claims.read_owner("mine") == owner(4, "other")
    assert run.claims.claim(owner(9), "") == owner(4, "other")


def test_claim_is_retryable_after_a_write_conflict(run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch) -> None:
    """S3 returns 409 for concurrent writes and stores nothing."""

    def put(store: S3Store, key: str, data: bytes, **_: object) -> str:
        raise WriteConflictError(key)

    assert run.access.probe("nonce")
    with monkeypatch.context() as busy:
        busy.setattr(S3Store, "put", put)
        with pytest.raises(StoreUnreachableError):
            run.claims.claim(owner(1), "")
    assert run.claims.read_owner("mine") is None
    assert run.claims.claim(owner(1), "") is None
