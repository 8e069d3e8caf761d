"""Planner test cases for preparing a restart and selecting its checkpoint."""

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import ExcludedNode, ExclusionReason, Repair, RepairAction
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import RANKS_REMAIN
from ciuic_operator.model.plan import DeletePod, EmitEvent
from ciuic_operator.model.world import World
from tests.support.builders import (
    PODS,
    AgentFailure,
    AgentState,
    JobStatus,
    Owner,
    State,
    StoreState,
    checkpoint,
    committed,
    job,
    pod,
    quiesced_report,
    replace,
    report,
    restarting,
    run_state,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    NUMBERED,
    QUARANTINED_17,
    RAN_BEFORE,
    RUN_WITH_STEP_10,
    Case,
    all_of,
    attempt,
    creates,
    deletes,
    drain_pod,
    excludes,
    from_zero,
    make_history,
    message_contains,
    no_action,
    preflight_world,
    replica_reports,
    restores,
    runs,
    second_attempt_reports,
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


def restart_beside_old_ranks() -> World:
    """Build a world in which a script is ready to restart, but the replaced pod of slot 1 still runs its rank."""
    script = job(restarting(state_since="2026-11-30T11:59:50Z"), command=["x"])
    ready = world(script, (pod(0), pod(1, deleting=True), pod(1, 2)), second_attempt_reports())
    return replace(ready, agents={**ready.agents, **world(script, PODS, {1: training_report(1)}).agents})


def repairing(action: RepairAction) -> World:
    """Build a restarting job whose second pod has yet to undergo a repair."""
    repair = Repair(slot=1, action=action, incarnation=1, boot="boot-1", at="2026-12-01T11:59:59Z")
    return world(job(restarting(repairs=(repair,))), PODS, second_attempt_reports())


JUST_FAILED = failed_checks("2026-12-01T11:59:30Z")

CASES: tuple[Case, ...] = (
    # Recovery
    Case(
        "a container is restarted first", repairing(RepairAction.RESTART_CONTAINER), Reason.WAITING_FOR_AGENTS, runs()
    ),
    Case(
        "a pod is replaced first",
        repairing(RepairAction.REPLACE_POD),
        Reason.CREATING_PODS,
        lambda p: sum(isinstance(a, DeletePod) for a in p.actions) == 1,
    ),
    Case(
        "a script's ranks are all stopped when one pod terminates",
        drain_pod(world(job(status(), command=["x"]), PODS, {0: training_report(0), 1: training_report(1)}), 1),
        Reason.DRAINING,
        lambda plan: plan.directives["pod-0-0"].stop,
    ),
    Case(
        "a script's new ranks wait for those of a replaced pod",
        restart_beside_old_ranks(),
        Reason.PREPARING_PODS,
        all_of(runs(), message_contains("tiny-1-1")),
    ),
    Case(
        "a restart waits for old ranks to exit",
        world(job(restarting()), PODS, {0: quiesced_report(0, 2), 1: report(1, 1, AgentState.KILLING)}),
        Reason.PREPARING_PODS,
        runs(),
    ),
    Case(
        "only the lost slot gets a pod",
        world(job(restarting()), (pod(0), pod(1, deleting=True)), {0: quiesced_report(0, 2)}),
        Reason.CREATING_PODS,
        all_of(creates(2), lambda p: p.status.next_incarnation == 3),
    ),
    Case(
        "a terminating pod uploads its snapshot first",
        drain_pod(
            world(
                job(restarting()),
                PODS,
                {slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(17),)) for slot in (0, 1)},
            ),
            1,
        ),
        Reason.SAVING_CHECKPOINT,
        all_of(no_action, lambda p: p.directives["pod-1-1"].save == checkpoint(17)),
    ),
    Case(
        "a pod with unkillable ranks is replaced",
        world(
            job(restarting()),
            PODS,
            {
                0: quiesced_report(0, 2),
                1: report(1, 2, AgentState.KILLING, failure=AgentFailure(reason=RANKS_REMAIN, message="")),
            },
        ),
        Reason.PREPARING_PODS,
        all_of(deletes("tiny-1-1"), lambda p: all(a.grace_seconds != 0 for a in p.actions if isinstance(a, DeletePod))),
    ),
    # Preflight failures in a job that has run before
    Case(
        "a preflight failure excludes the node",
        preflight_world(RAN_BEFORE, 1),
        Reason.PREFLIGHT_FAILED,
        all_of(
            deletes("tiny-1-1"),
            excludes("node1"),
            lambda p: (
                p.urgent
                and p.message
                == f"Preflight failed ({PODS[1].location}): network.interface ib0 is down."
                " The pods on node node1 are moving to another node."
            ),
        ),
    ),
    Case(
        "preflight fails and no other node is free",
        preflight_world(RAN_BEFORE, 1, free=False),
        Reason.PREFLIGHT_FAILED,
        all_of(
            no_action, excludes(), message_contains("Repair node node1"), lambda p: "delete" not in p.message.lower()
        ),
    ),
    Case(
        "a recent preflight failure may be temporary",
        preflight_world(restarting(failure_history=make_history(17), state_since="2026-11-30T11:59:30Z"), 1),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes(), message_contains("the problem may be temporary")),
    ),
    Case(
        "preflight fails in a pod with a newer checkpoint than the store",
        preflight_world(RAN_BEFORE, 1, local_checkpoints=(checkpoint(16),)),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes(), message_contains("a newer checkpoint than the store")),
    ),
    Case(
        "preflight fails in a pod with the only checkpoint",
        preflight_world(
            restarting(failure_history=make_history(17), state_since="2026-11-29T00:00:00Z"),
            1,
            local_checkpoints=(checkpoint(16),),
        ),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes(), message_contains("a newer checkpoint than the store")),
    ),
    Case(
        "a pod stops moving after preflight failed on two other nodes",
        preflight_world(JUST_FAILED, 1, new=True),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes("a", "b"), message_contains("also failed on a and b. Repair one of these nodes")),
    ),
    Case(
        "an image that does not match the driver excludes no node",
        preflight_world(JUST_FAILED, 1, code="DriverTooOld"),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes("a", "b")),
    ),
    Case(
        "preflight fails on several nodes together",
        preflight_world(JUST_FAILED, 1),
        Reason.PREFLIGHT_FAILED,
        all_of(deletes("tiny-1-1"), excludes("a", "b", "node1")),
    ),
    Case(
        "old preflight failures do not prevent a move",
        preflight_world(failed_checks("2026-12-01T06:00:00Z"), 1, new=True),
        Reason.PREFLIGHT_FAILED,
        all_of(deletes("tiny-1-1"), excludes("a", "b", "node1")),
    ),
    Case(
        "preflight fails in every pod",
        preflight_world(RAN_BEFORE, 0, 1),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes(), message_contains("pod tiny-0-", "apply the job again with another")),
    ),
    Case(
        "preflight fails in a job that has never run",
        preflight_world(restarting(), 1),
        Reason.PREFLIGHT_FAILED,
        all_of(no_action, excludes(), message_contains("pod tiny-1-", "apply the job again with another")),
    ),
    Case(
        "restored from memory",
        world(
            job(restarting()),
            PODS,
            {
                0: quiesced_report(0, 2, local_checkpoints=(checkpoint(16), checkpoint(12))),
                1: quiesced_report(1, 2, local_checkpoints=(checkpoint(16), checkpoint(12))),
            },
        ),
        Reason.RESTORING,
        all_of(restores(16, 1, "Memory", "Memory"), runs(0, 1)),
    ),
    Case(
        "one shard in memory, one in S3",
        world(
            job(restarting()),
            PODS,
            {
                0: quiesced_report(
                    0,
                    2,
                    local_checkpoints=(checkpoint(16), checkpoint(18)),
                    run=run_state(2, manifests=(checkpoint(16),)),
                ),
                1: quiesced_report(1, 2),
            },
        ),
        Reason.RESTORING,
        restores(16, 1, "Memory", "Store"),
    ),
    Case(
        "snapshots of the same step from different attempts are not mixed",
        world(
            job(
                restarting(
                    4,
                    3,
                    lineage=(
                        Attempt(attempt=2),
                        Attempt(attempt=3, parent=2, restored=CheckpointId(step=15, attempt=2)),
                    ),
                )
            ),
            PODS,
            {
                0: quiesced_report(0, 4, local_checkpoints=(checkpoint(16, 2), checkpoint(15, 2))),
                1: quiesced_report(1, 4, local_checkpoints=(checkpoint(16, 3), checkpoint(15, 2))),
            },
        ),
        Reason.RESTORING,
        restores(15, 2, "Memory", "Memory"),
    ),
    Case(
        "an abandoned branch is not used",
        world(
            job(
                restarting(
                    4,
                    3,
                    lineage=(
                        Attempt(attempt=2),
                        Attempt(attempt=3, parent=2, restored=CheckpointId(step=15, attempt=2)),
                    ),
                )
            ),
            PODS,
            {
                0: quiesced_report(0, 4, run=run_state(4, manifests=(checkpoint(20, 2), checkpoint(10, 2)))),
                1: quiesced_report(1, 4),
            },
        ),
        Reason.RESTORING,
        restores(10, 2, "Store", "Store"),
    ),
    Case(
        "a quarantined checkpoint is not used",
        world(
            job(
                JobStatus.model_validate(
                    restarting().model_dump() | {"quarantined": [{"step": 16, "attempt": 1, "message": "crc"}]}
                )
            ),
            PODS,
            {
                0: quiesced_report(0, 2, run=run_state(2, manifests=(checkpoint(16), checkpoint(8)))),
                1: quiesced_report(1, 2),
            },
        ),
        Reason.RESTORING,
        restores(8, 1, "Store", "Store"),
    ),
    Case(
        "a quarantined snapshot is not used",
        world(
            job(restarting(last_committed=committed(10), quarantined=(QUARANTINED_17,))),
            PODS,
            {
                slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(17), checkpoint(16)), run=RUN_WITH_STEP_10)
                for slot in (0, 1)
            },
        ),
        Reason.RESTORING,
        restores(16, 1, "Memory", "Memory"),
    ),
    Case(
        "a rejected manifest is reported",
        world(
            job(restarting()),
            PODS,
            {
                0: quiesced_report(
                    0, 2, run=run_state(2, manifests=(checkpoint(8),), refused=("16.a1: rank-00001 is missing",))
                ),
                1: quiesced_report(1, 2),
            },
        ),
        Reason.RESTORING,
        all_of(restores(8, 1, "Store", "Store"), message_contains("rank-00001 is missing")),
    ),
    Case(
        "nothing was committed yet",
        world(job(restarting()), PODS, second_attempt_reports()),
        Reason.NO_CHECKPOINT_YET,
        all_of(from_zero, runs(0, 1), lambda p: any(isinstance(a, EmitEvent) and a.warning for a in p.actions)),
    ),
    Case(
        "never step 0 after a commit",
        world(job(restarting(last_committed=committed(8))), PODS, second_attempt_reports()),
        Reason.CHECKPOINTS_LOST,
        all_of(lambda p: p.status.state is State.FAILED, runs()),
    ),
    Case(
        "never step 0 if manifests were rejected",
        world(job(restarting()), PODS, second_attempt_reports(run=run_state(2, refused=("8.a1: altered",)))),
        Reason.CHECKPOINTS_LOST,
        message_contains("8.a1: altered"),
    ),
    Case(
        "never step 0 of a run that another job trained",
        world(
            job(NUMBERED),
            PODS,
            {0: quiesced_report(0, 1, run=run_state(1, attempts=(Attempt(attempt=3),))), 1: quiesced_report(1, 1)},
        ),
        Reason.CHECKPOINTS_LOST,
        message_contains("Attempt 3 of this run wrote checkpoints", "no checkpoint can be restored"),
    ),
    Case(
        "an interrupted first commit is not a lost checkpoint",
        world(job(restarting()), PODS, second_attempt_reports(run=run_state(2, attempts=(Attempt(attempt=1),)))),
        Reason.NO_CHECKPOINT_YET,
        all_of(from_zero, runs(0, 1)),
    ),
    Case(
        "unreadable checkpoints are listed",
        world(
            job(
                JobStatus.model_validate(
                    restarting(last_committed=committed(8)).model_dump()
                    | {"quarantined": [{"step": 8, "attempt": 1, "message": "crc"}]}
                )
            ),
            PODS,
            second_attempt_reports(run=run_state(2, manifests=(checkpoint(8),))),
        ),
        Reason.CHECKPOINTS_LOST,
        message_contains("checkpoint 8 of attempt 1 cannot be read", "last error: crc"),
    ),
    Case(
        "S3 down, memory is enough",
        world(
            job(restarting(last_committed=committed(8))),
            PODS,
            {
                0: quiesced_report(
                    0,
                    2,
                    local_checkpoints=(checkpoint(12),),
                    run=run_state(2, store=StoreState.UNREACHABLE, owner=None),
                ),
                1: quiesced_report(1, 2, local_checkpoints=(checkpoint(12),)),
            },
        ),
        Reason.RESTORING,
        restores(12, 1, "Memory", "Memory"),
    ),
    Case(
        "S3 down, and it holds a newer one",
        world(
            job(restarting(last_committed=committed(16))),
            PODS,
            {
                0: quiesced_report(
                    0,
                    2,
                    local_checkpoints=(checkpoint(12),),
                    run=run_state(2, store=StoreState.UNREACHABLE, owner=None),
                ),
                1: quiesced_report(1, 2, local_checkpoints=(checkpoint(12),)),
            },
        ),
        Reason.WAITING_FOR_STORE,
        runs(),
    ),
    Case(
        "S3 down, and it is needed",
        world(
            job(restarting()),
            PODS,
            second_attempt_reports(run=run_state(2, store=StoreState.UNREACHABLE, owner=None, message="refused")),
        ),
        Reason.WAITING_FOR_STORE,
        runs(),
    ),
    Case(
        "a pod lost again during recovery",
        world(job(restarting()), (pod(0),), {0: quiesced_report(0, 2)}),
        Reason.CREATING_PODS,
        all_of(creates(2), lambda p: p.status.attempt == 2),
    ),
    # Peer replicas
    Case(
        "a new pod restores from a peer replica",
        world(job(restarting(last_committed=committed(10))), PODS, replica_reports(run=RUN_WITH_STEP_10)),
        Reason.RESTORING,
        all_of(restores(17, 1, "Memory", "Peer"), message_contains("using peer replicas for pod 1")),
    ),
    Case(
        "a corrupt peer replica is skipped",
        world(
            job(restarting(last_committed=committed(10), quarantined=(QUARANTINED_17,))),
            PODS,
            replica_reports(run=RUN_WITH_STEP_10),
        ),
        Reason.RESTORING,
        restores(16, 1, "Memory", "Peer"),
    ),
    Case(
        "S3 down, a peer replica is enough",
        world(
            job(restarting(last_committed=committed(10))),
            PODS,
            replica_reports(run=run_state(2, store=StoreState.UNREACHABLE, owner=None)),
        ),
        Reason.RESTORING,
        restores(17, 1, "Memory", "Peer"),
    ),
    Case(
        "two pods of one slot",
        world(job(status()), (pod(0), pod(1), pod(1, 5)), {0: training_report(0), 1: training_report(1)}),
        Reason.TRAINING,
        all_of(deletes("tiny-1-1"), attempt(1, True, State.RUNNING)),
    ),
    Case(
        "the run was taken by another job",
        world(
            job(restarting()),
            PODS,
            second_attempt_reports(run=run_state(2, owner=Owner(uid="thief", namespace="team", cluster="cluster-1"))),
            owner_alive=True,
        ),
        Reason.RUN_OWNED,
        runs(),
    ),
)
