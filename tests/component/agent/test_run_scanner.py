"""Tests of scanning a run on a real S3 server, including corrupt checkpoints and foreign owners."""

import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from ciuic_agent.checkpoints import run_scanner
from ciuic_agent.checkpoints.run_scanner import RunNotOwnedError, RunScanner
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, StoreState
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.agents import JOB_UID, attempt_link
from tests.support.processes.runs import FIRST, config, file, new_run, owner, save, scan_run
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS


def test_checkpoint_with_a_missing_shard_is_reported_and_skipped(s3: S3Server, run: CheckpointRepository) -> None:
    old = save(run, 10, FIRST)
    new = save(run, 20, FIRST)
    file(s3, "steps/20.a1/rank-00001").unlink()
    state = scan_run(s3, run)
    assert state.manifests == (old,)
    assert state.refused == (f"{new}: rank-00001 is missing",)
    assert state.compatibility_key == "contract"


def test_truncated_shard_is_reported(s3: S3Server, run: CheckpointRepository) -> None:
    save(run, 20, FIRST)
    file(s3, "steps/20.a1/rank-00000").write_bytes(b"short")
    state = scan_run(s3, run)
    assert state.manifests == ()
    assert state.refused == ("20.a1: rank-00000 has 5 bytes instead of 1000",)


@pytest.mark.parametrize("text", [b"", b"{", b'{"checkpoint": {"step": 9, "attempt": 9}}'])
def test_unreadable_manifest_is_reported(s3: S3Server, run: CheckpointRepository, text: bytes) -> None:
    old = save(run, 10, FIRST)
    new = save(run, 20, FIRST)
    file(s3, f"manifests/{new}.json").write_bytes(text)
    state = scan_run(s3, run)
    assert state.manifests == (old,)
    assert len(state.refused) == 1 and state.refused[0].startswith("20.a1: its manifest")


@pytest.mark.parametrize("version", [1, 3])
def test_other_manifest_version_blocks_the_run_instead_of_being_skipped(
    s3: S3Server, run: CheckpointRepository, version: int
) -> None:
    save(run, 10, FIRST)
    file(s3, f"manifests/{save(run, 20, FIRST)}.json").write_bytes(b'{"version": %d}' % version)
    state = scan_run(s3, run)
    assert state.store is StoreState.REFUSED and f"manifest version {version}" in state.message


def test_unrelated_objects_are_ignored(s3: S3Server, run: CheckpointRepository) -> None:
    new = save(run, 10, FIRST)
    for name in ("manifests/notes.txt", "manifests/x.a1.json", "attempts/readme", "attempts/old.json"):
        file(s3, name).write_text("hello")
    state = scan_run(s3, run)
    assert (state.manifests, state.refused, state.attempts) == ((new,), (), (FIRST,))


def test_highest_attempt_includes_uncommitted_uploads(s3: S3Server, run: CheckpointRepository) -> None:
    save(run, 10, FIRST)
    file(s3, "steps/20.a7").mkdir()
    file(s3, "steps/20.a7/rank-00001").write_bytes(b"a shard")
    assert scan_run(s3, run, 0).highest_attempt == 7


@pytest.mark.parametrize("name", ["claims/g1.a1.mine.json", "attempts/1.json"])
def test_corrupt_run_record_blocks_the_run(s3: S3Server, run: CheckpointRepository, name: str) -> None:
    save(run, 10, FIRST)
    run.claims.claim(owner(1), "")
    file(s3, name).write_text("{")
    state = scan_run(s3, new_run(s3))
    assert state.store is StoreState.REFUSED
    assert file(s3, name).name in state.message


def test_scan_of_a_long_history_needs_few_requests(
    s3: S3Server, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    links: list[Attempt] = [FIRST]
    for number in range(2, 13):
        save(run, 10 * number - 9, links[-1], tuple(links[:-1]))
        base = save(run, 10 * number - 8, links[-1], tuple(links[:-1]))
        links.append(attempt_link(number, number - 1, base))
    calls: list[str] = []
    original = S3Store._call

    def counting_call(self: S3Store, name: str, **arguments: object) -> object:
        calls.append(f"{name} {arguments.get('Key', arguments.get('Prefix'))}")
        return original(self, name, **arguments)

    monkeypatch.setattr(S3Store, "_call", counting_call)
    scanner = RunScanner(config(s3), "boot", new_run(s3))
    scanner.directive = Directive(attempt=12, run=False, slot=0, parent=11, lineage=tuple(links))
    scanner.scan(12)
    first = len(calls)
    calls[:] = []
    assert scanner.run_state is not None and len(scanner.run_state.manifests) == 16
    scanner.scan(12)
    assert len(calls) <= 5, calls  # These are the probe, three listings and the fingerprint.
    assert first < 60


def test_checkpoints_on_the_lineage_are_listed_first(s3: S3Server, run: CheckpointRepository) -> None:
    base = save(run, 5, FIRST)
    dead = attempt_link(2)
    for step in range(100, 120):
        save(run, step, dead)
    state = scan_run(s3, run, attempt=3, parent=1, lineage=(FIRST,))
    assert state.manifests[0] == base
    assert len(state.manifests) == 16


def test_foreign_owner_is_reported_until_takeover(s3: S3Server, run: CheckpointRepository) -> None:
    run.claims.claim(owner(5, "stranger"), "")
    scanner = RunScanner(config(s3), "boot", run)
    scanner.directive = Directive(attempt=6, run=False, slot=0, claim=True)
    scanner.scan(6)
    assert scanner.run_state is not None and scanner.run_state.owner == owner(5, "stranger")
    assert scanner.run_state.claimed_attempt == 0
    with pytest.raises(RunNotOwnedError, match="stranger"):
        scanner.claim()
    scanner.directive = msgspec.structs.replace(scanner.directive, take_over="stranger")
    scanner.scan(6)
    assert scanner.run_state.claimed_attempt == 6
    assert scanner.run_state.owner is not None and scanner.run_state.owner.uid == JOB_UID


@pytest.mark.parametrize(("unanswered", "reported_attempt"), [("get_object", 2), ("list_objects_v2", 1)])
def test_unresponsive_store_is_reported_during_the_scan(
    s3: S3Server, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch, unanswered: str, reported_attempt: int
) -> None:
    """This lets attempt 2 resume from memory. A slow listing does not count as unresponsive."""
    scanner = RunScanner(config(s3), "boot", run)
    scanner.scan(1)
    original = S3Store._call
    requested = threading.Event()
    unblocked = threading.Event()

    def blocking_call(self: S3Store, name: str, **arguments: object) -> object:
        if name == unanswered:
            requested.set()
            unblocked.wait(GUARD_SECONDS)
        return original(self, name, **arguments)

    monkeypatch.setattr(S3Store, "_call", blocking_call)
    monkeypatch.setattr(run_scanner, "RESPONSE_TIMEOUT_SECONDS", 0)
    with ThreadPoolExecutor(1) as thread:
        scan_future = thread.submit(scanner.scan, 2)
        requested.wait(GUARD_SECONDS)
        state = scanner.run_state
        unblocked.set()
        scan_future.result()
    assert state is not None and state.scanned_attempt == reported_attempt
    assert state.store is (StoreState.UNREACHABLE if reported_attempt == 2 else StoreState.OK)
    assert scanner.run_state is not None and (scanner.run_state.store, scanner.run_state.scanned_attempt) == (
        StoreState.OK,
        2,
    )
