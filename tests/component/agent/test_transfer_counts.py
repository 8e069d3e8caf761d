"""Counts the bytes, checksums and connections of automatic saves and snapshots, with simulated pods and real
servers."""

import asyncio
import os
import ssl
import threading
import zlib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.checkpoint_directory import TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.host import POD
from ciuic_agent.peers import heartbeat, parts, transfer
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.saves.restore.joint import JointRestore
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Listener
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.locations import Location
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.parts import list_versions
from ciuic_store.repository import CheckpointRepository
from ciuic_store.snapshots import checksum
from ciuic_store.tiers import PartTier, Tiers, list_snapshots
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tests.support.processes.runs import corrupt_file
from tests.support.saving_job import create_source
from tests.support.stored_files import describe_part, upload_part, view_part

SAVE = CheckpointId(10, 1)
PART_BYTES = 6 * BLOCK_BYTES
OTHER_PART_BYTES = 2**18
"""Only pod 1 has a large part. Fetching the others would still exceed what the tests allow for their indexes."""
LAYOUTS = {
    "ZeRO": "global_step10/bf16_zero_pp_rank_{rank}_mp_rank_00_optim_states.pt",
    "experts": "global_step10/layer_0_expert_{rank}_mp_rank_00_model_states.pt",
    "Megatron": "iter_0000010/mp_rank_01_{rank:03d}/model_optim_rng.pt",
    "DCP": "optimizer_0/__{rank}_0.distcp",
    "FSDP": "optimizer_0_rank{rank}.bin",
    "verl": "model_world_size_8_rank_{rank}.pt",
    "Accelerate": "random_states_{rank}.pkl",
    "Trainer": "rng_state_{rank}.pth",
}


