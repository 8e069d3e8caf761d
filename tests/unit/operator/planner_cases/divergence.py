"""Planner test cases for divergence and rollback."""

from ciuic.protocol.records import CheckpointId, Rollback, Skip
from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure, PendingRollback
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Report
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import World
from tests.support.builders import (
    PODS,
    AgentFailure,
    JobStatus,
    State,
    StoreState,
    checkpoint,
    committed,
    exited_report,
    job,
    quiesced_report,
    restarting,
    run_state,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    Case,
    Check,
    all_of,
    attempt,
    from_zero,
    message_contains,
    restores,
)

SKIP = Skip(start=160, end=272, lr_factor=0.5)
SKIPPED = Skip(start=160, end=272, lr_factor=0.5)
ROLLBACK = Rollback(message="steps 15 to 17 were bad in a row", to_step=13, skip=SKIP)
UNRECOVERABLE = Rollback(message="more than 1024 samples are bad")
PENDING = PendingRollback(to_step=13, skip=SKIPPED)
FAILED = AgentFailure(reason="RankExited", message="", rank=1, at_seconds_ago=0.1)


def diverged(request: Rollback) -> dict[int, Report]:
    """Build reports in which slot 1 requests a rollback while slot 0 still appears to be training."""
    return {0: training_report(0), 1: exited_report(1, 1, rollback=request, failure=FAILED)}


def rollback_history(*steps: int) -> tuple[Failure, ...]:
    entry = {
        "at": "2026-11-30T11:58:00Z",
        "reason": "RolledBack",
        "counts_toward_limit": True,
    }
    return tuple(Failure.model_validate(entry | {"step": step, "cause": ""}) for step in steps)


def records_rollback(plan: Plan) -> bool:
    return (plan.status.rollback, plan.status.rollbacks) == (PENDING, 1)


def skips(*expected: Skip) -> Check:
    """Check that the skipped samples are in the lineage and the directives, and that no rollback is pending."""

    def check(plan: Plan) -> bool:
        links = [directive.lineage[-1] for directive in plan.directives.values()]
        wanted = expected
        is_recorded = plan.status.lineage[-1].skipped_samples == expected and plan.status.rollback is None
        return is_recorded and len(links) == 2 and all(link.skipped_samples == wanted for link in links)

    return check


def after_rollback(*steps: int, persisted: JobStatus | None = None, **run: object) -> World:
    """Build a world in which attempt 2 is about to start, with snapshots of these steps from attempt 1."""
    snapshots = tuple(checkpoint(step) for step in steps)
    reports = {
        0: quiesced_report(0, 2, local_checkpoints=snapshots, run=run_state(2, **run)),
        1: quiesced_report(1, 2, local_checkpoints=snapshots),
    }
    return world(job(persisted or restarting(rollback=PENDING)), PODS, reports)


FAILED_AFTER_ROLLBACK = restarting(
    attempt=3,
    parent=2,
    lineage=(
        Attempt(attempt=1),
        Attempt(attempt=2, parent=1, restored=CheckpointId(step=12, attempt=1), skipped_samples=(SKIPPED,)),
    ),
)
WITHOUT_NEW_CHECKPOINT = {
    0: quiesced_report(0, 3, run=run_state(3, manifests=(checkpoint(16), checkpoint(12)))),
    1: quiesced_report(1, 3),
}
WITH_NEW_CHECKPOINT = {
    0: quiesced_report(0, 3, run=run_state(3, manifests=(checkpoint(20, 2), checkpoint(12)))),
    1: quiesced_report(1, 3),
}

