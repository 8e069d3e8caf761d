"""A program for the fake trainer, whose ranks step and stop together and checkpoint the sum of their step numbers.

Usage: `counting.py STEP...`. In the first attempt, rank 0 stops after each STEP until it receives SIGCONT.
"""

import json
import os
import signal
import socket
import sys
import time

from ciuic.ipc.messages import CheckpointWritten, Sender
from ciuic.ipc.progress import ProgressWriter
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId
from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_store.snapshots.shard_format import ShardIdentity, build_layout, parse_shard

STEP_SECONDS = 0.05
SHARD_BYTES = 4096


class Group:
    """The connections between rank 0 and the other ranks."""

    def __init__(self, env: RankEnv) -> None:
        self._is_leader = env.rank == 0
        if not self._is_leader:
            self._peers = [_connect((env.master_addr, env.master_port))]
            return
        if env.rendezvous_fd is None:
            listener = socket.create_server(("", env.master_port))
        else:
            listener = socket.socket(fileno=env.rendezvous_fd)
        self._peers = [listener.accept()[0] for _ in range(env.world_size - 1)]

    def is_true_on_any_rank(self, value: bool) -> bool:
        if not self._is_leader:
            self._send(value)
            return self._receive()
        value |= self._receive()
        self._send(value)
        return value

    def _send(self, value: bool) -> None:
        for peer in self._peers:
            peer.sendall(bytes([value]))

    def _receive(self) -> bool:
        votes = [peer.recv(1) for peer in self._peers]
        if not all(votes):
            raise ConnectionResetError("Connection closed by peer")
        return bytes([True]) in votes


def _connect(address: tuple[str, int]) -> socket.socket:
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(STEP_SECONDS)


def save(env: RankEnv, tier: MemoryTier, step: int, total: int, *, persist: bool) -> None:
    checkpoint = CheckpointId(step, env.attempt)
    shard = build_layout(ShardIdentity(checkpoint, env.rank, env.world_size), (), {"total": total}).header
    while not tier.write(checkpoint, persist=persist, chunks=[memoryview(shard)], size_bytes=len(shard)):
        time.sleep(STEP_SECONDS)
    Sender(env.messages_socket).send(CheckpointWritten(env.rank, checkpoint, persist))


def load(env: RankEnv, tier: MemoryTier, checkpoint: CheckpointId) -> int:
    tier.verify(checkpoint, env.attempt)
    pinned, _ = tier.pin(checkpoint)
    with pinned:
        return int(parse_shard(pinned.payload()).state["total"])


def main(*holds: int) -> int:
    stop_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stop_signals.append(number))
    env = RankEnv.from_environ(os.environ)
    assert env.training_file is not None
    steps = json.loads(env.training_file.read_text())["steps"]
    progress = ProgressWriter(env.progress_file, env.attempt)
    group = Group(env)
    tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
    completed = total = 0
    if env.restore is not None:
        progress.enter(Phase.RESTORE)
        completed = env.restore.step
        total = load(env, tier, env.restore)
        progress.restored(completed)
    tier.prepare(SHARD_BYTES, env.local_world_size)
    progress.enter(Phase.STEP)
    for step in range(completed + 1, steps + 1):
        time.sleep(STEP_SECONDS)
        total += step
        progress.step(step, loss=float(total))
        if env.rank == 0:
            print(json.dumps({"kind": "step", "attempt": env.attempt, "step": step, "loss": total}), flush=True)
            if env.attempt == 1 and step in holds:
                os.kill(os.getpid(), signal.SIGSTOP)
        is_stopping = group.is_true_on_any_rank(bool(stop_signals))
        assert env.checkpoint_every_steps and env.memory_every_steps, "the job must set both intervals"
        persist = is_stopping or step == steps or step % env.checkpoint_every_steps == 0
        if persist or step % env.memory_every_steps == 0:
            save(env, tier, step, total, persist=persist)
        if is_stopping and step < steps:
            return STOPPED_EXIT_CODE
    assert total == steps * (steps + 1) // 2, f"a step was lost or repeated: the sum is {total}"
    progress.enter(Phase.EXIT)
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
