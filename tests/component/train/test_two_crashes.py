"""Tests that shards of the same step from two crashed attempts are never mixed."""

from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_operator.planner.checkpoints.selection import find_complete_snapshots
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.builders import quiesced_report
from tests.support.processes.ranks import Job, job
from tests.support.workloads.injections import kill_before_snapshot

STEP = 16


def list_complete_snapshots(running: Job) -> set[CheckpointId]:
    """Return the snapshots that the operator considers complete."""
    reports = {
        rank: quiesced_report(
            rank, 4, local_checkpoints=tuple(snapshot.checkpoint for snapshot in running.list_snapshots(rank))
        )
        for rank in range(2)
    }
    return find_complete_snapshots(reports, 2)


@pytest.mark.suite("components")
def test_restored_shards_come_from_one_attempt(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    with job(context, tmp_path, training(data, **SHORT_RUN | {"steps": STEP + 2}), memory_every=1) as running:
        second = running.start(2, patch=partial(kill_before_snapshot, 1, STEP, 1.1))
        assert second.wait()[1] == -9, second.outputs()
        assert max(list_complete_snapshots(running)) == CheckpointId(STEP - 1, 2)
        third = running.start(3, CheckpointId(STEP - 1, 2), partial(kill_before_snapshot, 0, STEP, 0.9))
        assert third.wait()[0] == -9, third.outputs()
        newest = [max(snapshot.checkpoint for snapshot in running.list_snapshots(rank)) for rank in range(2)]
        assert newest == [CheckpointId(STEP, 2), CheckpointId(STEP, 3)], (
            "the ranks have the step from different attempts"
        )
        assert max(list_complete_snapshots(running)) == CheckpointId(STEP - 1, 2)
        fourth = running.start(4, max(list_complete_snapshots(running)))
        assert fourth.wait() == (0, 0), fourth.outputs()
    digests = [
        {record["parameters_digest"] for record in attempt.records("checkpoint", rank) if record["step"] == STEP}
        for rank, attempt in enumerate((second, third))
    ]
    assert digests[0] and digests[1] and digests[0] != digests[1], "the attempts must have different state"
