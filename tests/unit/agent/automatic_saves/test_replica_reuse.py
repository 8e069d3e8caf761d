"""Tests that a replica takes over the files of the one that it replaces, and when it must not."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.automatic_saves.space import Gauge, Limit, Medium
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.peers.parts import PartReader
from ciuic_store.manifest import BLOCK_BYTES
from ciuic_store.snapshots.memory_tier import MemoryTierFull
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tests.support.stored_files import describe_part

ROOM_BYTES = 4 * BLOCK_BYTES


class Pair:
    """A pod that saves, and its peer, whose disk has room for four blocks and whose memory has none."""

    def __init__(self, directory: Path) -> None:
        config = agent_config(nodes=2, ranks_per_node=1, memory_peers=1)
        self.directory = directory
        self.owner = AutomaticSaveStorage(config, directory / "own-memory", directory / "own-disk")
        self.peer = AutomaticSaveStorage(config, directory / "memory", directory / "disk")
        self.replicas = self.peer.get_replica_tiers(0)[0]

    def replace_replica(self, step: int, *sizes: int) -> Path:
        """Save files of these sizes, and check their copy, which is in the returned directory."""
        checkpoint = CheckpointId(step, 1)
        root = self.directory / f"own-disk/automatic-saves/incoming/{step}"
        (root / f"step-{step}").mkdir(parents=True)
        for number, size_bytes in enumerate(sizes):
            (root / f"step-{step}/{number}").write_bytes(os.urandom(size_bytes))
        expected = read_tree(root)
        self.owner.add_part(describe_part(root, checkpoint, 0, 2, is_automatic=True))
        for header in self.replicas.list_snapshots():
            self.replicas.discard(header.checkpoint)
        with closing(PartReader(checkpoint, self.owner.get_tiers(0), "", lambda: True)) as reader:
            reader.copy(0, self.replicas)
        (copy,) = self.directory.glob("disk/automatic-saves/replica-0/*/files")
        assert read_tree(copy) == expected
        return copy / f"step-{step}"


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pair:
    def measure(_: Gauge, medium: Medium) -> Limit:
        size_bytes = ROOM_BYTES if medium is Medium.DISK else 0
        return Limit(name=medium, size_bytes=size_bytes, peak_bytes=0, margin_fraction=0, remedy="")

    monkeypatch.setattr(Gauge, "measure", measure)
    return Pair(tmp_path)


@pytest.mark.parametrize(
    ("sizes", "largest"),
    [((2 * BLOCK_BYTES, BLOCK_BYTES, 9), "0"), ((0, BLOCK_BYTES + 1), "1"), ((5, 3 * BLOCK_BYTES + 1, 7), "1")],
    ids=["equal", "smaller", "larger"],
)
def test_replica_overwrites_the_one_that_it_replaces(pair: Pair, sizes: tuple[int, ...], largest: str) -> None:
    with (pair.replace_replica(1, 2 * BLOCK_BYTES, BLOCK_BYTES, 9) / "0").open("rb") as old:
        assert os.path.samestat(os.fstat(old.fileno()), (pair.replace_replica(2, *sizes) / largest).stat())


def test_file_that_a_rank_may_have_mapped_is_never_overwritten(pair: Pair) -> None:
    pair.replace_replica(1, 3 * BLOCK_BYTES)
    path = pair.replicas.get_files_dir(CheckpointId(1, 1)) / "step-1/0"
    content = path.read_bytes()
    with path.open("rb") as restored:
        pair.replace_replica(2, 3 * BLOCK_BYTES)
        assert restored.read() == content


def test_replaced_replica_counts_as_room_only_once(pair: Pair) -> None:
    pair.replace_replica(1, 3 * BLOCK_BYTES)
    with pytest.raises(MemoryTierFull):
        pair.replace_replica(2, ROOM_BYTES + 1)
