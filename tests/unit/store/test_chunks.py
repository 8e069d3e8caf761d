"""Tests how the files of checkpoints get into the store and out of it, and counts their bytes."""

import json
import os
import random
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves.restore.plan import open_stored
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_store import chunks
from ciuic_store.__main__ import main
from ciuic_store.backends.base import StoreRejectedError, StoreUnreachableError, UploadBody, WriteConflictError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.chunks import ChunkWriter
from ciuic_store.locations import Download, Fetcher
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.parts import Extent, FileEntry, FileRole, list_versions, read_sample
from ciuic_store.repository import CheckpointRepository
from tests.support.checkpoint_files import read_tree
from tests.support.processes.runs import apply_retention
from tests.support.stored_files import describe_part, read_stored_files, upload_part, view_part

FIRST = CheckpointId(10, 1)
LINEAGE = (Attempt(attempt=1),)


class CountingStore(DirectoryStore):
    """Counts the transfers of chunks, and is down once `limit` is reached."""

    transfers = 0
    uploaded_bytes = 0
    limit = 10**6

    def _count(self, key: str) -> None:
        if "/chunks/" in key:
            if self.transfers >= self.limit:
                raise StoreUnreachableError("the store is down")
            self.transfers += 1

    def _upload(self, key: str, body: UploadBody) -> None:
        self._count(key)
        super()._upload(key, body)
        self.uploaded_bytes += body.size_bytes

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        self._count(key)
        return super()._read_range(key, part, is_needed)


class Run:
    def __init__(self, base: Path) -> None:
        self.base = base
        self.root = base / "output"
        self.root.mkdir()
        self.store = CountingStore(StoreConfig(bucket="store", prefix="run", directory=str(base), concurrency=1))
        self.repository = CheckpointRepository(self.store, "run", compatibility_key="", job_uid="job")
        self.writer = ChunkWriter(self.repository)
        self.fetcher = Fetcher(*open_stored(self.repository, FIRST, lambda: True))

    def commit(self, step: int = 10) -> None:
        part = describe_part(self.root, CheckpointId(step, 1))
        upload_part(self.repository, view_part(part), self.writer)
        assert not self.repository.writer.commit(part.checkpoint, LINEAGE, 1)

    def download(self) -> dict[str, bytes]:
        target = self.base / "restored"
        files = self.fetcher.read_part(0).files
        target.mkdir(exist_ok=True)
        for name in files:
            (target / name).touch()
        self.fetcher.download(Download(0, name, range(files[name].version.size_bytes), target / name) for name in files)
        return read_tree(target)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", BLOCK_BYTES)
    return Run(tmp_path)


def test_interrupted_transfer_continues_in_both_directions(run: Run) -> None:
    (run.root / "model").write_bytes(os.urandom(3 * BLOCK_BYTES + 5))
    for transfer in (run.commit, run.download):
        run.store.transfers = 0
        run.store.limit = 2
        with pytest.raises(StoreUnreachableError):
            transfer()
        run.store.limit = 100
        transfer()
        assert run.store.transfers == 4
    assert run.download() == read_tree(run.root)


@pytest.mark.parametrize("block", [0, 1, 2])
def test_damage_in_any_block_is_found(run: Run, monkeypatch: pytest.MonkeyPatch, block: int) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 4 * BLOCK_BYTES)
    (run.root / "model").write_bytes(bytes(2 * BLOCK_BYTES + 5))
    run.commit()
    (chunk,) = run.base.glob("**/chunks/0/*")
    with chunk.open("r+b") as file:
        file.seek(block * BLOCK_BYTES)
        file.write(b"x")
    with pytest.raises(DamagedCheckpointError, match="model"):
        run.download()


@pytest.mark.parametrize("has_create_if_absent", [True, False])
def test_checkpoint_stays_intact_if_another_pod_uploads_it_again(run: Run, has_create_if_absent: bool) -> None:
    run.store.has_create_if_absent = has_create_if_absent
    (run.root / "model").write_bytes(b"weights")
    run.commit()
    manifest = run.repository.catalog.get_manifest(FIRST)
    upload_part(run.repository, view_part(describe_part(run.root, FIRST)))
    assert run.download() == read_tree(run.root)
    assert (
        run.repository.writer.commit(FIRST, LINEAGE, 1) == [] and run.repository.catalog.get_manifest(FIRST) == manifest
    )

    run.commit(20)
    apply_retention(run.repository, 1, LINEAGE)
    assert run.repository.chunks.list_chunks() == manifest.chunks, "the chunks of the second upload are deleted"


