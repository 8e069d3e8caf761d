"""Measure the CPU time of copying an automatic save to a peer, and how much of it holds the GIL. It needs gcc.

An agent both sends and receives, so one process does both here. On any number of cores, its speed in GB/s cannot exceed the
inverse of the GIL seconds per GB.
"""

import asyncio
import ctypes
import os
import statistics
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from ciuic_agent.peers import heartbeat, parts, transfer
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Listener
from ciuic_store.file_tier import FileTier
from tests.support.stored_files import describe_part

FILES, FILE_MIB, REPEATS = 4, 128, 5
GIGABYTES = FILES * FILE_MIB * 2**20 / 1e9
SAVE = CheckpointId(1, 1)
SAMPLE_MICROSECONDS = 2000
SAMPLER = """
#include <signal.h>
#include <sys/time.h>
extern int PyGILState_Check(void);
long ticks[2];
static void tick(int number) { __sync_fetch_and_add(&ticks[PyGILState_Check() != 0], 1); }
void set_interval(int microseconds) {
    sigaction(SIGPROF, &(struct sigaction){.sa_handler = tick, .sa_flags = SA_RESTART}, 0);
    setitimer(ITIMER_PROF, &(struct itimerval){{0, microseconds}, {0, microseconds}}, 0);
}
"""
"""A CPU timer counts how often the running thread lacks and holds the GIL."""


@dataclass
class Sender:
    tier: FileTier

    def is_authorized(self, authorization: str) -> bool:
        return True

    def find_part(self, rank: int, checkpoint: CheckpointId) -> FileTier:
        return self.tier

    def answer(self, name: str, body: bytes) -> bytes:
        raise NotImplementedError


def create_tier(directory: Path) -> FileTier:
    return FileTier([directory], 0, lambda _: directory)


def create_sender(root: Path) -> Sender:
    tier, incoming = create_tier(root / "own"), root / "incoming"
    incoming.mkdir()
    for number in range(FILES):
        (incoming / str(number)).write_bytes(os.urandom(2**20) * FILE_MIB)
    tier.add(describe_part(incoming, SAVE, is_automatic=True), root / "own")
    return Sender(tier)


def measure_copy(replica: FileTier, listener: Listener, sampler: ctypes.CDLL) -> tuple[float, float]:
    """Return the CPU seconds and the GIL seconds per GB."""
    replica.discard(SAVE)
    replica.sweep()
    ticks = (ctypes.c_long * 2).in_dll(sampler, "ticks")
    ticks[0] = ticks[1] = 0
    began_at = time.process_time()
    sampler.set_interval(SAMPLE_MICROSECONDS)
    parts.copy_parts({0: replica}, listener, "", SAVE, lambda: True)
    sampler.set_interval(0)
    cpu_seconds = (time.process_time() - began_at) / GIGABYTES
    return cpu_seconds, cpu_seconds * ticks[1] / sum(ticks)


async def measure_copies(root: Path, sampler: ctypes.CDLL) -> list[tuple[float, float]]:
    identity, replica = heartbeat.create_identity(), create_tier(root / "replica")
    server = transfer.ShardServer(identity.context, create_sender(root))
    listener = Listener(
        address="127.0.0.1:0", certificate=identity.fingerprint, shard_port=server.start(0, "127.0.0.1")
    )
    try:
        return [await asyncio.to_thread(measure_copy, replica, listener, sampler) for _ in range(REPEATS)]
    finally:
        await server.stop(0)


def main() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory, tempfile.TemporaryDirectory() as build:
        library = f"{build}/sampler.so"
        subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=SAMPLER.encode(), check=True)
        samples = asyncio.run(measure_copies(Path(memory), ctypes.CDLL(library)))
    for name, values in zip(("CPU", "GIL"), zip(*samples, strict=True), strict=True):
        print(f"{name} seconds per GB: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")
