"""Planner test cases for preparing a restart and selecting its checkpoint."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import ExcludedNode, ExclusionReason
from ciuic_api.wire.messages import RANKS_REMAIN
from ciuic_operator.core.model import DeletePod, EmitEvent
from tests.support.builders import (
    PODS,
    AgentFailure,
    AgentState,
    Attempt,
    CheckpointRef,
    JobStatus,
    LineageLink,
    Owner,
    State,
    StoreState,
    checkpoint,
    committed,
    job,
    pod,
    quiet,
    report,
    restarting,
    run_state,
    status,
    trains,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    BAD_17,
    HELD_10,
    NUMBERED,
    RAN_BEFORE,
    Row,
    attempt,
    avoids,
    creates,
    deletes,
    drained,
    every,
    from_zero,
    in_two,
    kept,
    ledger,
    no_action,
    restores,
    runs,
    says,
    unfit,
)


def failed_checks(until: str) -> JobStatus:
    """Build a status in which nodes a and b are excluded for failed preflight checks."""
    return RAN_BEFORE.model_copy(
        update={
            "excluded_nodes": tuple(
                ExcludedNode(node=node, reason=ExclusionReason.PREFLIGHT_FAILED, message="", until=until)
                for node in "ab"
            )
        }
    )


JUST_FAILED = failed_checks("2026-12-01T11:59:30Z")

ROWS: tuple[Row, ...] = (
    # Recovery
    Row(
        "a restart waits for old ranks to exit",
        world(job(restarting()), PODS, {0: quiet(0, 2), 1: report(1, 1, AgentState.KILLING)}),
        Reason.QUIESCING,
        runs(),
    ),
    Row(
        "only the lost slot gets a pod",
        world(job(restarting()), (pod(0), pod(1, deleting=True)), {0: quiet(0, 2)}),
        Reason.CREATING_PODS,
        every(creates(2), lambda p: p.status.next_incarnation == 3),
    ),
    Row(
        "a terminating pod uploads its snapshot first",
        drained(
            world(
                job(restarting()), PODS, {slot: quiet(slot, 2, local_checkpoints=(checkpoint(17),)) for slot in (0, 1)}
            ),
            1,
        ),
        Reason.SAVING_CHECKPOINT,
        every(no_action, lambda p: p.directives["pod-1-1"].save == checkpoint(17)),
    ),
    Row(
        "a pod with unkillable ranks is replaced",
        world(
            job(restarting()),
            PODS,
            {
                0: quiet(0, 2),
                1: report(1, 2, AgentState.KILLING, failure=AgentFailure(reason=RANKS_REMAIN, message="")),
            },
        ),
        Reason.QUIESCING,
        every(deletes("tiny-1-1"), lambda p: all(a.grace_seconds != 0 for a in p.actions if isinstance(a, DeletePod))),
    ),
    # Preflight failures in a job that has run before
    Row(
        "a preflight failure excludes the node",
        unfit(RAN_BEFORE, 1),
        Reason.PREFLIGHT_FAILED,
        every(
            deletes("tiny-1-1"),
            avoids("node1"),
            lambda p: (
                p.urgent
                and p.message
                == f"Preflight failed ({PODS[1].place}): network.interface ib0 is down."
                " The pods on node node1 are moving to another node."
            ),
        ),
    ),
    Row(
        "preflight fails and no other node is free",
        unfit(RAN_BEFORE, 1, free=False),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("Repair node node1"), lambda p: "delete" not in p.message),
    ),
    Row(
        "a recent preflight failure may be temporary",
        unfit(restarting(failure_history=ledger(17), state_since="2026-11-30T11:59:30Z"), 1),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("the problem may be temporary")),
    ),
    Row(
        "preflight fails in a pod with a newer checkpoint than S3",
        unfit(RAN_BEFORE, 1, local_checkpoints=(checkpoint(16),)),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("a newer checkpoint than S3")),
    ),
    Row(
        "preflight fails in a pod with the only checkpoint",
        unfit(
            restarting(failure_history=ledger(17), state_since="2026-11-29T00:00:00Z"),
            1,
            local_checkpoints=(checkpoint(16),),
        ),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("a newer checkpoint than S3")),
    ),
    Row(
        "a pod stops moving after preflight failed on two other nodes",
        unfit(JUST_FAILED, 1, new=True),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids("a", "b"), says("also failed on a and b. Repair one of these nodes")),
    ),
    Row(
        "preflight fails on several nodes together",
        unfit(JUST_FAILED, 1),
        Reason.PREFLIGHT_FAILED,
        every(deletes("tiny-1-1"), avoids("a", "b", "node1")),
    ),
    Row(
        "old preflight failures do not prevent a move",
        unfit(failed_checks("2026-12-01T06:00:00Z"), 1, new=True),
        Reason.PREFLIGHT_FAILED,
        every(deletes("tiny-1-1"), avoids("a", "b", "node1")),
    ),
    Row(
        "preflight fails in every pod",
        unfit(RAN_BEFORE, 0, 1),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("slot 0", "apply it again with another")),
    ),
    Row(
        "preflight fails in a job that has never run",
        unfit(restarting(), 1),
        Reason.PREFLIGHT_FAILED,
        every(no_action, avoids(), says("slot 1", "apply it again with another")),
    ),
    Row(
        "restored from memory",
        world(
            job(restarting()),
            PODS,
            {
                0: quiet(0, 2, local_checkpoints=(checkpoint(16), checkpoint(12))),
                1: quiet(1, 2, local_checkpoints=(checkpoint(16), checkpoint(12))),
            },
        ),
        Reason.RESTORING,
        every(restores(16, 1, "memory", "memory"), runs(0, 1)),
    ),
    Row(
        "one shard in memory, one in S3",
        world(
            job(restarting()),
            PODS,
            {
                0: quiet(
                    0,
                    2,
                    local_checkpoints=(checkpoint(16), checkpoint(18)),
                    run=run_state(2, manifests=(checkpoint(16),)),
                ),
                1: quiet(1, 2),
            },
        ),
        Reason.RESTORING,
        restores(16, 1, "memory", "s3"),
    ),
    Row(
        "snapshots of the same step from different attempts are not mixed",
        world(
            job(
                restarting(
                    4,
                    3,
                    lineage=(
                        LineageLink(attempt=2),
                        LineageLink(attempt=3, parent=2, restored=CheckpointRef(step=15, attempt=2)),
                    ),
                )
            ),
            PODS,
            {
                0: quiet(0, 4, local_checkpoints=(checkpoint(16, 2), checkpoint(15, 2))),
                1: quiet(1, 4, local_checkpoints=(checkpoint(16, 3), checkpoint(15, 2))),
            },
        ),
        Reason.RESTORING,
        restores(15, 2, "memory", "memory"),
    ),
    Row(
        "an abandoned branch is not used",
        world(
            job(
                restarting(
                    4,
                    3,
                    lineage=(
                        LineageLink(attempt=2),
                        LineageLink(attempt=3, parent=2, restored=CheckpointRef(step=15, attempt=2)),
                    ),
                )
            ),
            PODS,
            {0: quiet(0, 4, run=run_state(4, manifests=(checkpoint(20, 2), checkpoint(10, 2)))), 1: quiet(1, 4)},
        ),
        Reason.RESTORING,
        restores(10, 2, "s3", "s3"),
    ),
    Row(
        "a quarantined checkpoint is not used",
        world(
            job(
                JobStatus.model_validate(
                    restarting().model_dump() | {"quarantined": [{"step": 16, "attempt": 1, "message": "crc"}]}
                )
            ),
            PODS,
            {0: quiet(0, 2, run=run_state(2, manifests=(checkpoint(16), checkpoint(8)))), 1: quiet(1, 2)},
        ),
        Reason.RESTORING,
        restores(8, 1, "s3", "s3"),
    ),
    Row(
        "a quarantined snapshot is not used",
        world(
            job(restarting(last_committed=committed(10), quarantined=(BAD_17,))),
            PODS,
            {slot: quiet(slot, 2, local_checkpoints=(checkpoint(17), checkpoint(16)), run=HELD_10) for slot in (0, 1)},
        ),
        Reason.RESTORING,
        restores(16, 1, "memory", "memory"),
    ),
    Row(
        "a rejected manifest is reported",
        world(
            job(restarting()),
            PODS,
            {
                0: quiet(0, 2, run=run_state(2, manifests=(checkpoint(8),), refused=("16.a1: rank-00001 is missing",))),
                1: quiet(1, 2),
            },
        ),
        Reason.RESTORING,
        every(restores(8, 1, "s3", "s3"), says("rank-00001 is missing")),
    ),
    Row(
        "nothing was committed yet",
        world(job(restarting()), PODS, in_two()),
        Reason.NO_CHECKPOINT_YET,
        every(from_zero, runs(0, 1), lambda p: any(isinstance(a, EmitEvent) and a.warning for a in p.actions)),
    ),
    Row(
        "never step 0 after a commit",
        world(job(restarting(last_committed=committed(8))), PODS, in_two()),
        Reason.CHECKPOINTS_LOST,
        every(lambda p: p.status.state is State.FAILED, runs()),
    ),
    Row(
        "never step 0 if manifests were rejected",
        world(job(restarting()), PODS, in_two(run=run_state(2, refused=("8.a1: altered",)))),
        Reason.CHECKPOINTS_LOST,
        says("8.a1: altered"),
    ),
    Row(
        "never step 0 of a run that another job trained",
        world(job(NUMBERED), PODS, {0: quiet(0, 1, run=run_state(1, attempts=(Attempt(attempt=3),))), 1: quiet(1, 1)}),
        Reason.CHECKPOINTS_LOST,
        says("Attempt 3 of this run wrote checkpoints", "no checkpoint can be restored"),
    ),
    Row(
        "an interrupted first commit is not a lost checkpoint",
        world(job(restarting()), PODS, in_two(run=run_state(2, attempts=(Attempt(attempt=1),)))),
        Reason.NO_CHECKPOINT_YET,
        every(from_zero, runs(0, 1)),
    ),
    Row(
        "unreadable checkpoints are listed",
        world(
            job(
                JobStatus.model_validate(
                    restarting(last_committed=committed(8)).model_dump()
                    | {"quarantined": [{"step": 8, "attempt": 1, "message": "crc"}]}
                )
            ),
            PODS,
            in_two(run=run_state(2, manifests=(checkpoint(8),))),
        ),
        Reason.CHECKPOINTS_LOST,
        says("8.a1 cannot be read", "last error: crc"),
    ),
    Row(
        "S3 down, memory is enough",
        world(
            job(restarting(last_committed=committed(8))),
            PODS,
            {
                0: quiet(
                    0,
                    2,
                    local_checkpoints=(checkpoint(12),),
                    run=run_state(2, store=StoreState.UNREACHABLE, owner=None),
                ),
                1: quiet(1, 2, local_checkpoints=(checkpoint(12),)),
            },
        ),
        Reason.RESTORING,
        restores(12, 1, "memory", "memory"),
    ),
    Row(
        "S3 down, and it holds a newer one",
        world(
            job(restarting(last_committed=committed(16))),
            PODS,
            {
                0: quiet(
                    0,
                    2,
                    local_checkpoints=(checkpoint(12),),
                    run=run_state(2, store=StoreState.UNREACHABLE, owner=None),
                ),
                1: quiet(1, 2, local_checkpoints=(checkpoint(12),)),
            },
        ),
        Reason.WAITING_FOR_STORE,
        runs(),
    ),
    Row(
        "S3 down, and it is needed",
        world(
            job(restarting()),
            PODS,
            in_two(run=run_state(2, store=StoreState.UNREACHABLE, owner=None, message="refused")),
        ),
        Reason.WAITING_FOR_STORE,
        runs(),
    ),
    Row(
        "a pod lost again during recovery",
        world(job(restarting()), (pod(0),), {0: quiet(0, 2)}),
        Reason.CREATING_PODS,
        every(creates(2), lambda p: p.status.attempt == 2),
    ),
    # Peer replicas
    Row(
        "a new pod restores from a peer replica",
        world(job(restarting(last_committed=committed(10))), PODS, kept(run=HELD_10)),
        Reason.RESTORING,
        every(restores(17, 1, "memory", "peer"), says("using peer replicas for slot 1")),
    ),
    Row(
        "a corrupt peer replica is skipped",
        world(job(restarting(last_committed=committed(10), quarantined=(BAD_17,))), PODS, kept(run=HELD_10)),
        Reason.RESTORING,
        restores(16, 1, "memory", "peer"),
    ),
    Row(
        "S3 down, a peer replica is enough",
        world(
            job(restarting(last_committed=committed(10))),
            PODS,
            kept(run=run_state(2, store=StoreState.UNREACHABLE, owner=None)),
        ),
        Reason.RESTORING,
        restores(17, 1, "memory", "peer"),
    ),
    Row(
        "two pods of one slot",
        world(job(status()), (pod(0), pod(1), pod(1, 5)), {0: trains(0), 1: trains(1)}),
        Reason.TRAINING,
        every(deletes("tiny-1-1"), attempt(1, True, State.RUNNING)),
    ),
    Row(
        "the run was taken by another job",
        world(
            job(restarting()),
            PODS,
            in_two(run=run_state(2, owner=Owner(uid="thief", namespace="team", cluster="cluster-1"))),
            owner_alive=True,
        ),
        Reason.RUN_OWNED,
        runs(),
    ),
)
