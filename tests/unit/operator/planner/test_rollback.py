"""After a job went back behind a checkpoint that is in S3: nobody goes on from that by accident, and none is given up for good."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Quarantined, SkippedSamples
from ciuic_api.wire.lineage import CheckpointId, Skip
from ciuic_operator import planner
from ciuic_operator.core.model import Plan
from tests.support.builders import (
    CLUSTER,
    PATH,
    PODS,
    Attempt,
    CheckpointRef,
    JobStatus,
    LineageLink,
    Owner,
    StoreState,
    checkpoint,
    committed,
    job,
    quiet,
    restarting,
    run_state,
    world,
)
from tests.unit.operator.planner_cases.fixtures import FIRST

SKIP = Skip(first=160, end=272, rate_factor=0.5)
WENT_BACK = Attempt(attempt=2, parent=1, restored=CheckpointId(90, 1), skips=(SKIP,))
TO_90 = restarting(
    3,
    2,
    last_committed=committed(100),
    highest_step=103,
    lineage=(
        LineageLink(attempt=1),
        LineageLink(
            attempt=2,
            parent=1,
            restored=CheckpointRef(step=90, attempt=1),
            skips=(SkippedSamples(first=160, end=272, rate_factor=0.5),),
        ),
    ),
)


def starts(status: JobStatus, held: tuple[CheckpointId, ...], **run: Any) -> Plan:
    """All is quiet, and both pods have `held` in their memory."""
    quiet_ones = {
        0: quiet(0, status.attempt, local_checkpoints=held, run=run_state(status.attempt, **run)),
        1: quiet(1, status.attempt, local_checkpoints=held),
    }
    of = job(status, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    return planner.plan(world(of, PODS, quiet_ones))


@pytest.mark.parametrize(("kept", "step"), [((100, 80), 80), ((100,), 100)])
def test_a_job_that_is_applied_anew_goes_back_too(kept: tuple[int, ...], step: int) -> None:
    """Its predecessor had committed nothing since."""
    run: dict[str, Any] = {
        "owner": Owner(uid="old", namespace="team", cluster=CLUSTER, attempt=2),
        "attempts": (Attempt(attempt=1), WENT_BACK),
        "manifests": tuple(checkpoint(one) for one in kept),
    }
    of = job(FIRST, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    seen = {0: quiet(0, 0, run=run_state(0, **run)), 1: quiet(1, 0)}
    numbered = planner.plan(world(of, PODS, seen, owner_alive=False)).status
    assert (numbered.attempt, numbered.parent) == (3, 2)
    plan = starts(numbered, (), **(run | {"owner": Owner(uid=job().uid, cluster=CLUSTER, attempt=3)}))
    assert plan.status.restored == CheckpointRef(step=step, attempt=1), plan.message
    assert plan.status.lineage[-1].skips == (SkippedSamples(first=160, end=272, rate_factor=0.5),)


def test_no_number_of_an_attempt_that_uploaded_anything_is_used_again() -> None:
    """Its shards would be taken for those of the new one."""
    seen = run_state(0, owner=None, attempts=(Attempt(attempt=1),), manifests=(checkpoint(10),), highest_attempt=5)
    of = job(FIRST, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    assert planner.plan(world(of, PODS, {0: quiet(0, 0, run=seen), 1: quiet(1, 0)})).status.attempt == 6


def test_what_was_given_up_is_not_waited_for() -> None:
    plan = starts(TO_90, (checkpoint(90),), store=StoreState.UNREACHABLE, message="timeout")
    assert plan.status.restored == CheckpointRef(step=90, attempt=1) and plan.status.ranks_started


def test_where_all_else_is_lost_it_is_better_than_nothing() -> None:
    plan = starts(TO_90, (), manifests=(checkpoint(100),))
    assert plan.status.restored == CheckpointRef(step=100, attempt=1), plan.message
    assert plan.message.endswith("the job had gone back behind it, and nothing older is left")


def test_a_damaged_copy_that_was_never_in_s3_is_no_lost_checkpoint() -> None:
    damaged = Quarantined(step=17, attempt=1, message="the neighbour's copy fails its checksum")
    plan = starts(restarting(2, 1, quarantined=(damaged,)), ())
    assert plan.reason is Reason.NO_CHECKPOINT_YET and plan.status.ranks_started
