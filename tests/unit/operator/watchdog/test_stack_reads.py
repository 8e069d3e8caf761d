"""Tests that stacks which could not be read are read again, a bounded number of times."""

import math

from ciuic_api.wire.messages import Stack
from tests.unit.operator.watchdog.stalled_script import run_stall

WAITING = Stack(rank=0, frames=("torch/distributed/distributed_c10d.py:9 all_reduce",))
ASLEEP = Stack(rank=1, frames=("team/train.py:7 fetch",))


def readable_after(first_seconds):
    return lambda seconds: (WAITING, ASLEEP if seconds >= first_seconds else Stack(rank=1))


def test_complete_read_is_not_repeated():
    outcome = run_stall(readable_after(0))
    assert (outcome.read_seconds, outcome.restart_seconds) == ([90], 600)


def test_one_slow_read_does_not_delay_the_restart():
    outcome = run_stall(readable_after(100))
    assert (outcome.read_seconds, outcome.restart_seconds) == ([90, 150], 600)
    assert "are incomplete" in outcome.warnings[90]
    assert "Rank 1 may be blocking" in outcome.warnings[150] and "after 600 s" in outcome.warnings[150]
    assert outcome.status.last_failure.rank == 1
    assert outcome.status.earlier_stacks_hash is None, "the next stall begins without earlier reads"


def test_only_a_complete_read_shows_that_there_is_no_suspect():
    outcome = run_stall(lambda _seconds: (ASLEEP, Stack(rank=0, frames=ASLEEP.frames)))
    assert "no suspect rank" in outcome.warnings[90]


def test_last_read_is_at_the_timeout():
    assert run_stall(readable_after(600)).restart_seconds == 600
    outcome = run_stall(readable_after(math.inf))
    assert (outcome.read_seconds, outcome.restart_seconds) == ([*range(90, 600, 60), 600], 1800)
    assert list(outcome.warnings) == [90]


def test_first_read_at_the_timeout_is_repeated_once():
    timeouts = {"stepSeconds": 25}
    assert run_stall(readable_after(30), timeouts=timeouts).restart_seconds == 40
    outcome = run_stall(readable_after(math.inf), timeouts=timeouts)
    assert (outcome.read_seconds, outcome.restart_seconds) == ([25, 40], 75)
