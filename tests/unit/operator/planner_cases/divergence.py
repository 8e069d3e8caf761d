"""Planner test cases for divergence and rollback."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import FailureRecord, PendingRollback, SkippedSamples
from ciuic_api.wire.lineage import Skip
from ciuic_api.wire.messages import Report, Rollback
from ciuic_operator.core.model import Plan, World
from tests.support.builders import (
    PODS,
    AgentFailure,
    CheckpointRef,
    JobStatus,
    LineageLink,
    State,
    StoreState,
    checkpoint,
    committed,
    ended,
    job,
    quiet,
    restarting,
    run_state,
    status,
    trains,
    world,
)
from tests.unit.operator.planner_cases.fixtures import Check, Row, attempt, every, from_zero, restores, says

SKIP = Skip(first=160, end=272, rate_factor=0.5)
SKIPPED = SkippedSamples(first=160, end=272, rate_factor=0.5)
BACK = Rollback(message="steps 15 to 17 were bad in a row", to_step=13, skip=SKIP)
NO_USE = Rollback(message="more than 1024 samples are bad")
WANTED = PendingRollback(to_step=13, skip=SKIPPED)
FAILED = AgentFailure(reason="RankExited", message="", rank=1, fingerprint="bad", at_seconds_ago=0.1)


def diverged(asked: Rollback) -> dict[int, Report]:
    """Build reports in which slot 1 requests a rollback while slot 0 still appears to be training."""
    return {0: trains(0), 1: ended(1, 1, rollback=asked, failure=FAILED)}


def went_back(*steps: int) -> tuple[FailureRecord, ...]:
    entry = {
        "at": "2026-11-30T11:58:00Z",
        "reason": "RolledBack",
        "fingerprint": "RolledBack",
        "counts_toward_limit": True,
    }
    return tuple(FailureRecord.model_validate(entry | {"step": step}) for step in steps)


def asks(plan: Plan) -> bool:
    return (plan.status.rollback, plan.status.rollbacks) == (WANTED, 1)


def skips(*expected: SkippedSamples) -> Check:
    """Check that the skipped samples are in the lineage and the directives, and that no rollback is pending."""

    def check(plan: Plan) -> bool:
        told = [directive.lineage[-1] for directive in plan.directives.values()]
        wanted = tuple(Skip(first=one.first, end=one.end, rate_factor=one.rate_factor) for one in expected)
        here = plan.status.lineage[-1].skips == expected and plan.status.rollback is None
        return here and len(told) == 2 and all(link.skips == wanted for link in told)

    return check


def after_it(*held: int, now: JobStatus | None = None, **run: object) -> World:
    """Build a world in which attempt 2 is about to start, with snapshots of these steps from attempt 1."""
    copies = tuple(checkpoint(step) for step in held)
    reports = {
        0: quiet(0, 2, local_checkpoints=copies, run=run_state(2, **run)),
        1: quiet(1, 2, local_checkpoints=copies),
    }
    return world(job(now or restarting(rollback=WANTED)), PODS, reports)


CAME_TO_NOTHING = restarting(
    attempt=3,
    parent=2,
    lineage=(
        LineageLink(attempt=1),
        LineageLink(attempt=2, parent=1, restored=CheckpointRef(step=12, attempt=1), skips=(SKIPPED,)),
    ),
)
AGAIN = {
    0: quiet(0, 3, run=run_state(3, manifests=(checkpoint(16), checkpoint(12)))),
    1: quiet(1, 3),
}
MADE_ONE = {
    0: quiet(0, 3, run=run_state(3, manifests=(checkpoint(20, 2), checkpoint(12)))),
    1: quiet(1, 3),
}

ROWS: tuple[Row, ...] = (
    Row(
        "the trainer requests a rollback",
        world(job(status()), PODS, diverged(BACK)),
        Reason.ROLLED_BACK,
        every(attempt(2, False, State.RESTARTING), asks, says("bad in a row")),
    ),
    Row(
        "a rollback request from an old attempt is ignored",
        world(job(status(attempt=2)), PODS, {0: trains(0, 2), 1: trains(1, 1, rollback=BACK)}),
        Reason.AGENT_RESTARTED,
    ),
    Row(
        "no rollback without the watchdog",
        world(job(status(), watchdog=False), PODS, diverged(BACK)),
        Reason.WATCHDOG_OFF,
        every(attempt(1, True, State.FAILED), lambda plan: plan.status.rollback is None),
    ),
    Row(
        "divergence without a rollback target fails the job",
        world(job(status()), PODS, diverged(NO_USE)),
        Reason.DIVERGED,
        every(attempt(1, True, State.FAILED), says("1024 samples")),
    ),
    Row(
        "a third rollback without progress fails the job",
        world(job(status(failure_history=went_back(15, 16), highest_step=17)), PODS, diverged(BACK)),
        Reason.DIVERGED,
        every(attempt(1, True, State.FAILED), says("bad in a row", "2 times", "learningRate.peak")),
    ),
    Row(
        "a third rollback is allowed after enough progress",
        world(job(status(failure_history=went_back(15, 3000), highest_step=3002)), PODS, diverged(BACK)),
        Reason.ROLLED_BACK,
        asks,
    ),
    Row(
        "rollback restores the newest checkpoint before its target",
        after_it(16, 12, 8),
        Reason.RESTORING,
        every(restores(12, 1, "memory", "memory"), skips(SKIPPED)),
    ),
    Row(
        "rollback restores the oldest checkpoint if all are after its target",
        after_it(16, 15, manifests=(checkpoint(14),)),
        Reason.RESTORING,
        every(restores(14, 1, "s3", "s3"), skips(SKIPPED)),
    ),
    Row(
        "rollback waits for S3 if it may have a better checkpoint",
        after_it(8, now=restarting(rollback=WANTED, last_committed=committed(16)), store=StoreState.UNREACHABLE),
        Reason.WAITING_FOR_STORE,
    ),
    Row(
        "rollback does not wait for S3 if its target is in memory",
        after_it(13, now=restarting(rollback=WANTED, last_committed=committed(16)), store=StoreState.UNREACHABLE),
        Reason.RESTORING,
        restores(13, 1, "memory", "memory"),
    ),
    Row(
        "rollback without checkpoints starts from zero and skips the samples",
        after_it(),
        Reason.NO_CHECKPOINT_YET,
        every(from_zero, skips(SKIPPED)),
    ),
    Row(
        "skipped samples survive a failure before the next checkpoint",
        world(job(CAME_TO_NOTHING), PODS, AGAIN),
        Reason.RESTORING,
        every(restores(12, 1, "s3", "s3"), skips(SKIPPED)),
    ),
    Row(
        "skips stored in a checkpoint are not repeated in the lineage",
        world(job(CAME_TO_NOTHING), PODS, MADE_ONE),
        Reason.RESTORING,
        every(restores(20, 2, "s3", "s3"), skips()),
    ),
    Row(
        "skips of two rollbacks accumulate",
        world(
            job(
                CAME_TO_NOTHING.model_copy(
                    update={"rollback": PendingRollback(to_step=11, skip=SKIPPED.model_copy(update={"end": 300}))}
                )
            ),
            PODS,
            {0: quiet(0, 3, run=run_state(3, manifests=(checkpoint(12), checkpoint(8)))), 1: quiet(1, 3)},
        ),
        Reason.RESTORING,
        every(restores(8, 1, "s3", "s3"), skips(SKIPPED, SKIPPED.model_copy(update={"end": 300}))),
    ),
)
