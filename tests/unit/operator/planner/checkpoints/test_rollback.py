"""Tests that a checkpoint abandoned by a rollback is restored only as a last resort."""

from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId, Skip
from ciuic_api.reasons import Reason
from ciuic_api.status.job import Quarantined
from ciuic_api.wire.lineage import Attempt
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from tests.support.builders import (
    CLUSTER,
    PATH,
    PODS,
    JobStatus,
    Owner,
    StoreState,
    checkpoint,
    committed,
    job,
    quiesced_report,
    restarting,
    run_state,
    world,
)
from tests.unit.operator.planner_cases.fixtures import NEW_STATUS

SKIP = Skip(start=160, end=272, lr_factor=0.5)
ROLLED_BACK = Attempt(attempt=2, parent=1, restored=CheckpointId(90, 1), skipped_samples=(SKIP,))
TO_90 = restarting(
    3,
    2,
    last_committed=committed(100),
    highest_step=103,
    lineage=(
        Attempt(attempt=1),
        Attempt(
            attempt=2,
            parent=1,
            restored=CheckpointId(step=90, attempt=1),
            skipped_samples=(Skip(start=160, end=272, lr_factor=0.5),),
        ),
    ),
)


def plan_start(status: JobStatus, snapshots: tuple[CheckpointId, ...], **run: Any) -> Plan:
    """Plan the start of an attempt when both pods have the given snapshots."""
    reports = {
        0: quiesced_report(0, status.attempt, local_checkpoints=snapshots, run=run_state(status.attempt, **run)),
        1: quiesced_report(1, status.attempt, local_checkpoints=snapshots),
    }
    test_job = job(status, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    return planner.plan(world(test_job, PODS, reports))


@pytest.mark.parametrize(("retained", "step"), [((100, 80), 80), ((100,), 100)])
def test_resubmitted_job_inherits_the_rollback(retained: tuple[int, ...], step: int) -> None:
    """The previous job committed no checkpoint after the rollback."""
    run: dict[str, Any] = {
        "owner": Owner(uid="old", namespace="team", cluster=CLUSTER, attempt=2),
        "attempts": (Attempt(attempt=1), ROLLED_BACK),
        "manifests": tuple(checkpoint(number) for number in retained),
    }
    test_job = job(NEW_STATUS, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    reported = {0: quiesced_report(0, 0, run=run_state(0, **run)), 1: quiesced_report(1, 0)}
    numbered = planner.plan(world(test_job, PODS, reported, owner_alive=False)).status
    assert (numbered.attempt, numbered.parent) == (3, 2)
    plan = plan_start(numbered, (), **(run | {"owner": Owner(uid=job().uid, cluster=CLUSTER, attempt=3)}))
    assert plan.status.restored == CheckpointId(step=step, attempt=1), plan.message
    assert plan.status.lineage[-1].skipped_samples == (Skip(start=160, end=272, lr_factor=0.5),)


def test_attempt_number_with_uploaded_shards_is_not_reused() -> None:
    """The old shards would be mistaken for those of the new attempt."""
    reported = run_state(0, owner=None, attempts=(Attempt(attempt=1),), manifests=(checkpoint(10),), highest_attempt=5)
    test_job = job(NEW_STATUS, training={"steps": 5000}, checkpoint={"path": PATH, "run": "r"})
    assert (
        planner.plan(
            world(test_job, PODS, {0: quiesced_report(0, 0, run=reported), 1: quiesced_report(1, 0)})
        ).status.attempt
        == 6
    )


def test_restart_does_not_wait_for_an_abandoned_checkpoint() -> None:
    plan = plan_start(TO_90, (checkpoint(90),), store=StoreState.UNREACHABLE, message="timeout")
    assert plan.status.restored == CheckpointId(step=90, attempt=1) and plan.status.ranks_started


def test_abandoned_checkpoint_is_the_last_resort() -> None:
    plan = plan_start(TO_90, (), manifests=(checkpoint(100),))
    assert plan.status.restored == CheckpointId(step=100, attempt=1), plan.message
    assert plan.message.endswith("The job had rolled back past this checkpoint, but no older one remains.")


def test_corrupt_snapshot_without_any_commit_restarts_from_zero() -> None:
    damaged = Quarantined(step=17, attempt=1, message="the peer replica fails its checksum")
    plan = plan_start(restarting(2, 1, quarantined=(damaged,)), ())
    assert plan.reason is Reason.NO_CHECKPOINT_YET and plan.status.ranks_started
