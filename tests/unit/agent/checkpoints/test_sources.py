"""Tests that both checkpoint sources, each with its kind of tier, list, copy and upload parts in the same way."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import CheckpointSource, SourceDamagedError, Upload, UploadContext
from ciuic_agent.host import POD
from ciuic_agent.peers.parts import PartReader
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.tiers import PartTier
from tests.support.builders import agent_config
from tests.support.checkpoint_files import write_file
from tests.support.saving_job import create_source
from tests.support.stored_files import describe_part, upload_part, view_part

SAVE = CheckpointId(10, 1)
DATA = b"the weights"
UPLOAD = Upload(SAVE, 0)
CONTEXT = UploadContext(attempt=1, shard_count=1, lineage=(Attempt(attempt=1),))


class Pod:
    """A pod with one part, and an empty tier for a copy of it."""

    source: CheckpointSource
    tier: PartTier
    replica: PartTier

    def __init__(self, directory: Path, kind: str) -> None:
        store = parse_url(str(directory / "run"))
        self.directory = directory
        self.run = CheckpointRepository(open_store(store), store.prefix, compatibility_key="", job_uid="job")
        if kind == "buffers":
            buffers = BufferTier(directory / "own", 0, 1)
            buffers.prepare(len(DATA), 1)
            buffers.write(SAVE, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA))
            self.tier = buffers
            self.replica = BufferTier(directory / "replica", 0, 1)
            self.source = SnapshotSource(lambda: {0: buffers}, self.run)
        else:
            config = agent_config(nodes=1)
            storage = AutomaticSaveStorage(config, directory / "memory", directory / "disk")
            root = Path(str(storage.choose_incoming_dir(len(DATA))), "10")
            write_file(root / "model", DATA.decode())
            storage.add_part(describe_part(root, SAVE, is_automatic=True))
            self.tier = storage.get_tiers(0)[0]
            self.replica = storage.get_replica_tiers(0)[0]
            self.source = create_source(config, self.run, storage)

    def upload(self, *, is_needed: bool = True) -> None:
        self.source.upload(
            UPLOAD, lambda shard: self.run.writer.put_shard(*shard) if shard else None, lambda: is_needed
        )

    def copy(self) -> None:
        PartReader(SAVE, {0: self.tier}, "", lambda: True).copy(0, self.replica)

    def find_copies(self) -> list[Path]:
        return [path for path in self.directory.rglob("*") if path.is_file() and DATA in path.read_bytes()]


@pytest.fixture(params=["buffers", "files"])
def pod(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pod:
    monkeypatch.setattr(POD, "disk_margin_fraction", 0.0)
    pod = Pod(tmp_path, request.param)
    pod.source.follow(CONTEXT)
    assert pod.source.list_local() == (SAVE,) and not pod.source.list_pending()
    assert pod.source.request_upload(SAVE)
    return pod


def test_part_stays_pending_until_the_store_has_it(pod: Pod) -> None:
    with pytest.raises(StoreUnreachableError):
        pod.source.upload(UPLOAD, Mock(side_effect=StoreUnreachableError), lambda: True)
    assert pod.source.list_pending() == [UPLOAD]
    pod.upload()
    assert not pod.source.list_pending() and pod.source.follow(CONTEXT) == {SAVE}
    assert pod.run.writer.commit(SAVE, CONTEXT.lineage, 1) == []
    assert len(pod.find_copies()) == 2


@pytest.mark.parametrize("pod", ["files"], indirect=True)
def test_save_that_another_pod_has_committed_is_not_uploaded_again(pod: Pod) -> None:
    write_file(pod.directory / "other/model", DATA.decode())
    upload_part(pod.run, view_part(describe_part(pod.directory / "other", SAVE, is_automatic=True)))
    assert pod.run.writer.commit(SAVE, CONTEXT.lineage, 1) == []
    chunks = pod.run.chunks.list_chunks()
    pod.upload()
    assert not pod.source.list_pending() and pod.run.chunks.list_chunks() == chunks


def test_canceled_upload_is_not_repeated(pod: Pod) -> None:
    with pytest.raises(TransferCanceledError):
        pod.upload(is_needed=False)
    assert not pod.source.list_pending()


def test_part_that_has_left_the_lineage_is_not_uploaded(pod: Pod) -> None:
    pod.source.follow(replace(CONTEXT, attempt=2, lineage=(Attempt(attempt=2),)))
    assert not pod.source.list_pending()


def test_vanished_part_is_skipped(pod: Pod) -> None:
    pod.tier.discard(SAVE)
    pod.upload()
    assert pod.run.writer.commit(SAVE, CONTEXT.lineage, 1) == [0]


def test_copy_has_the_data_and_the_request_for_an_upload(pod: Pod) -> None:
    pod.copy()
    assert [(header.checkpoint, header.pending) for header in pod.replica.list_snapshots()] == [(SAVE, True)]
    assert len(pod.find_copies()) == 2


def test_damaged_part_is_neither_copied_nor_stored(pod: Pod) -> None:
    (path,) = pod.find_copies()
    path.write_bytes(path.read_bytes().replace(DATA, DATA.upper()))
    with pytest.raises(DamagedCheckpointError):
        pod.copy()
    with pytest.raises(SourceDamagedError):
        pod.upload()
    assert not pod.replica.list_snapshots() and not pod.source.list_pending()
    assert pod.run.writer.commit(SAVE, CONTEXT.lineage, 1) == [0]
