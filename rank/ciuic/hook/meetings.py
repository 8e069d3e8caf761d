"""Lets all ranks make one decision at one step, through the key-value store of their process group.

A collective would deadlock if one rank did not call it. A meeting cannot: each rank casts its votes, counts itself in,
and waits for a limited time. The outcome is a single compare-and-set on one key. Only the rank that completes the count
may write a decision there, and any rank that stops waiting writes a cancellation. Whichever comes first holds for
everyone.

Invariants
----------
- If one rank gets a decision, every rank has arrived at that meeting and gets the same decision.
- No rank waits longer than its timeout.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Protocol

CANCELED = "null"
MIN_POLL_SECONDS = 0.001
MAX_POLL_SECONDS = 0.05
MAX_REMEMBERED_KEYS = 256


class KeyValueStore(Protocol):
    """The part of `torch.distributed.Store` that meetings use."""

    def set(self, key: str, value: str) -> None: ...
    def add(self, key: str, amount: int) -> int: ...
    def compare_set(self, key: str, expected: str, desired: str) -> bytes: ...
    def delete_key(self, key: str) -> bool: ...


Tally = Callable[[str], "str | None"]
"""Returns the value that any one rank has voted for a topic, or None if no rank has voted on it."""


class Meetings:
    """The meetings of one training loop. Without a store, this process is the only participant."""

    def __init__(self, store: KeyValueStore | None, world_size: int, prefix: str) -> None:
        self._store = store
        self._world_size = world_size
        self._prefix = prefix
        self._old_keys: deque[str] = deque(maxlen=MAX_REMEMBERED_KEYS)

    def meet(
        self, number: int, votes: Mapping[str, str], decide: Callable[[Tally], Any], timeout_seconds: float
    ) -> Any | None:
        """Return the result of `decide`, which one rank calls for all, or None if the meeting was canceled.

        `number` identifies the meeting and must increase from call to call. The decision must be a JSON value.
        """
        store = self._store
        name = f"{self._prefix}/{number}"
        if store is None:
            return decide(votes.get)
        keys = [f"{name}/arrivals", f"{name}/outcome"]
        for topic, value in votes.items():
            store.set(f"{name}/vote/{topic}", value)

        def tally(topic: str) -> str | None:
            keys.append(f"{name}/vote/{topic}")
            return _read(store, keys[-1]) or None

        if store.add(f"{name}/arrivals", 1) == self._world_size:
            outcome = store.compare_set(f"{name}/outcome", "", json.dumps(decide(tally))).decode()
            while self._old_keys:  # Every rank has left the earlier meetings.
                store.delete_key(self._old_keys.pop())
        else:
            outcome = self._wait(store, number, timeout_seconds)
            if outcome != CANCELED:
                self._old_keys.clear()
        self._old_keys.extend({*keys, *(f"{name}/vote/{topic}" for topic in votes)})
        return json.loads(outcome)

    def _wait(self, store: KeyValueStore, number: int, timeout_seconds: float) -> str:
        """Wait for the outcome, unless another rank is already at a later meeting and would never come.

        That happens because a host runs ahead of its GPU. Without this check, two ranks could time out in turn forever.
        """
        outcome_key = f"{self._prefix}/{number}/outcome"
        latest_key = f"{self._prefix}/latest"
        deadline = time.monotonic() + timeout_seconds
        pause_seconds = MIN_POLL_SECONDS
        while not (outcome := _read(store, outcome_key)):
            latest = _read(store, latest_key)
            if int(latest or -1) > number or time.monotonic() > deadline:
                return store.compare_set(outcome_key, "", CANCELED).decode()
            if int(latest or -1) < number:
                store.compare_set(latest_key, latest, str(number))
            time.sleep(pause_seconds)
            pause_seconds = min(MAX_POLL_SECONDS, 1.5 * pause_seconds)
        return outcome


def _read(store: KeyValueStore, key: str) -> str:
    """Return a value without waiting for it, or an empty string. Older versions of PyTorch have no `check`."""
    return store.compare_set(key, "", "").decode()