CASES: tuple[Case, ...] = (
    Case(
        "the trainer requests a rollback",
        world(job(status()), PODS, diverged(ROLLBACK)),
        Reason.ROLLED_BACK,
        all_of(attempt(2, False, State.RESTARTING), records_rollback, message_contains("bad in a row")),
    ),
    Case(
        "a rollback request from an old attempt is ignored",
        world(job(status(attempt=2)), PODS, {0: training_report(0, 2), 1: training_report(1, 1, rollback=ROLLBACK)}),
        Reason.AGENT_RESTARTED,
    ),
    Case(
        "no rollback above the restart limit",
        world(job(status(), watchdog={"restarts": {"max": 0}}), PODS, diverged(ROLLBACK)),
        Reason.RESTART_LIMIT_EXCEEDED,
        all_of(attempt(1, True, State.FAILED), lambda plan: plan.status.rollback is None),
    ),
    Case(
        "divergence without a rollback target fails the job",
        world(job(status()), PODS, diverged(UNRECOVERABLE)),
        Reason.DIVERGED,
        all_of(attempt(1, True, State.FAILED), message_contains("1024 samples")),
    ),
    Case(
        "a third rollback without progress fails the job",
        world(job(status(failure_history=rollback_history(15, 16), highest_step=17)), PODS, diverged(ROLLBACK)),
        Reason.DIVERGED,
        all_of(attempt(1, True, State.FAILED), message_contains("bad in a row", "2 times", "learningRate.peak")),
    ),
    Case(
        "a third rollback is allowed after enough progress",
        world(job(status(failure_history=rollback_history(15, 3000), highest_step=3002)), PODS, diverged(ROLLBACK)),
        Reason.ROLLED_BACK,
        records_rollback,
    ),
    Case(
        "rollback restores the newest checkpoint before its target",
        after_rollback(16, 12, 8),
        Reason.RESTORING,
        all_of(restores(12, 1, "Memory", "Memory"), skips(SKIPPED)),
    ),
    Case(
        "rollback restores the oldest checkpoint if all are after its target",
        after_rollback(16, 15, manifests=(checkpoint(14),)),
        Reason.RESTORING,
        all_of(restores(14, 1, "Store", "Store"), skips(SKIPPED)),
    ),
    Case(
        "rollback waits for S3 if it may have a better checkpoint",
        after_rollback(
            8, persisted=restarting(rollback=PENDING, last_committed=committed(16)), store=StoreState.UNREACHABLE
        ),
        Reason.WAITING_FOR_STORE,
    ),
    Case(
        "rollback does not wait for S3 if its target is in memory",
        after_rollback(
            13, persisted=restarting(rollback=PENDING, last_committed=committed(16)), store=StoreState.UNREACHABLE
        ),
        Reason.RESTORING,
        restores(13, 1, "Memory", "Memory"),
    ),
    Case(
        "rollback without checkpoints starts from zero and skips the samples",
        after_rollback(),
        Reason.NO_CHECKPOINT_YET,
        all_of(from_zero, skips(SKIPPED)),
    ),
    Case(
        "skipped samples survive a failure before the next checkpoint",
        world(job(FAILED_AFTER_ROLLBACK), PODS, WITHOUT_NEW_CHECKPOINT),
        Reason.RESTORING,
        all_of(restores(12, 1, "Store", "Store"), skips(SKIPPED)),
    ),
    Case(
        "skips stored in a checkpoint are not repeated in the lineage",
        world(job(FAILED_AFTER_ROLLBACK), PODS, WITH_NEW_CHECKPOINT),
        Reason.RESTORING,
        all_of(restores(20, 2, "Store", "Store"), skips()),
    ),
    Case(
        "skips of two rollbacks accumulate",
        world(
            job(
                FAILED_AFTER_ROLLBACK.model_copy(
                    update={"rollback": PendingRollback(to_step=11, skip=Skip(start=160, end=300, lr_factor=0.5))}
                )
            ),
            PODS,
            {
                0: quiesced_report(0, 3, run=run_state(3, manifests=(checkpoint(12), checkpoint(8)))),
                1: quiesced_report(1, 3),
            },
        ),
        Reason.RESTORING,
        all_of(restores(8, 1, "Store", "Store"), skips(SKIPPED, Skip(start=160, end=300, lr_factor=0.5))),
    ),
)
