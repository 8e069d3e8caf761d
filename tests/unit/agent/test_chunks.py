"""Tests how the files of checkpoints get into the store and out of it, and counts their bytes."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from ciuic_agent.saves.plan import open_stored
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_store import chunks
from ciuic_store.__main__ import main
from ciuic_store.backends.base import StoreUnreachableError, WriteConflictError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import MemoryReader, RangeReader
from ciuic_store.chunks import ChunkWriter
from ciuic_store.locations import Download, Fetcher
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.parts import FileRole
from ciuic_store.repository import CheckpointRepository
from tests.support.checkpoint_files import read_tree
from tests.support.processes.runs import apply_retention
from tests.support.stored_files import describe_part, read_stored_files, upload_part, view_part

FIRST = CheckpointId(10, 1)
LINEAGE = (Attempt(attempt=1),)


class CountingStore(DirectoryStore):
    """Counts the transfers of chunks, and is down once `limit` is reached."""

    transfers = 0
    limit = 10**6

    def _count(self, key: str) -> None:
        if "/chunks/" in key:
            if self.transfers >= self.limit:
                raise StoreUnreachableError("the store is down")
            self.transfers += 1

    def _upload(self, key: str, body: RangeReader) -> None:
        self._count(key)
        super()._upload(key, body)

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

    def commit(self, step: int = 10, role: FileRole = FileRole.SAVE) -> None:
        part = describe_part(self.root, CheckpointId(step, 1))
        part = replace(part, files={name: replace(entry, role=role) for name, entry in part.files.items()})
        upload_part(self.repository, view_part(part), self.writer)
        assert not self.repository.commit(part.checkpoint, LINEAGE, 1)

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
    manifest = run.repository.get_manifest(FIRST)
    upload_part(run.repository, view_part(describe_part(run.root, FIRST)))
    assert run.download() == read_tree(run.root)
    assert run.repository.commit(FIRST, LINEAGE, 1) == [] and run.repository.get_manifest(FIRST) == manifest

    run.commit(20)
    apply_retention(run.repository, 1, LINEAGE)
    assert run.repository.list_chunks() == manifest.chunks, "the chunks of the second upload are deleted"


def test_another_save_of_a_committed_step_is_refused(run: Run) -> None:
    (run.root / "model").write_bytes(b"weights")
    run.commit()
    upload_part(run.repository, view_part(describe_part(run.root, FIRST, token="another")))
    with pytest.raises(WriteConflictError):
        run.repository.commit(FIRST, LINEAGE, 1)
    assert run.download() == read_tree(run.root)


def test_small_files_share_one_request_in_each_direction(run: Run) -> None:
    for number in range(300):
        (run.root / str(number)).write_bytes(os.urandom(number))
    run.commit()
    assert run.download() == read_tree(run.root) and run.store.transfers == 2


def test_only_the_last_chunk_of_a_log_is_uploaded_again(run: Run) -> None:
    for step, size_bytes in ((10, 2 * BLOCK_BYTES + 1), (20, 1)):
        with (run.root / "log").open("ab") as file:
            file.write(os.urandom(size_bytes))
        run.commit(step, FileRole.LOG)
    assert run.store.transfers == 3 + 1 and read_stored_files(run.base / "run", "20.a1") == read_tree(run.root)


def test_fork_has_the_files_whose_first_checkpoint_has_expired(run: Run) -> None:
    (run.root / "best.pt").write_bytes(os.urandom(2 * 2**20))
    for step in (10, 20, 30, 40):
        (run.root / "last.pt").write_bytes(os.urandom(step))
        run.commit(step)
        apply_retention(run.repository, 1, LINEAGE)
    assert sorted(run.repository.list_chunks().values()) == [30, 40, 2 * 2**20]
    main(["fork", str(run.base / "run"), str(run.base / "fork")])
    main(["verify", str(run.base / "fork")])
    assert read_stored_files(run.base / "fork", "40.a1") == read_tree(run.root)


def test_lost_or_damaged_chunk_is_found_and_a_lost_one_is_uploaded_again(run: Run) -> None:
    (run.root / "model").write_bytes(b"weights")
    run.commit()
    (chunk,) = run.repository.list_chunks()
    run.repository.put_chunk(chunk, MemoryReader(memoryview(b"heights")))
    with pytest.raises(DamagedCheckpointError, match="model in the store fails its checksum"):
        run.download()
    run.repository.delete_chunks([chunk])
    with pytest.raises(DamagedCheckpointError, match="missing"):
        run.repository.check_present(run.repository.get_manifest(FIRST))
    run.commit(20)


def test_parts_of_different_saves_are_not_committed(run: Run) -> None:
    for slot in (0, 1):
        upload_part(run.repository, view_part(describe_part(run.root, FIRST, slot, 2, token=f"save {slot}")))
    with pytest.raises(WriteConflictError, match="different saves"):
        run.repository.commit(FIRST, LINEAGE, 2)
