"""Tests when the built-in trainer saves if the user sets no interval."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from ciuic.ipc.save_requests import Orders
from ciuic_trainer.checkpoints.schedule import SaveSchedule
from tests.support.processes.ranks import single_rank_env

STEPS = 20_000
"""Each step takes one second."""
RARE_FAILURES = Orders(failure_interval_seconds=2**24)


def list_saves(
    directory: Path,
    cost_seconds: float,
    orders: Orders = RARE_FAILURES,
    *,
    snapshot_steps: int | None = None,
    upload_steps: int | None = None,
    has_buffers: bool = True,
    are_skipped: bool = False,
    shard_bytes: int = 11 * 10**9,
) -> tuple[list[int], list[int]]:
    """Return the steps of all saves for which the schedule votes, and those of the uploads among them."""
    env = replace(single_rank_env(directory), memory_every_steps=snapshot_steps, checkpoint_every_steps=upload_steps)
    schedule = SaveSchedule(env, shard_bytes, 0, has_buffers=has_buffers)
    saves: list[int] = []
    uploads = []
    for step in range(1, STEPS):
        now = step + cost_seconds * len(saves)
        vote = schedule.vote(now, orders)
        if any(vote):
            schedule.record_save(now, now + cost_seconds, is_upload=vote.upload, was_skipped=are_skipped)
            saves.append(step)
        if vote.upload:
            uploads.append(step)
    return saves, uploads


@pytest.mark.parametrize("has_buffers", [True, False])
@pytest.mark.parametrize("failure_seconds", [1024, 2**24])
@pytest.mark.parametrize("cost_seconds", [0.25, 5, 34, 600])
def test_saves_take_two_percent_unless_the_store_would_fall_behind(
    tmp_path: Path, cost_seconds: float, failure_seconds: int, has_buffers: bool
) -> None:
    orders = Orders(failure_interval_seconds=failure_seconds)
    saves, uploads = list_saves(tmp_path, cost_seconds, orders, has_buffers=has_buffers)
    assert min(later - earlier for earlier, later in pairwise(saves)) >= min(cost_seconds / 0.02, 1800)
    assert max(later - earlier for earlier, later in pairwise([0, *uploads, STEPS])) <= 1800
    assert uploads[0] == saves[0]


@pytest.mark.parametrize(("failure_seconds", "snapshot_steps"), [(1024, 250), (2**24, 1800)])
def test_failures_make_only_snapshots_more_frequent(tmp_path: Path, failure_seconds: int, snapshot_steps: int) -> None:
    saves, uploads = list_saves(tmp_path, 5, Orders(failure_interval_seconds=failure_seconds))
    assert saves[-1] - saves[-2] == snapshot_steps and uploads[-1] - uploads[-2] > 1500


def test_shorter_pause_gives_more_snapshots_but_no_more_uploads(tmp_path: Path) -> None:
    orders = Orders(failure_interval_seconds=3600)
    slow_saves, slow_uploads = list_saves(tmp_path, 1, orders, shard_bytes=10**9)
    saves, uploads = list_saves(tmp_path, 0.25, orders, shard_bytes=10**9)
    assert len(saves) > 1.9 * len(slow_saves)
    assert uploads[-1] - uploads[-2] >= slow_uploads[-1] - slow_uploads[-2]


def test_snapshots_leave_time_for_the_copy_to_the_peer(tmp_path: Path) -> None:
    saves, _ = list_saves(tmp_path, 0.25, Orders(failure_interval_seconds=3600, copy_seconds=134))
    assert {later - earlier for earlier, later in pairwise(saves)} == {134}


def test_explicit_snapshot_interval_keeps_the_bound_for_uploads(tmp_path: Path) -> None:
    saves, uploads = list_saves(tmp_path, 5, snapshot_steps=10**6)
    assert saves == uploads == list(range(1100, STEPS, 1800))


def test_only_a_request_adds_to_explicit_intervals(tmp_path: Path) -> None:
    assert list_saves(tmp_path, 5, Orders(request_id="a"), snapshot_steps=10**6, upload_steps=10**6) == ([1], [1])


def test_skipped_upload_is_tried_again_after_one_interval(tmp_path: Path) -> None:
    saves, uploads = list_saves(tmp_path, 0, are_skipped=True)
    assert saves == uploads == list(range(1100, STEPS, 1100))