def test_another_save_of_a_committed_step_is_refused(run: Run) -> None:
    (run.root / "model").write_bytes(b"weights")
    run.commit()
    upload_part(run.repository, view_part(describe_part(run.root, FIRST, token="another")))
    with pytest.raises(WriteConflictError):
        run.repository.writer.commit(FIRST, LINEAGE, 1)
    assert run.download() == read_tree(run.root)


def test_small_files_share_one_request_in_each_direction(run: Run) -> None:
    for number in range(300):
        (run.root / str(number)).write_bytes(os.urandom(number))
    run.commit()
    assert run.download() == read_tree(run.root) and run.store.transfers == 2


class Log:
    """A file that grows, and whose updates are stored and counted."""

    def __init__(self, run: Run, role: FileRole = FileRole.LOG) -> None:
        self.run = run
        self.role = role
        self.path = run.root / "log"
        self.read_bytes = 0

    def append(self, size_bytes: int, *, is_final: bool = False) -> int:
        """Store an update, and return the bytes that it has uploaded."""
        with self.path.open("ab") as file:
            file.write(os.urandom(size_bytes))
        (version,) = list_versions(self.run.root).values()
        entry = FileEntry(version, self.role, sample=read_sample(self.path, version.size_bytes))
        local = view_part(describe_part(self.run.root, FIRST, files={"log": entry}, is_final=is_final))
        before = self.run.store.uploaded_bytes
        with patch.object(local, "read_file", wraps=local.read_file) as read_file:
            self.part = self.run.writer.upload(local, lambda: True)
        self.read_bytes = sum(len(call.args[1]) for call in read_file.call_args_list)
        return self.run.store.uploaded_bytes - before

    def is_restored(self) -> bool:
        self.run.repository.updates.put_update(1, 0, self.part)
        location = self.run.repository.updates.open_update(0, self.part.token, 0, lambda: True)
        return location is not None and b"".join(location.read_file("log")) == self.path.read_bytes()

    def overwrite(self, offset: int) -> None:
        with self.path.open("r+b") as file:
            file.seek(offset)
            file.write(os.urandom(16))


def test_appending_to_a_large_log_moves_what_was_appended(run: Run) -> None:
    log = Log(run)
    log.append(3 * BLOCK_BYTES + 50_000)
    for _ in range(3):
        assert log.append(10_000) == 10_000 and log.read_bytes < 100_000
    run.writer = ChunkWriter(run.repository)
    run.writer.continue_from(log.part.root, log.part.files)
    assert log.append(10_000) == 10_000, "a new pod continues the restored log"
    assert log.append(0, is_final=True) == 0 and log.is_restored()


def test_log_is_intact_after_its_extents_were_merged(run: Run) -> None:
    log = Log(run)
    sizes = [100, 5_000, *[5_000] * 17, 600_000, 100, 100, BLOCK_BYTES, 5_000]
    for size_bytes in sizes:
        log.append(size_bytes)
    assert len(log.part.files["log"].extents) == 3 and log.is_restored()


