"""Tests the bounds of retention and its races with pins, on a store in a directory."""

import itertools
import random
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.resume_pins import ResumePins
from ciuic_api.wire.lineage import Attempt, filter_by_lineage
from ciuic_api.wire.messages import PinOrders, RetentionPolicy
from ciuic_store.__main__ import main
from ciuic_store.backends.base import StoreFullError
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.claims import find_attempt_owner
from ciuic_store.pins import PinRefusedError, PinSet
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.writer import CheckpointWriter
from ciuic_store.retention import (
    Cause,
    Inventory,
    Traits,
    find_unneeded_attempts,
    select_deletions,
    select_unused_chunks,
)
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import FIRST, apply_retention, content, owner, read, save
from tests.support.stored_files import describe_part

KEEP = RetentionPolicy(last=2)
OLDEST = CheckpointId(10, 1)


def open_run(directory: Path, uid: str = "mine") -> CheckpointRepository:
    config = parse_url(str(directory))
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key="", job_uid=uid)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return a run with the steps 10, 20 and 30."""
    run = open_run(tmp_path / "run")
    run.claims.claim(owner(1), "")
    for step in (10, 20, 30):
        save(run, step, FIRST)
    return tmp_path / "run"


def list_steps(path: Path) -> list[int]:
    return sorted(checkpoint.step for checkpoint in open_run(path).catalog.list_checkpoints())


@pytest.mark.parametrize("seed", range(10))
def test_any_history_keeps_the_newest_checkpoints_and_a_bounded_rest(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciuic_store.retention.MAX_ATTEMPTS_WITH_RECORDS", 3)
    draw = random.Random(seed)
    keep = RetentionPolicy(last=2 + seed % 3)
    committed: dict[CheckpointId, Traits] = {}
    uploaded: set[CheckpointId] = set()
    recorded: list[Attempt] = []
    history: list[CheckpointId] = []
    for attempt in range(1, 150):
        if len(history) > 1 and draw.random() < 0.2:
            history.pop()  # The job falls back to an older checkpoint.
        restored = history[-1] if history else None
        recorded.append(Attempt(attempt=attempt, parent=restored.attempt if restored else None, restored=restored))
        first = restored.step + 1 if restored else 1
        *saved, unfinished = (CheckpointId(step, attempt) for step in range(first, first + draw.randint(1, 4)))
        committed |= dict.fromkeys(saved, Traits())
        uploaded |= {*saved, unfinished}
        history += saved
        run = Inventory(tip=attempt, attempts=recorded, committed=committed, uploaded=uploaded, old=set(committed))
        deleted = select_deletions(run, keep)
        assert not deleted.keys() & history[-keep.last :]
        assert restored not in deleted or len(saved) >= keep.last
        committed = {checkpoint: Traits() for checkpoint in committed if checkpoint not in deleted}
        history = [checkpoint for checkpoint in history if checkpoint in committed]
        uploaded -= deleted.keys()
        unneeded = find_unneeded_attempts(uploaded, attempt, recorded)
        recorded = [link for link in recorded if link.attempt not in unneeded]
        assert filter_by_lineage(committed, attempt, recorded) == history[::-1]
        assert len(uploaded) <= 2 * keep.last + 2 and len(recorded) <= 2 * keep.last + 6
        if len(saved) >= keep.last:
            assert set(committed) == set(saved[-keep.last :])


def test_chunk_stays_while_a_checkpoint_an_upload_or_an_earlier_run_may_need_it() -> None:
    origins = {"unused": 10, "shared": 10, "of a damaged one": 20, "of an update": 30, "uploading": 40, "released": 35}
    chunks = {name: CheckpointId(step, 2) for name, step in origins.items()} | {"earlier run": CheckpointId(5, 1)}
    committed = {
        CheckpointId(20, 2): Traits(is_damaged=True),
        CheckpointId(30, 2): Traits(chunks={"shared": 1}),
        CheckpointId(50, 2): Traits(is_automatic=True),
    }
    run = Inventory(tip=2, run_start=2, attempts=[attempt_link(2)], committed=committed)
    assert select_unused_chunks(run, chunks, {"released", "shared"}) == ["unused", "released"]


def test_abandoned_checkpoints_stay_until_a_later_attempt_has_committed() -> None:
    committed = {CheckpointId(step, 1): Traits() for step in (10, 20)}
    attempts = [FIRST, attempt_link(2, 1, OLDEST)]
    assert not select_deletions(Inventory(tip=2, attempts=attempts, committed=committed, old=set(committed)), KEEP)


def test_checkpoints_of_a_completed_run_outlast_the_next_run() -> None:
    completed = CheckpointId(10, 1)
    abandoned = CheckpointId(10, 2)
    current = CheckpointId(10, 3)
    committed = dict.fromkeys((completed, abandoned, current), Traits())
    attempts = [FIRST, attempt_link(2), attempt_link(3, 2)]
    run = Inventory(tip=3, run_start=2, attempts=attempts, committed=committed, old=set(committed))
    assert select_deletions(run, KEEP) == {abandoned: Cause.ABANDONED}


def test_recent_shards_are_deleted_only_if_the_committing_pod_has_given_them_up() -> None:
    skipped, waiting, newest = (CheckpointId(step, 1) for step in (20, 30, 40))
    fields: dict[str, Any] = {"committed": {OLDEST: Traits()}, "uploaded": {skipped, waiting, newest}}
    assert not select_deletions(Inventory(tip=1, attempts=[FIRST], **fields), KEEP)
    run = Inventory(tip=1, attempts=[FIRST], protected={waiting}, superseded_before=newest, **fields)
    assert select_deletions(run, KEEP) == {skipped: Cause.INCOMPLETE}


class Killed(Exception):
    """The deleting process has died."""


def test_a_pin_at_any_moment_of_a_deletion_is_either_refused_or_honored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pin arrives before each request of the deletion in turn, which then continues or is killed."""
    monkeypatch.setattr("ciuic_store.repository.requests.MAX_CONCURRENCY", 1)
    monkeypatch.setattr("os.fsync", lambda descriptor: None)

    def race(position: int, is_killed: bool) -> bool | None:
        directory = tmp_path / f"{position}-{is_killed}"
        deleter = open_run(directory)
        pinner = open_run(directory)
        requests = itertools.count()
        for step in (10, 20, 30):
            save(deleter, step, FIRST)
        manifest = pinner.catalog.get_manifest(OLDEST)
        outcomes = []

        def interleave(request: Callable[[str], object]) -> Callable[[str], object]:
            def send(key: str) -> object:
                if next(requests) == position:
                    try:
                        outcomes.append(bool(pinner.retention.pin(manifest, user=None, reason=None, expires=None)))
                    except PinRefusedError:
                        outcomes.append(False)
                    if is_killed:
                        raise Killed
                return request(key)

            return send

        for name in ("list", "delete"):
            monkeypatch.setattr(deleter.store, name, interleave(getattr(deleter.store, name)))
        try:
            apply_retention(deleter, 1, (FIRST,))
        except Killed:
            apply_retention(open_run(directory), 1, (FIRST,))
        if outcomes == [True]:
            assert read(open_run(directory), OLDEST, 0) == content(OLDEST, 0)
            assert deleter.writer.commit(OLDEST, (FIRST,), 2) == []
        else:
            assert list_steps(directory) == [20, 30] and not pinner.pins.read()
        return outcomes[0] if outcomes else None

    for is_killed in (False, True):
        results = (race(position, is_killed) for position in itertools.count())
        assert set(itertools.takewhile(lambda result: result is not None, results)) == {True, False}


