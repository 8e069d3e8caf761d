"""Tests of how delayed checkpoint restores are reported."""

import errno
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints import restorer
from ciuic_agent.checkpoints.restorer import Restorer
from ciuic_store.backends.base import StoreError, StoreRejectedError, StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import MemoryTierFull
from tools.processes.waiting import eventually


async def test_transient_error_is_reported_as_a_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes: list[Exception | None] = [StoreUnreachableError("bucket b does not answer")]
    monkeypatch.setattr(restorer, "RETRY_SECONDS", 0.0)
    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: None)
        assert restore.get_delay(time.monotonic()) is None
        restore.start(CheckpointId(10, 1), lambda: outcomes[0], lambda: True)
        await eventually("the restore is delayed", lambda: restore.get_delay(time.monotonic()) is not None)
        delay = restore.get_delay(time.monotonic() + 90.0)
        assert delay is not None and delay.seconds >= 90.0 and restore.checkpoint_failure is None
        assert delay.message == "waiting for checkpoint 10; last error: bucket b does not answer"
        outcomes[0] = None

        def is_restored() -> bool:
            restore.start(CheckpointId(10, 1), lambda: outcomes[0], lambda: True)
            return restore.restored is not None

        await eventually("the restore finishes", is_restored)
        assert restore.get_delay(time.monotonic()) is None


@pytest.mark.parametrize("error", [StoreRejectedError("denied"), StoreUnreachableError("outage")])
async def test_only_a_current_denial_is_reported_as_one(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    monkeypatch.setattr(restorer, "RETRY_SECONDS", 0.0)
    tries: list[float] = []
    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: tries.append(time.monotonic()))

        def has_tried_twice() -> bool:
            restore.start(CheckpointId(10, 1), lambda: error, lambda: True)
            return len(tries) >= 2

        await eventually("the restore is tried again", has_tried_twice)
        current, later = restore.get_delay(tries[-1]), restore.get_delay(tries[-1] + 60)
        assert current is not None and (current.denied_seconds > 0) == isinstance(error, StoreRejectedError)
        assert later is not None and later.denied_seconds == 0


@pytest.mark.parametrize("slow_step", ["prepare", "complete"])
async def test_slow_restore_is_reported_as_a_delay(slow_step: str) -> None:
    """Otherwise users could not tell which pod the others are waiting for."""
    has_begun = threading.Event()
    arrived = threading.Event()

    def run(step: str) -> None:
        if step == slow_step:
            has_begun.set()
            arrived.wait(60)

    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: None)
        restore.start(CheckpointId(10, 1), lambda: run("prepare"), lambda: True, lambda _: run("complete"))
        await eventually("the slow step begins", has_begun.is_set)
        assert restore.get_delay(time.monotonic() + 590.0) is None
        delay = restore.get_delay(time.monotonic() + 610.0)
        assert delay is not None and delay.seconds >= 600.0 and "still being loaded" in delay.message
        arrived.set()
        await eventually("the restore finishes", lambda: restore.get_delay(time.monotonic() + 610.0) is None)
        assert restore.restored is not None


async def test_ranks_start_before_a_restore_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restorer, "RETRY_SECONDS", 0.01)
    checkpoint = CheckpointId(10, 1)
    errors = [DamagedCheckpointError("damaged"), StoreUnreachableError("outage")]

    def complete(_: CheckpointId) -> None:
        raise errors[-1]

    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: None)
        restore.start(checkpoint, lambda: None, lambda: True, complete)
        await eventually("the outage is reported", lambda: restore.get_delay(time.monotonic()) is not None)
        assert (restore.restored, restore.checkpoint_failure) == (checkpoint, None)
        errors.pop()
        await eventually("the damage is reported", lambda: restore.checkpoint_failure is not None)


@pytest.mark.parametrize(
    "error", [StoreError(), MemoryTierFull(), OSError(errno.ENOSPC, "full"), MemoryError()], ids=repr
)
async def test_failed_fetch_does_not_blame_the_checkpoint(error: Exception) -> None:
    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: None)
        restore.start(CheckpointId(10, 1), lambda: error, lambda: True)
        await eventually("the restore fails", lambda: restore.pod_failure or restore.checkpoint_failure)
    assert restore.checkpoint_failure is None


async def test_read_only_directory_is_reported_with_a_remedy() -> None:
    error = OSError(errno.EROFS, "Read-only file system", "/output")
    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, lambda: None)
        restore.start(None, lambda: error, lambda: True)
        await eventually("the restore fails", lambda: restore.pod_failure is not None)
    assert restore.pod_failure is not None
    assert "cannot write to /output: Read-only file system; mount a writable volume" in restore.pod_failure.message


@pytest.mark.parametrize(
    "outcome", [None, DamagedCheckpointError("damaged"), StoreUnreachableError("outage"), MemoryTierFull()], ids=repr
)
async def test_restore_for_an_earlier_attempt_leaves_no_result(outcome: Exception | None) -> None:
    """Otherwise the next attempt could start from a checkpoint that was not selected for it."""
    has_ended = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        restore = Restorer(threads, has_ended.set)
        restore.start(CheckpointId(10, 1), lambda: outcome, lambda: False)
        restore.reset()
        await eventually("the restore ends", has_ended.is_set)
    assert (restore.restored, restore.checkpoint_failure, restore.pod_failure) == (None, None, None)
    assert restore.get_delay(time.monotonic()) is None