@pytest.mark.parametrize("largest_bytes", [100, 10_000, 100_000, 2**20, 10 * 2**20])
def test_long_lived_log_has_few_extents_and_is_not_uploaded_often(largest_bytes: int) -> None:
    sizes = random.Random(0)
    extents: tuple[Extent, ...] = ()
    size_bytes = uploaded_bytes = 0
    updates = min(3_000, 2**30 // largest_bytes)
    for _ in range(updates):
        size_bytes += sizes.randint(1, largest_bytes)
        kept_bytes = chunks._choose_kept_bytes(chunks._Stored(extents), size_bytes)
        extents = (*chunks._cut_extents(extents, kept_bytes), Extent("", 0, size_bytes - kept_bytes))
        uploaded_bytes += size_bytes - kept_bytes
        assert len(extents) <= size_bytes // BLOCK_BYTES + 46
    assert uploaded_bytes < 4 * size_bytes + updates * chunks.MIN_KEPT_BYTES


@pytest.mark.parametrize("offset", [100_000, 2 * BLOCK_BYTES + 100_000], ids=["first block", "last block"])
@pytest.mark.parametrize("role", [FileRole.LOG, FileRole.OTHER])
def test_change_within_a_growing_file_is_stored(run: Run, role: FileRole, offset: int) -> None:
    log = Log(run, role)
    log.append(2 * BLOCK_BYTES + 200_000)
    log.overwrite(offset)
    log.append(5_000)
    if role is FileRole.LOG and offset < BLOCK_BYTES:
        log.append(0, is_final=True)  # Only this update reads all of a log.
    assert log.is_restored()


def test_each_extent_of_a_log_is_verified_and_a_lost_one_is_uploaded_again(run: Run) -> None:
    log = Log(run)
    for size_bytes in (BLOCK_BYTES + 5_000, 5_000, 5_000):
        log.append(size_bytes)
    *_, middle, _ = log.part.files["log"].extents
    run.repository.chunks.put_chunk(middle.chunk, MemoryReader(memoryview(bytes(5_000))))
    with pytest.raises(DamagedCheckpointError, match="checksum"):
        log.is_restored()
    run.repository.chunks.delete_chunks([middle.chunk])
    assert log.append(5_000) == 20_000 and log.is_restored()


def add_field(path: Path, *keys: str | int) -> None:
    record = inner = json.loads(path.read_bytes())
    for key in keys:
        inner = inner[key]
    inner["added"] = 1
    path.write_text(json.dumps(record))


@pytest.mark.parametrize("keys", [(), ("shards", 0)])
def test_newer_manifest_is_unsupported_and_never_collected(run: Run, keys: tuple[str | int, ...]) -> None:
    for step in (10, 20, 30, 40, 50):
        (run.root / "model").write_bytes(os.urandom(step))
        run.commit(step)
    add_field(run.base / "run/manifests/10.a1.job.json", *keys)
    stored = read_tree(run.base / "run")
    for use in (run.download, lambda: apply_retention(run.repository, 1, LINEAGE, days_later=2)):
        with pytest.raises(StoreRejectedError, match=r"10.a1 was written by a newer version .*added"):
            use()
    assert read_tree(run.base / "run") == stored


@pytest.mark.parametrize("keys", [(), ("files", "log")])
def test_newer_update_is_neither_misread_nor_skipped(run: Run, keys: tuple[str, ...]) -> None:
    log = Log(run)
    log.append(10)
    assert log.is_restored()
    update = run.base / "run/mirror/1.job/0.json"
    add_field(update, *keys)
    with pytest.raises(StoreRejectedError, match=r"newer version .*added"):
        run.repository.updates.open_update(0, log.part.token, 0, lambda: True)
    update.write_text("{}")
    assert run.repository.updates.open_update(0, log.part.token, 0, lambda: True) is None, "a damaged one is skipped"


def test_fork_has_the_files_whose_first_checkpoint_has_expired(run: Run) -> None:
    (run.root / "best.pt").write_bytes(os.urandom(2 * 2**20))
    for step in (10, 20, 30, 40):
        (run.root / "last.pt").write_bytes(os.urandom(step))
        run.commit(step)
        apply_retention(run.repository, 1, LINEAGE)
    assert sorted(run.repository.chunks.list_chunks().values()) == [30, 40, 2 * 2**20]
    main(["fork", str(run.base / "run"), str(run.base / "fork")])
    main(["verify", str(run.base / "fork")])
    assert read_stored_files(run.base / "fork", "40.a1") == read_tree(run.root)


def test_lost_or_damaged_chunk_is_found_and_a_lost_one_is_uploaded_again(run: Run) -> None:
    (run.root / "model").write_bytes(b"weights")
    run.commit()
    (chunk,) = run.repository.chunks.list_chunks()
    run.repository.chunks.put_chunk(chunk, MemoryReader(memoryview(b"heights")))
    with pytest.raises(DamagedCheckpointError, match="model in the store fails its checksum"):
        run.download()
    run.repository.chunks.delete_chunks([chunk])
    with pytest.raises(DamagedCheckpointError, match="missing"):
        run.repository.reader.check_present(run.repository.catalog.get_manifest(FIRST))
    run.commit(20)


def test_parts_of_different_saves_are_not_committed(run: Run) -> None:
    for slot in (0, 1):
        upload_part(run.repository, view_part(describe_part(run.root, FIRST, slot, 2, token=f"save {slot}")))
    with pytest.raises(WriteConflictError, match="different saves"):
        run.repository.writer.commit(FIRST, LINEAGE, 2)
