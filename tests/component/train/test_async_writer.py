"""Tests that committing snapshots in the background neither loses a snapshot nor exposes an incomplete one."""

import atexit
import hashlib
import os
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.messages import Sender
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.snapshots import checksum
from ciuic_store.snapshots.memory_tier import HEADER_BYTES
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support.processes.agents import start_directive
from tests.support.processes.ranks import STALL_TIMEOUT_SECONDS, call, single_rank_env
from tests.support.shards import open_verified

ELEMENTS = 5 << 20
"""The tensor is copied in two chunks."""


class Rank:
    """Simulates a single-rank job whose state is one tensor filled with the step number."""

    def __init__(self, directory: Path) -> None:
        import torch
        import torch.distributed

        from ciuic_trainer.checkpoints.async_writer import SnapshotWriter
        from ciuic_trainer.checkpoints.snapshot import Snapshot

        torch.distributed.init_process_group("gloo", init_method=f"file://{directory}/store", rank=0, world_size=1)
        env = single_rank_env(directory)
        self.weights = torch.zeros(ELEMENTS)
        self.state = Snapshot({"weights": self.weights}, {})
        self.writer = SnapshotWriter(env, torch.device("cpu"), Sender(env.messages_socket), print)
        self.writer.prepare(self.state)

    def step(self, number: int, *, final: bool = False) -> None:
        self.weights.fill_(number)
        pending = self.writer.reserve(number, final=final, stopping=False)
        assert pending is not None
        self.writer.write(pending, number, self.state)


def tier(directory: Path) -> BufferTier:
    return BufferTier(directory / "memory", 0, 1)


def list_snapshot_steps(directory: Path) -> list[int]:
    return [snapshot.checkpoint.step for snapshot in tier(directory).list_snapshots()]


def before_each_checksum(callback: Callable[[], object]) -> None:
    """Run a callback before each payload checksum. Header checksums are recognized by their size and ignored."""
    original = checksum.crc32

    def crc32(data: Any, *start: int) -> int:
        if memoryview(data).nbytes > HEADER_BYTES:
            callback()
        return original(data, *start)

    vars(checksum)["crc32"] = crc32


def train_during_commit(directory: Path) -> None:
    rank = Rank(directory)
    trained = threading.Event()

    def wait_for_training() -> None:
        assert trained.wait(STALL_TIMEOUT_SECONDS), "training waits for the checksum"

    before_each_checksum(wait_for_training)
    rank.step(1)
    assert list_snapshot_steps(directory) == []
    rank.weights.fill_(7)
    trained.set()
    rank.step(2, final=True)
    assert list_snapshot_steps(directory) == [2, 1], "a final write commits both snapshots before it returns"


def test_training_continues_during_the_checksum(context: ForkServerContext, tmp_path: Path) -> None:
    call(context, train_during_commit, tmp_path)
    for step in (1, 2):
        pinned, payload = open_verified(tier(tmp_path), CheckpointId(step, 1))
        with pinned:
            assert set(memoryview(parse_shard(payload).data("weights")).cast("f")) == {float(step)}


def restart_and_count_checksums(directory: Path) -> int:
    """Do everything that the agent and the rank do to restore a local snapshot, and return the number of checksums."""
    import torch

    from ciuic_trainer.checkpoints.async_writer import SnapshotWriter

    Rank(directory).step(1, final=True)
    checkpoint = CheckpointId(1, 1)
    checksums = []
    env = replace(single_rank_env(directory), attempt=2, restore=checkpoint)
    directive = start_directive(2, "", restore=checkpoint)
    source = SnapshotSource(lambda: {0: tier(directory)})
    before_each_checksum(lambda: checksums.append(1))
    assert source.verify(directive) == (checkpoint,)
    source.prepare(directive, lambda: True)
    assert not checksums, "the start of the ranks waits for a checksum"
    agent = threading.Thread(target=source.complete_restore, args=(checkpoint, 2))
    agent.start()
    with SnapshotWriter(env, torch.device("cpu"), Sender(env.messages_socket), print).read():
        assert checksums, "the rank reads an unverified shard"
    agent.join()
    return len(checksums)


def test_restart_checksums_a_shard_once(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, restart_and_count_checksums, tmp_path) == 1


def fail_during_commit(directory: Path) -> None:
    def fail() -> None:
        raise OSError("the memory is broken")

    rank = Rank(directory)
    before_each_checksum(fail)
    rank.step(1)
    with pytest.raises(OSError, match="the memory is broken"):
        rank.step(2)


def test_commit_error_is_raised_at_the_next_snapshot(context: ForkServerContext, tmp_path: Path) -> None:
    call(context, fail_during_commit, tmp_path)
    assert list_snapshot_steps(tmp_path) == []


def exit_during_commit(directory: Path) -> None:
    from ciuic_trainer.__main__ import exit_immediately

    rank = Rank(directory)
    exiting = threading.Event()
    atexit.register(exiting.set)

    def delay_past_exit() -> None:
        exiting.wait()
        hashlib.pbkdf2_hmac("sha256", b"", b"", 2_000_000)

    before_each_checksum(delay_past_exit)
    rank.step(1)
    exit_immediately(0)


def kill_during_commit(directory: Path) -> None:
    rank = Rank(directory)
    rank.step(1, final=True)
    before_each_checksum(lambda: os.kill(os.getpid(), signal.SIGKILL))
    rank.step(2, final=True)


@pytest.mark.parametrize(("end", "code"), [(exit_during_commit, 0), (kill_during_commit, -signal.SIGKILL)])
def test_exit_during_the_checksum_leaves_only_complete_snapshots(
    context: ForkServerContext, tmp_path: Path, end: Callable[[Path], None], code: int
) -> None:
    """A normal exit also completes the pending snapshot."""
    process = context.Process(target=end, args=(tmp_path,))
    process.start()
    process.join()
    assert process.exitcode == code
    assert list_snapshot_steps(tmp_path) == [1]
