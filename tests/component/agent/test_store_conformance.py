"""The commit and ownership protocol holds on three S3 servers, on vendor dialects and on a directory.

To test your own store instead, set CONFORMANCE_URL as described in docs/cluster/storage.md.
"""

import copy
import itertools
import os
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from botocore.exceptions import ClientError

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import PART_BYTES, Store, call_with_retries
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import TransferPool
from ciuic_store.claims import AmbiguousOwnerError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.results import Publisher
from ciuic_store.selection import list_current_checkpoints
from tests.support.builders import agent_config
from tests.support.fakes.s3_dialects import CONDITIONAL_WRITES, serve_dialect
from tests.support.processes.agents import attempt_link
from tests.support.processes.ceph_server import serve_ceph
from tests.support.processes.old_minio import serve_old_minio
from tests.support.processes.runs import FIRST, WORLD, apply_retention, content, owner, put, put_data, read, save
from tests.support.stored_versions import store_update
from tools.processes.s3_server import ACCESS_KEY, SECRET_KEY, S3Server
from tools.processes.waiting import GUARD_SECONDS

pytestmark = pytest.mark.suite("slow")

EXTERNAL_URL = os.environ.get("CONFORMANCE_URL", "")
CEPH = pytest.param("ceph", marks=pytest.mark.suite("storage"))
DIRECTORY = pytest.param("directory", marks=pytest.mark.suite("quick"))
STORES: list[object] = ["external"] if EXTERNAL_URL else ["versitygw", "minio", DIRECTORY, CEPH]
BACKENDS = STORES if EXTERNAL_URL else [*STORES, *CONDITIONAL_WRITES]
WITHOUT_DIALECTS = pytest.mark.parametrize("backend", STORES, indirect=True)
"""The dialects differ only in their conditional writes, and the real stores cover both having and lacking them."""
WITHOUT_CREATE_IF_ABSENT = ("minio", "refuses", "ignores")


class Killed(BaseException):
    """Simulates SIGKILL, so `except Exception` must not catch it."""


class KillableStore:
    """Passes calls to a store until a number of them have modified it."""

    def __init__(self, store: Store, writes: int) -> None:
        self._store = store
        self._writes = threading.Semaphore(writes)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._store, name)
        return partial(self._write, attribute) if name in ("put", "upload", "delete") else attribute

    def _write(self, method: Callable[..., None], *arguments: Any, **options: Any) -> None:
        if not self._writes.acquire(blocking=False):
            raise Killed
        method(*arguments, **options)


@dataclass
class Run:
    backend: str
    store: Store
    prefix: str

    def open(self, uid: str) -> CheckpointRepository:
        return CheckpointRepository(self.store, self.prefix, compatibility_key="", job_uid=uid)

    def claim(self, uid: str, attempt: int, take_over: str = "") -> CheckpointRepository:
        repository = self.open(uid)
        assert repository.claims.claim(owner(attempt, uid), take_over) is None
        return repository

    def kill_after(self, writes: int) -> "Run":
        return replace(self, store=cast(Store, KillableStore(self.store, writes)))

    def apply_retention(self, uid: str, *lineage: Attempt) -> list[CheckpointId]:
        """Delete everything that the last attempt of the lineage may delete, with the agent's ownership check."""
        repository = self.open(uid)
        tip = lineage[-1].attempt
        owns = partial(RunScanner(agent_config(job_uid=uid), "boot", repository).owns, tip)
        return apply_retention(repository, tip, lineage, owns, days_later=2)

    def list_keys(self) -> set[str]:
        return {entry.key.removeprefix(f"{self.prefix}/") for entry in self.store.list(f"{self.prefix}/")}

    def list_restorable(self) -> list[CheckpointId]:
        """Return the checkpoints that a new job could restore, newest first, after comparing their content."""
        repository = self.open("reader")
        checkpoints = list_current_checkpoints(repository)
        for checkpoint, rank in itertools.product(checkpoints, range(WORLD)):
            assert read(repository, checkpoint, rank) == content(checkpoint, rank)
        return checkpoints


def start_backend(name: str, directory: Path, stack: ExitStack) -> StoreConfig:
    if name == "external":
        return parse_url(EXTERNAL_URL, endpoint=os.environ.get("AWS_ENDPOINT_URL"))
    patch = stack.enter_context(pytest.MonkeyPatch.context())
    patch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    patch.setattr("ciuic_store.backends.s3.READ_SECONDS", GUARD_SECONDS)  # The servers can stall under load.
    if name == "directory":
        return StoreConfig(bucket="claim", prefix="runs", directory=str(directory))
    if name == "versitygw":
        server = S3Server(directory)
        server.start()
        stack.callback(server.stop)
        return server.config()
    if name in CONDITIONAL_WRITES:
        return stack.enter_context(serve_dialect(CONDITIONAL_WRITES[name])).config()
    serve = {"minio": serve_old_minio, "ceph": serve_ceph}[name]
    endpoint = stack.enter_context(serve(directory, "checkpoints"))
    return StoreConfig(bucket="checkpoints", prefix="runs", endpoint=endpoint)


