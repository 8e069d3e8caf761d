"""Passes bytes from one rank to another during a save, through the key-value store of their process group.

A script may save on only some ranks, and a collective would then never return. Here, a sender never waits, and a
receiver waits for a limited time.
"""

from __future__ import annotations

import itertools
import os
import time
from typing import Any

from ciuic.ipc.rank_env import ATTEMPT

from ..patching import find_distributed

CHUNK_BYTES = 4 * 2**20
"""The store refuses values above 8 MiB."""
POLL_SECONDS = 0.005
_numbers = itertools.count()


class Mailbox:
    """The messages of one stage. Every rank must create one for each stage."""

    def __init__(self, world_size: int) -> None:
        distributed = find_distributed()
        is_joined = distributed is not None and distributed.get_world_size() == world_size > 1
        self._store: Any = distributed.distributed_c10d._get_default_store() if is_joined else None
        self.rank: int = distributed.get_rank() if is_joined else 0
        self.world_size = world_size if is_joined else 1
        self._prefix = f"ciuic/state/{os.environ.get(ATTEMPT)}/{next(_numbers) if is_joined else 0}"
        self._step = self._round = 0

    def begin_round(self, step: int) -> None:
        """Begin the messages of another save. Ranks that have counted differently agree again at the next step."""
        self._round = self._round + 1 if step == self._step else 0
        self._step = step

    def send(self, receiver: int, data: bytes) -> None:
        key = self._to_key(self.rank, receiver)
        offsets = range(0, len(data), CHUNK_BYTES)
        for number, offset in enumerate(offsets):
            self._store.set(f"{key}/{number}", data[offset : offset + CHUNK_BYTES])
        self._store.set(key, str(len(offsets)))

    def receive(self, sender: int, deadline: float) -> bytes | None:
        """Return and delete the message of a rank, or return None once `time.monotonic` has passed the deadline."""
        key = self._to_key(sender, self.rank)
        while not (count := self._store.compare_set(key, "", "")):
            if time.monotonic() > deadline:
                return None
            time.sleep(POLL_SECONDS)
        keys = [f"{key}/{number}" for number in range(int(count))]
        data = b"".join(map(self._store.get, keys))
        for used in (key, *keys):
            self._store.delete_key(used)
        return data

    def _to_key(self, sender: int, receiver: int) -> str:
        return f"{self._prefix}/{self._step}/{self._round}/{sender}/{receiver}"