def test_an_expired_pin_keeps_nothing_and_an_unreadable_one_never_expires(path: Path) -> None:
    run = open_run(path)
    now = datetime.now(UTC)
    save(run, 40, FIRST)
    run.retention.pin(run.catalog.get_manifest(OLDEST), user=None, reason=None, expires=now - timedelta(seconds=1))
    (path / "pins/20.a1.torn.json").write_text("{")
    assert apply_retention(run, 1, (FIRST,)) == [OLDEST]
    run.leftovers.delete_old_records(run.retention.take_inventory(1, (), now), now, lambda: True)
    assert [file.name for file in (path / "pins").iterdir()] == ["20.a1.torn.json"]


def test_fork_pins_its_source_during_the_copy(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_shard = CheckpointWriter.put_shard

    def apply_retention_first(*arguments: Any) -> None:
        assert apply_retention(open_run(path), 1, (FIRST,)) == []
        put_shard(*arguments)

    monkeypatch.setattr(CheckpointWriter, "put_shard", apply_retention_first)
    main(["fork", str(path), str(path.with_name("fork")), "--checkpoint=10"])
    assert list_steps(path.with_name("fork")) == [10]
    assert apply_retention(open_run(path), 1, (FIRST,)) == [OLDEST]


def test_a_full_store_can_be_forked(
    path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*arguments: object, **options: object) -> None:
        raise StoreFullError("it is full")

    monkeypatch.setattr(PinSet, "add", refuse)
    main(["fork", str(path), str(path.with_name("fork"))])
    assert "30.a1 is not pinned" in capsys.readouterr().err


def test_what_attempts_store_besides_checkpoints_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    for module in ("repository.leftovers", "retention"):
        monkeypatch.setattr(f"ciuic_store.{module}.MAX_ATTEMPTS_WITH_RECORDS", 2)
    path = tmp_path / "run"
    now = datetime.now(UTC)
    earlier = open_run(path, "earlier")
    run = open_run(path)
    earlier.claims.claim(owner(1, "earlier"), "")
    profile = Path(run.files.put_file("diagnostics/profiles/1.json", b"trace"))
    newest = save(earlier, 1, FIRST)
    counts = []
    for attempt in range(2, 12):
        assert run.claims.claim(owner(attempt), "earlier") is None
        newest = save(run, attempt, attempt_link(attempt, newest.attempt, newest))
        run.files.put_file(f"diagnostics/a{attempt}/slot-00000.json", b"{}")
        run.updates.put_update(attempt, 0, describe_part("/output", newest, files={}))
        apply_retention(run, attempt, ())
        run.leftovers.delete_old_records(run.retention.take_inventory(attempt, (), now), now, lambda: True)
        counts.append(len(list(path.rglob("*"))))
    assert len(set(counts[-5:])) == 1, counts
    assert list_steps(path) == [10, 11] and profile.exists()
    assert run.updates.open_update(
        0, describe_part("/output", newest, files={}).token, 0, lambda: True
    ) and run.claims.read_owner("mine") == owner(11)
    claims = run.claims.list_claims()
    assert [find_attempt_owner(claims, attempt) for attempt in (1, 2, 5)] == ["earlier", "mine", "mine"]


def list_pinned(run: CheckpointRepository) -> list[int]:
    return sorted(pin.checkpoint.step for pin in run.pins.read().values())


def test_first_and_latest_unverified_checkpoint_stay_pinned_until_released(path: Path) -> None:
    run = open_run(path)
    pins = ResumePins(run)
    for step in (10, 20, 30):
        assert not pins.apply(PinOrders(unverified=CheckpointId(step, 1)))
    assert list_pinned(run) == [10, 30]
    run.pins.remove(max(run.pins.read()))
    pins.apply(PinOrders(unverified=CheckpointId(30, 1)))
    assert list_pinned(run) == [10], "the user has released it"
    pins.apply(PinOrders(verified=CheckpointId(30, 1)))
    assert list_pinned(run) == [10], "training has not continued from that one"
    run.retention.pin(run.catalog.get_manifest(OLDEST), user="someone", reason=None, expires=None)
    pins.apply(PinOrders(verified=OLDEST))
    assert [pin.user for pin in run.pins.read().values()] == ["someone"]


def test_newest_committed_checkpoint_before_a_divergence_is_pinned(path: Path) -> None:
    run = open_run(path)
    pins = ResumePins(run)
    pins.pin_finite(5, lambda _: True)
    pins.pin_finite(45, lambda checkpoint: checkpoint.step != 30)
    assert list_pinned(run) == [20]
    save(run, 40, FIRST)
    pins.pin_finite(45, lambda _: True)
    assert list_pinned(run) == [20, 40], "its upload has finished late"


def test_checkpoint_is_protected_until_it_can_be_pinned(path: Path) -> None:
    run = open_run(path)
    late = CheckpointId(40, 1)
    pins = ResumePins(run)
    assert pins.apply(PinOrders(pending=OLDEST, abandoned=(late,))) == {OLDEST, late}
    save(run, 40, FIRST)
    assert not pins.apply(PinOrders(unverified=late, abandoned=(late,)))
    assert list_pinned(run) == [40]