@pytest.fixture(scope="module", params=BACKENDS)
def backend(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    with ExitStack() as stack:
        config = start_backend(request.param, tmp_path_factory.mktemp(request.param), stack)
        root = Run(request.param, open_store(config), config.prefix)
        call_with_retries(lambda: root.open("").access.probe("start"))
        yield root


@pytest.fixture
def run(backend: Run) -> Run:
    return replace(backend, prefix=f"{backend.prefix}/{uuid.uuid4().hex}")


@WITHOUT_DIALECTS
@pytest.mark.parametrize("can_copy", [True, False])
def test_large_results_do_not_pass_through_the_pod(run: Run, monkeypatch: pytest.MonkeyPatch, can_copy: bool) -> None:
    monkeypatch.setattr("ciuic_store.chunks.CHUNK_BYTES", PART_BYTES)
    files = {"model": os.urandom(2 * PART_BYTES + 100), "adapter": os.urandom(2**21), "config": b"{}", "empty": b""}
    store_update(run.open("job"), files)
    reads: list[int] = []
    read_range = run.store._read_range

    def count_read(key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        reads.append(len(part))
        return read_range(key, part, is_needed)

    def refuse(**_: object) -> None:
        raise ClientError({"Error": {"Code": "NotImplemented"}}, "CopyObject")

    monkeypatch.setattr(run.store, "_read_range", count_read)
    if not can_copy and isinstance(run.store, S3Store):
        for name in ("copy_object", "upload_part_copy"):
            monkeypatch.setattr(run.store._assembler, name, refuse)
    elif not can_copy:
        monkeypatch.delattr("os.copy_file_range", raising=False)
    elif not isinstance(run.store, S3Store):
        can_copy = hasattr(os, "copy_file_range")  # The Python of conda-forge is built for a C library without it.
    writer = copy.copy(run.store)
    writer._pool = TransferPool(2)
    Publisher(run.open("job"), writer, run.prefix, "job", lambda: None).publish()
    assert (sum(reads) <= 102 + 2 + 2 * 4096) == can_copy  # The start of each file is checked for credentials.
    assert all(run.store.get(f"{run.prefix}/results/{name}")[0] == data for name, data in files.items())
    assert not run.store.list_incomplete_uploads(f"{run.prefix}/")


def test_probe_reports_create_if_absent_and_leaves_nothing(run: Run) -> None:
    scanner = RunScanner(agent_config(), "boot", run.open("job"))
    scanner.scan(0)
    assert scanner.run_state is not None and scanner.run_state.message == ""
    assert run.list_keys() == set()
    if not EXTERNAL_URL:
        assert scanner.run_state.has_create_if_absent == (run.backend not in WITHOUT_CREATE_IF_ABSENT)


def test_commit_interrupted_at_each_write_keeps_the_previous_checkpoint(run: Run) -> None:
    """Each round takes the run over, so the writes of the claim are interrupted too."""
    newest = save(run.claim("job-1", 1), 10, FIRST)
    for writes in itertools.count():
        attempt = writes + 2
        previous = run.open("reader").claims.read_owner("reader")
        link = attempt_link(attempt, 1, newest)
        assert previous is not None
        try:
            committed = save(run.kill_after(writes).claim(f"job-{attempt}", attempt, previous.uid), 20, link)
        except Killed:
            assert run.list_restorable() == [newest], f"after {writes} writes"
        else:
            break
    assert writes >= 8 and run.list_restorable() == [committed, newest]


@WITHOUT_DIALECTS
def test_restarted_agent_finishes_an_interrupted_commit(run: Run) -> None:
    for writes in (1, 2, 3, 5):
        with pytest.raises(Killed):
            save(run.kill_after(writes).claim("job", 1), 10, FIRST)
    assert [save(run.claim("job", 1), 10, FIRST)] == run.list_restorable()


@WITHOUT_DIALECTS
def test_stale_attempt_cannot_rewind_the_owner_or_delete(run: Run) -> None:
    stale = run.claim("job", 1)
    base = save(stale, 10, FIRST)
    newest = save(run.claim("job", 3), 20, attempt_link(3, 1, base))
    for step in (20, 30, 40):
        save(stale, step, FIRST)
    assert stale.claims.claim(owner(2, "job"), "") == owner(3, "job")
    run.store.put(f"{run.prefix}/claims/g1.a2.job.json", msgspec.json.encode(owner(2, "job")))  # a delayed request
    assert stale.claims.read_owner("job") == owner(3, "job")
    assert run.apply_retention("job", FIRST) == []
    assert run.list_restorable() == [newest, base]


@WITHOUT_DIALECTS
def test_replaced_job_cannot_touch_its_successor_with_the_same_attempt_number(run: Run) -> None:
    old = run.claim("old", 1)
    base = save(old, 10, FIRST)
    second = attempt_link(2, 1, base)
    assert run.open("new").claims.claim(owner(2, "new"), "") == owner(1, "old")
    new = run.claim("new", 2, take_over="old")
    newest = save(new, 20, second, (FIRST,))
    before = run.list_keys()
    put(new, base, 0)  # The successor is drained and uploads the snapshot that it has restored.
    assert new.writer.commit(base, (FIRST, second), WORLD) == [] and run.list_keys() == before

    for checkpoint in (newest, CheckpointId(30, 2)):
        for rank in range(WORLD):
            put_data(old, checkpoint, rank, b"stale")
        old.writer.commit(checkpoint, (FIRST, second), WORLD)
    stale_keys = run.list_keys() - before
    assert "manifests/20.a2.old.json" in stale_keys
    assert old.claims.claim(owner(9, "old"), "") == owner(2, "new")
    assert run.list_restorable() == [newest, base]

    third = attempt_link(3, 1, base)
    save(run.claim("new", 3), 15, third, (FIRST,))
    assert run.apply_retention("new", FIRST, third) == [newest]
    assert stale_keys <= run.list_keys()


def test_at_most_one_concurrent_claim_succeeds(run: Run) -> None:
    claimants = [owner(1, f"job-{number}") for number in range(4)]
    barrier = threading.Barrier(len(claimants))

    def claim(claimant: Owner) -> bool:
        barrier.wait()
        return call_with_retries(lambda: run.open(claimant.uid).claims.claim(claimant, "")) is None

    with ThreadPoolExecutor(len(claimants)) as pool:
        winners = list(itertools.compress(claimants, pool.map(claim, claimants)))
    if winners or run.store.has_create_if_absent:
        assert winners == [run.open("reader").claims.read_owner("reader")]


@WITHOUT_DIALECTS
def test_retention_interrupted_at_each_write_keeps_all_listed_checkpoints_intact(run: Run) -> None:
    repository = run.claim("job", 1)
    _, middle, newest = (save(repository, step, FIRST) for step in (10, 20, 30))
    for writes in (2, 3, 3):  # Each round deletes the first record and the manifest again, and then one more object.
        with pytest.raises(Killed):
            run.kill_after(writes).apply_retention("job", FIRST)
        assert run.list_restorable() == [newest, middle]
    assert run.apply_retention("job", FIRST) == [CheckpointId(10, 1)]
    assert not [key for key in run.list_keys() if "10.a1" in key]


@WITHOUT_DIALECTS
def test_retention_stops_while_the_owner_is_ambiguous(run: Run) -> None:
    repository = run.claim("job", 1)
    oldest, *_ = (save(repository, step, FIRST) for step in (10, 20, 30))
    rival_key = f"{run.prefix}/claims/g1.a1.another.json"  # Only an inconsistent listing can lead to this claim.
    run.store.put(rival_key, msgspec.json.encode(owner(1, "another")))
    with pytest.raises(AmbiguousOwnerError, match="another and job"):
        run.apply_retention("job", FIRST)
    assert oldest in repository.catalog.list_checkpoints()
    run.store.delete(rival_key)
    assert run.apply_retention("job", FIRST) == [oldest]


@WITHOUT_DIALECTS
def test_multipart_upload_is_read_back_and_an_interrupted_one_is_aborted(run: Run) -> None:
    repository = run.claim("job", 1)
    checkpoint = CheckpointId(10, 1)
    data = os.urandom(PART_BYTES + 17)
    put_data(repository, checkpoint, 0, data)
    put(repository, checkpoint, 1)
    assert repository.writer.commit(checkpoint, (FIRST,), WORLD) == []
    if isinstance(run.store, S3Store):
        run.store._call("create_multipart_upload", Key=f"{run.prefix}/steps/20.a1.job/rank-00000")
    run.claim("job", 2)
    run.apply_retention("job", FIRST, attempt_link(2, 1, checkpoint))
    assert run.store.list_incomplete_uploads(f"{run.prefix}/steps/") == ()
    assert read(repository, checkpoint, 0) == data