class Pod:
    def __init__(self, directory: Path, slot: int, nodes: int) -> None:
        self.slot = slot
        self.config = agent_config(nodes=nodes, ranks_per_node=1, memory_peers=1, startup_hook=True)
        self.group = PodGroup()
        self.storage = AutomaticSaveStorage(self.config, directory / "memory", directory / "disk")
        self.tiers: Tiers = self.storage.get_tiers(slot) | self.storage.get_replica_tiers((slot - 1) % nodes)

    def answer(self, name: str, body: bytes) -> bytes:
        return self.group.answer(name, body)

    def find_part(self, rank: int, checkpoint: CheckpointId) -> PartTier | None:
        return self.tiers.get(rank)

    def is_authorized(self, authorization: str) -> bool:
        return True

    def save(self, names: list[str], size_bytes: int) -> None:
        root = Path(str(self.storage.choose_incoming_dir(size_bytes)), "10")
        for name in names:
            path = root / "checkpoint-10" / name.format(rank=self.slot)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(size_bytes // len(names)))
        stages = (TrainingStage("stage", "Test", checkpoint=str(root / "checkpoint-10")),)
        part = describe_part(
            root, SAVE, self.slot, self.config.nodes, name="checkpoint-10", stages=stages, is_automatic=True
        )
        self.storage.add_part(part)

    def plan(self, listeners: list[Listener]) -> JointRestore:
        directive = Directive(attempt=2, run=True, slot=self.slot, listeners=tuple(listeners))
        self.group.apply_directive(directive)
        source = create_source(self.config, None, self.storage, self.slot, self.group)
        restore = source.begin_restore(directive, lambda: True)
        restore.plan_automatic_save(SAVE)
        return restore

    def restore(self, listeners: list[Listener]) -> list[Path]:
        return fetch(self.plan(listeners))


def fetch(save: JointRestore) -> list[Path]:
    save.fetch_automatic_save()
    assert save.automatic is not None
    return [Path(save.automatic.root, name) for name in list_versions(Path(save.automatic.root))]


@dataclass
class Job:
    pods: list[Pod]
    listeners: list[Listener]
    counts: Counter[str]

    def check(self, *, fetched_parts: int, checksummed_parts: int, connections: int, indexes: int = 0) -> None:
        """Check the counts since the last call."""
        allowance_bytes = (indexes + 2) * parts.INDEX_PREFIX_BYTES
        assert 0 <= self.counts["fetched"] - fetched_parts * PART_BYTES <= allowance_bytes
        assert 0 <= self.counts["checksummed"] - checksummed_parts * PART_BYTES <= allowance_bytes
        assert self.counts["connections"] <= connections
        assert self.counts["requests"] <= 2 * indexes + fetched_parts * (PART_BYTES // BLOCK_BYTES + 2)
        self.counts.clear()


@pytest.fixture
def job(nodes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    counts = Counter[str]()
    lock = threading.Lock()

    def count(owner: Any, function: str, name: str, measure: Any = lambda arguments, result: 1) -> None:
        def call(*arguments: Any) -> Any:
            result = original(*arguments)
            with lock:
                counts[name] += measure(arguments, result)
            return result

        original = getattr(owner, function)
        monkeypatch.setattr(owner, function, call)

    for module in (checksum, zlib):
        count(module, "crc32", "checksummed", lambda arguments, _: len(arguments[0]))
    count(ssl.SSLSocket, "read", "TLS reads in Python")
    count(transfer, "connect", "connections")
    count(transfer, "request", "requests")
    count(transfer, "request", "fetched", lambda _, response: response.length)
    monkeypatch.setattr(POD, "disk_margin_fraction", 0.0)

    identity = heartbeat.create_identity()
    loop = asyncio.new_event_loop()
    pods = [Pod(tmp_path / str(slot), slot, nodes) for slot in range(nodes)]
    servers = [transfer.ShardServer(identity.context, pod) for pod in pods]

    async def start(server: transfer.ShardServer) -> Listener:
        port = server.start(0, "127.0.0.1")
        return Listener(address="127.0.0.1:0", certificate=identity.fingerprint, shard_port=port)

    listeners = [loop.run_until_complete(start(server)) for server in servers]
    (thread := threading.Thread(target=loop.run_forever)).start()
    yield Job(pods, listeners, counts)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    for server in servers:
        loop.run_until_complete(server.stop(0))
    loop.close()


@pytest.mark.parametrize("nodes", [4, 128])
def test_each_byte_is_fetched_and_checksummed_once_per_hop(job: Job, nodes: int, tmp_path: Path) -> None:
    pod = job.pods[1]
    peer = job.pods[2]
    names = list(LAYOUTS.values())
    for other in set(job.pods) - {pod}:
        other.save(names, OTHER_PART_BYTES)
    job.counts.clear()

    pod.save(names, PART_BYTES)
    job.check(fetched_parts=0, checksummed_parts=1, connections=0)

    parts.copy_parts({1: peer.tiers[1]}, job.listeners[1], "", SAVE, lambda: True)
    job.check(fetched_parts=1, checksummed_parts=1, connections=parts.CONNECTIONS, indexes=1)

    after_crash = pod.restore(job.listeners)
    job.check(fetched_parts=0, checksummed_parts=1, connections=nodes - 1, indexes=nodes)
    assert [path.stat().st_nlink for path in after_crash] == [2] * len(names)

    new_pod = Pod(tmp_path / "new", 1, nodes)
    before_ranks = new_pod.plan(job.listeners)
    job.check(fetched_parts=0, checksummed_parts=0, connections=nodes, indexes=nodes)
    after_loss = fetch(before_ranks)
    job.check(fetched_parts=1, checksummed_parts=1, connections=parts.CONNECTIONS, indexes=1)
    assert list(map(Path.read_bytes, after_loss)) == list(map(Path.read_bytes, after_crash))

    new_pod.restore(job.listeners)
    job.check(fetched_parts=0, checksummed_parts=1, connections=nodes - 1, indexes=nodes)


@pytest.mark.parametrize("nodes", [4, 128])
def test_drain_moves_a_part_once_to_the_spare_and_once_to_the_store(job: Job, nodes: int, tmp_path: Path) -> None:
    leaving = job.pods[1]
    spare = Pod(tmp_path / "spare", 1, nodes)
    for pod in job.pods:
        pod.save([LAYOUTS["ZeRO"]], PART_BYTES if pod is leaving else OTHER_PART_BYTES)
    job.counts.clear()

    for _ in ("the copy", "a repeated directive"):
        parts.copy_parts(spare.storage.get_tiers(1), job.listeners[1], "", SAVE, lambda: True)
    job.check(fetched_parts=1, checksummed_parts=1, connections=parts.CONNECTIONS, indexes=1)

    store = parse_url(str(tmp_path / "run"))
    run = CheckpointRepository(open_store(store), store.prefix, compatibility_key="", job_uid="job")
    upload_part(run, leaving.storage.get_tiers(1)[1].open(SAVE))
    job.check(fetched_parts=0, checksummed_parts=1, connections=0)

    leaving.tiers = {}
    (path,) = spare.restore(job.listeners)
    job.check(fetched_parts=0, checksummed_parts=1, connections=nodes - 1, indexes=nodes)
    assert path.stat().st_size == PART_BYTES


@pytest.mark.parametrize("nodes", [2])
def test_snapshots_of_all_ranks_share_their_connections(job: Job, tmp_path: Path) -> None:
    own, replicas = ({rank: BufferTier(tmp_path / f"{name}{rank}", rank, 2, 2) for rank in (0, 1)} for name in "ab")
    for tier in own.values():
        tier.prepare(PART_BYTES, 2)
        tier.write(SAVE, persist=False, chunks=[memoryview(os.urandom(PART_BYTES))], size_bytes=PART_BYTES)
    job.pods[0].tiers = own
    job.counts.clear()
    parts.copy_parts(replicas, job.listeners[0], "", SAVE, lambda: True)
    job.check(fetched_parts=2, checksummed_parts=2, connections=len(own) + parts.CONNECTIONS, indexes=2)
    assert list_snapshots(replicas) == (SAVE,)


@pytest.mark.parametrize("nodes", [2])
def test_copy_needs_one_request_for_each_block(job: Job) -> None:
    job.pods[1].save(["state"], PART_BYTES)
    parts.copy_parts({1: job.pods[0].tiers[1]}, job.listeners[1], "", SAVE, lambda: True)
    assert job.counts["requests"] == PART_BYTES // BLOCK_BYTES + 2, "the summary and the index need one each"
    assert job.counts["TLS reads in Python"] < 100, "each block has 512 TLS records"


@pytest.mark.parametrize("nodes", [2])
def test_files_that_are_left_out_can_still_be_requested(job: Job) -> None:
    names = [*LAYOUTS.values(), "optimizer.bin"]
    job.pods[0].save(names, OTHER_PART_BYTES)
    job.pods[1].save(["settings.json"], 1)
    save = job.pods[1].plan(job.listeners)
    assert [path.name for path in fetch(save)] == ["settings.json"]
    assert save.automatic is not None and len(save.automatic.list_remote()) == len(names)


@pytest.mark.parametrize("nodes", [2])
def test_small_files_of_an_unknown_layout_are_fetched_once(job: Job) -> None:
    job.pods[0].save(["settings.json"], 1)
    job.pods[1].save([f"tensor-{number}" for number in range(64)], PART_BYTES)
    save = job.pods[0].plan(job.listeners)
    job.counts.clear()
    assert len(fetch(save)) == 65
    job.check(fetched_parts=1, checksummed_parts=1, connections=parts.CONNECTIONS, indexes=2)


@pytest.mark.parametrize("nodes", [2])
def test_part_that_is_overwritten_during_its_copy_is_not_kept(job: Job) -> None:
    job.pods[1].save(["state"], OTHER_PART_BYTES)
    path = job.pods[1].storage.get_tiers(1)[1].get_files_dir(SAVE) / "checkpoint-10/state"
    replica = job.pods[0].tiers[1]
    modified_ns = path.stat().st_mtime_ns
    path.write_bytes(bytes(OTHER_PART_BYTES))
    os.utime(path, ns=(modified_ns, modified_ns))
    with pytest.raises(DamagedCheckpointError, match="checksum"):
        parts.copy_parts({1: replica}, job.listeners[1], "", SAVE, lambda: True)
    assert not replica.list_snapshots()


def form_group(job: Job) -> list[PodGroup]:
    for pod in job.pods:
        pod.group.apply_directive(Directive(attempt=1, run=True, slot=pod.slot, listeners=tuple(job.listeners)))
        pod.group.begin_attempt(1, pod.slot)
        pod.group.register("add", pod.slot.__add__, int)
    return [pod.group for pod in job.pods]


@pytest.mark.parametrize("nodes", [128])
def test_first_pod_keeps_one_connection_to_each_other_pod_and_all_can_meet(job: Job, nodes: int) -> None:
    groups = form_group(job)
    slots = range(nodes)
    for slot in slots[1:]:
        assert [groups[0].call(slot, attempt, "add", 1, int) for attempt in (1, 2, 1)] == [slot + 1, None, slot + 1]
    assert job.counts["connections"] == nodes - 1
    with ThreadPoolExecutor(nodes) as threads:
        results = threads.map(lambda slot: groups[slot].gather("slots", slot, slots, lambda: True, 300), slots)
        assert list(results) == [list(slots)] * nodes


@pytest.mark.parametrize("nodes", [3])
def test_no_pod_waits_once_another_has_missed_a_meeting(job: Job) -> None:
    for group, timeout_seconds in zip(reversed(form_group(job)), (0, 3600, 3600), strict=True):
        assert group.gather("ready", True, range(3), lambda: True, timeout_seconds) is None


@pytest.mark.parametrize("nodes", [2])
@pytest.mark.parametrize("place", ["this pod", "a peer", "the store"])
def test_every_location_gives_the_same_files_and_notices_damage(job: Job, place: str, tmp_path: Path) -> None:
    job.pods[0].save(["a", "b"], 2 * BLOCK_BYTES + 2)
    tier = job.pods[0].storage.get_tiers(0)[0]
    store = parse_url(str(tmp_path / "run"))
    directory = tier.get_files_dir(SAVE)
    expected = read_tree(directory)
    reader = parts.PartReader(SAVE, {0: job.listeners[0] if place == "a peer" else tier}, "", lambda: True)
    location = reader.locate(0)
    if place == "the store":
        run = CheckpointRepository(open_store(store), store.prefix, compatibility_key="", job_uid="job")
        upload_part(run, view_part(describe_part(directory, SAVE)))
        run.writer.commit(SAVE, [Attempt(attempt=1)], 1)
        location = Location(run.reader.open_reader(run.catalog.get_manifest(SAVE)), 0)
        directory = tmp_path / "run/chunks"
    with closing(reader):
        assert {name: b"".join(map(bytes, location.read_file(name))) for name in location.part.files} == expected
        for name in list_versions(directory):
            corrupt_file(directory / name)
        with pytest.raises(DamagedCheckpointError):
            list(location.read_file("checkpoint-10/a"))


@pytest.mark.parametrize("nodes", [2])
def test_restore_links_the_files_of_a_replica(job: Job) -> None:
    job.pods[0].save(["settings.json"], 1)
    job.pods[1].save(["model"], PART_BYTES)
    parts.copy_parts({1: job.pods[0].tiers[1]}, job.listeners[1], "", SAVE, lambda: True)
    job.counts.clear()
    model, _ = job.pods[0].restore(job.listeners)
    job.check(fetched_parts=0, checksummed_parts=1, connections=0)
    assert model.stat().st_nlink == 2
