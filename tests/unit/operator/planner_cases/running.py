"""Planner test cases for jobs whose ranks are training, failing or stalled."""

from msgspec import structs

from ciuic.protocol.records import CheckpointId, Finding
from ciuic_api.reasons import Reason
from ciuic_api.status.resume import ResumeStatus
from ciuic_api.wire.messages import CheckpointUse, LoadFailure, ResumeEvidence, Transport, TransportUse
from ciuic_operator.model import goodput
from ciuic_operator.model.world import Node
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    AgentState,
    RestoreFailure,
    State,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    report,
    restarting,
    run_state,
    status,
    termination,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    AFTER_POD_DELETION,
    BROKEN,
    DAMAGED,
    FAILED_SECOND,
    FROM_90,
    FROM_100,
    HEALTHY,
    KILLED,
    LOST_PEER,
    MANIFESTS,
    ONE_DEAD,
    OVER_STORAGE_LIMIT,
    Case,
    all_of,
    attempt,
    deletes,
    disconnect_agent,
    full_disk,
    isolate_pod,
    make_history,
    message_contains,
    no_action,
    runs,
    stalled_rank,
    stopped,
    with_heartbeat_age,
)

AT_DIFFERENT_STEPS = CheckpointUse(resume=ResumeEvidence(checkpoint=CheckpointId(9, 1), first_steps={0: 9, 1: 0}))
READY_NODE = Node(name="node1", ready=True, unreachable=False)
TAINTED = pod(1, phase="Failed", status_reason="DeletionByTaintManager")

FAILED_INJECTION = CheckpointUse(
    resume=ResumeEvidence(checkpoint=checkpoint(9), load_failure=LoadFailure(error="KeyError", is_injected=True))
)

CASES: tuple[Case, ...] = (
    Case(
        "a job that requires RDMA fails if it uses sockets",
        world(
            job(status(), network={"rdma": {"mode": "SharedDevice", "resourceName": "rdma/hca", "require": True}}),
            PODS,
            {slot: training_report(slot, transport=TransportUse(transport=Transport.SOCKET)) for slot in (0, 1)},
        ),
        Reason.TRANSPORT_DEGRADED,
        lambda plan: plan.status.state is State.FAILED,
    ),
    # Stalls
    Case(
        "a stall requests diagnostics",
        world(job(status()), PODS, {slot: training_report(slot, ranks=(stalled_rank(slot),)) for slot in (0, 1)}),
        Reason.NO_PROGRESS,
        all_of(
            attempt(1, True, State.RUNNING), lambda p: {d.diagnostics_request_id for d in p.directives.values()} == {1}
        ),
    ),
    # Training
    Case(
        "the first step makes the job Running",
        world(job(status(State.STARTING, reason="Started")), PODS, {0: training_report(0), 1: training_report(1)}),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), no_action),
    ),
    Case(
        "minimum uptime is reached after ten minutes",
        world(job(status(state_since="2026-11-30T11:50:00Z")), PODS, {0: training_report(0), 1: training_report(1)}),
        Reason.TRAINING,
        lambda p: p.status.min_uptime_reached,
    ),
    Case(
        "ranks are still loading",
        world(
            job(status(State.STARTING, reason="Started")),
            PODS,
            {0: training_report(0, step=0), 1: training_report(1, step=0)},
        ),
        Reason.STARTED,
        no_action,
    ),
    Case("a healthy job is left alone", HEALTHY, Reason.TRAINING, all_of(no_action, runs(0, 1))),
    Case(
        "missing reports are not a fault",
        world(job(status()), PODS, {}),
        Reason.TRAINING,
        all_of(no_action, attempt(1, True, State.RUNNING)),
    ),
    Case(
        "a disconnected agent is not a fault",
        replace(
            HEALTHY,
            agents={uid: replace(a, connected=False, heartbeat_age_seconds=300.0) for uid, a in HEALTHY.agents.items()},
        ),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "only slot 1 has reconnected",
        world(job(status()), PODS, {1: training_report(1)}),
        Reason.TRAINING,
        all_of(no_action, runs(1)),
    ),
    Case(
        "ranks do not start without a rendezvous address",
        world(job(status()), PODS, {1: quiesced_report(1, 1)}),
        Reason.TRAINING,
        runs(),
    ),
    # Missed heartbeats
    Case(
        "a pod unreachable from the operator and its peer is lost",
        isolate_pod(HEALTHY, 1),
        Reason.POD_LOST,
        all_of(attempt(2, False, State.RESTARTING), no_action, message_contains("tiny-1-1", "node1", "60 s")),
    ),
    Case(
        "a lost pod is replaced in the next attempt",
        isolate_pod(world(job(restarting()), PODS, {0: quiesced_report(0, 2), 1: training_report(1)}), 1),
        Reason.POD_LOST,
        all_of(attempt(2, False, State.RESTARTING), deletes("tiny-1-1")),
    ),
    # Failures
    Case(
        "a killed rank",
        world(job(status()), PODS, ONE_DEAD),
        Reason.RANK_KILLED,
        all_of(
            attempt(2, False, State.RESTARTING),
            runs(),
            message_contains("Rank 1", "SIGKILL", "step 17"),
            lambda p: p.urgent and p.status.parent == 1 and p.status.restarts.software == 1 and no_action(p),
        ),
    ),
    Case(
        "the first to die is the cause",
        world(job(status()), PODS, {0: BROKEN, 1: KILLED}),
        Reason.RANK_KILLED,
        message_contains("Rank 1"),
    ),
    Case(
        "a crash restarts the ranks without the watchdog too",
        world(job(status(), watchdog=False), PODS, ONE_DEAD),
        Reason.RANK_KILLED,
        all_of(attempt(2, False, State.RESTARTING), message_contains("SIGKILL", "Restart 1 of 6.")),
    ),
    Case(
        "a deleted pod",
        world(job(status()), (pod(0), pod(1, deleting=True)), {0: training_report(0)}),
        Reason.POD_DELETED,
        all_of(
            attempt(2, False, State.RESTARTING),
            lambda p: p.status.restarts.disruption == 1 and p.status.failures_without_progress == 0,
        ),
    ),
    Case(
        "a pod that vanished",
        world(job(status()), (pod(0),), {0: training_report(0)}),
        Reason.POD_DELETED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "an evicted pod",
        world(job(status()), (pod(0), pod(1, phase="Failed", status_reason="Evicted")), {0: training_report(0)}),
        Reason.POD_EVICTED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a pod evicted for disk pressure",
        world(job(status()), (pod(0), full_disk("3Gi")), {0: training_report(0)}),
        Reason.POD_EVICTED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a pod that has filled its node's disk",
        world(job(status()), (pod(0), full_disk("830Gi")), {0: training_report(0)}),
        Reason.RESOURCES_EXCEEDED,
        message_contains("Container trainer was using 830Gi", "set requests.ephemeral-storage of container trainer"),
    ),
    Case(
        "a pod whose node was deleted",
        world(
            job(status()), (pod(0), pod(1, phase="Failed", status_reason="DeletionByPodGC")), {0: training_report(0)}
        ),
        Reason.NODE_LOST,
        all_of(attempt(2, False, State.RESTARTING), lambda p: p.status.restarts.hardware == 1),
    ),
    Case(
        "a pod evicted for exceeding its storage limit",
        world(job(status()), (pod(0), OVER_STORAGE_LIMIT), {0: training_report(0)}),
        Reason.RESOURCES_EXCEEDED,
        all_of(
            attempt(2, False, State.RESTARTING),
            message_contains('volume "cache" exceeds the limit "1Gi"', "Raise cache.size"),
            lambda p: p.status.restarts.software == 1 and p.status.failures_without_progress == 1,
        ),
    ),
    Case(
        "a storage eviction whose cause is reported late",
        world(
            job(status(attempt=2, **AFTER_POD_DELETION)),
            (pod(0), OVER_STORAGE_LIMIT, pod(1, 2)),
            {0: training_report(0, 2), 1: training_report(1, 2)},
        ),
        Reason.RESOURCES_EXCEEDED,
        all_of(attempt(2, True, State.RUNNING), lambda p: p.status.restarts.software == 1),
    ),
    Case(
        "storage evictions exceed the restart limit",
        world(
            job(status(failures_without_progress=6)),
            (pod(0), OVER_STORAGE_LIMIT),
            {0: training_report(0)},
        ),
        Reason.RESTART_LIMIT_EXCEEDED,
        all_of(attempt(1, True, State.FAILED), message_contains("limit of 6 restarts", "cache.size")),
    ),
    Case(
        "an eviction explains the failures of peers",
        world(
            job(status()), (pod(0), pod(1, status_reason="EvictionByEvictionAPI")), {0: BROKEN, 1: training_report(1)}
        ),
        Reason.POD_EVICTED,
        all_of(attempt(2, False, State.RESTARTING), lambda p: p.status.restarts.disruption == 1),
    ),
    Case(
        "a pod evicted by a taint",
        world(job(status()), (pod(0), TAINTED), {0: training_report(0)}, nodes={"node1": READY_NODE}),
        Reason.POD_EVICTED,
        all_of(attempt(2, False, State.RESTARTING), message_contains("was evicted because of a node taint")),
    ),
    Case(
        "a pod evicted from an unready node",
        world(
            job(status()), (pod(0), TAINTED), {0: training_report(0)}, nodes={"node1": replace(READY_NODE, ready=False)}
        ),
        Reason.NODE_LOST,
        message_contains("was lost because its node is unavailable"),
    ),
    Case(
        "a failed pod",
        world(job(status()), (pod(0), pod(1, phase="Failed", exit_message="exit code 3")), {0: training_report(0)}),
        Reason.POD_FAILED,
        message_contains("exit code 3"),
    ),
    Case(
        "a container that was restarted",
        world(
            job(status()),
            PODS,
            {
                0: training_report(0),
                1: report(1, 1, AgentState.EXITED, failure=AgentFailure(reason="AgentRestarted", message="OOM")),
            },
        ),
        Reason.AGENT_RESTARTED,
        message_contains("OOM"),
    ),
    Case(
        "a container that was out of memory",
        world(
            job(status()),
            (pod(0), pod(1, exit_message="OOMKilled, exit code 137", oom_killed=True)),
            {
                0: training_report(0),
                1: report(1, 1, AgentState.EXITED, failure=AgentFailure(reason="AgentRestarted", message="")),
            },
        ),
        Reason.AGENT_RESTARTED,
        message_contains("The container ran out of memory", "OOMKilled, exit code 137.", "Raise limits.memory"),
    ),
    Case(
        "an OOM kill explains the failures of peers",
        world(
            job(status()),
            (pod(0), pod(1, exit_message="OOMKilled, exit code 137", oom_killed=True)),
            {0: BROKEN, 1: report(1, 1, AgentState.EXITED, failure=AgentFailure(reason="AgentRestarted", message=""))},
        ),
        Reason.AGENT_RESTARTED,
        message_contains("pod tiny-1-", "Raise limits.memory"),
    ),
    Case(
        "an OOM-killed container in CrashLoopBackOff",
        disconnect_agent(
            world(
                job(status()),
                (
                    pod(0),
                    pod(1, exit_message="OOMKilled, exit code 137", oom_killed=True, waiting_reason="CrashLoopBackOff"),
                ),
                {0: BROKEN, 1: training_report(1)},
            ),
            1,
            6.0,
        ),
        Reason.AGENT_RESTARTED,
        message_contains("pod tiny-1-", "Raise limits.memory"),
    ),
    Case(
        "a sidecar in CrashLoopBackOff is ignored",
        world(
            job(status()),
            (pod(0), pod(1, waiting_reason="CrashLoopBackOff", running_since=NOW)),
            {0: training_report(0), 1: training_report(1)},
        ),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "an agent that lost its state",
        world(job(status()), PODS, {0: training_report(0), 1: quiesced_report(1, 0)}),
        Reason.AGENT_RESTARTED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a rank that stopped by itself",
        world(job(status()), PODS, {0: exited_report(0, 75), 1: exited_report(1, 75)}),
        Reason.RANK_STOPPED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "an unexplained stop waits for its cause",
        world(job(status()), PODS, {0: stopped(0, 1.0), 1: training_report(1)}),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), no_action, lambda p: p.recheck_after == 1.0),
    ),
    Case(
        "the wait for the cause of a stop times out",
        world(job(status()), PODS, {0: stopped(0, 6.0), 1: training_report(1)}),
        Reason.RANK_STOPPED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a rank failure waits for a recently disconnected peer",
        disconnect_agent(world(job(status()), PODS, {0: BROKEN, 1: training_report(1)}), 1, 2.0),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), no_action),
    ),
    Case(
        "the wait for a disconnected peer times out",
        disconnect_agent(world(job(status()), PODS, {0: BROKEN, 1: training_report(1)}), 1, 6.0),
        Reason.RANK_FAILED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a rank failure waits for agents after an operator restart",
        replace(world(job(status()), PODS, {0: BROKEN}), server_uptime_seconds=12.0),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), no_action),
    ),
    Case(
        "the wait for reconnecting agents times out",
        replace(world(job(status()), PODS, {0: BROKEN}), server_uptime_seconds=16.0),
        Reason.RANK_FAILED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a connection error waits for the peer's next report",
        with_heartbeat_age(world(job(status()), PODS, {0: LOST_PEER, 1: training_report(1)}), 1, 0.6),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), no_action, lambda p: p.recheck_after == 1.0),
    ),
    Case(
        "a connection error is the cause if the peer is healthy",
        with_heartbeat_age(world(job(status()), PODS, {0: LOST_PEER, 1: training_report(1)}), 1, 0.05),
        Reason.RANK_FAILED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "failure order accounts for the age of reports",
        with_heartbeat_age(world(job(status()), PODS, {0: FAILED_SECOND, 1: KILLED}), 1, 0.9),
        Reason.RANK_KILLED,
        all_of(attempt(2, False, State.RESTARTING), lambda p: p.status.failure_history[-1].rank == 1),
    ),
    Case(
        "exit code 0 before the last step is a failure",
        world(job(status()), PODS, {0: exited_report(0, 0), 1: exited_report(1, 0)}),
        Reason.RANK_STOPPED,
        all_of(attempt(2, False, State.RESTARTING), message_contains("exited early")),
    ),
    Case(
        "a checkpoint that cannot be restored",
        world(
            job(status()),
            PODS,
            {
                0: training_report(0),
                1: report(
                    1, 1, AgentState.QUIESCED, restore_failed=RestoreFailure(checkpoint=checkpoint(16), message="crc")
                ),
            },
        ),
        Reason.RESTORE_FAILED,
        lambda p: [(q.step, q.attempt) for q in p.status.quarantined] == [(16, 1)],
    ),
    Case(
        "a corrupt copy in memory is not quarantined",
        world(
            job(status(attempt=2)),
            PODS,
            {
                0: report(
                    0, 2, AgentState.RUNNING, restore_failed=RestoreFailure(checkpoint(16), "crc", is_local_copy=True)
                ),
                1: report(1, 2, AgentState.RUNNING),
            },
        ),
        Reason.RESTORE_FAILED,
        all_of(
            attempt(3, False, State.RESTARTING),
            lambda p: not p.status.quarantined,
        ),
    ),
    Case(
        "the final checkpoint cannot be restored",
        world(
            job(FROM_100),
            PODS,
            {0: report(0, 2, AgentState.QUIESCED, restore_failed=DAMAGED), 1: quiesced_report(1, 2)},
        ),
        Reason.RESTORE_FAILED,
        all_of(
            attempt(3, False, State.RESTARTING),
            lambda p: [(q.step, q.attempt) for q in p.status.quarantined] == [(100, 1)],
        ),
    ),
    Case(
        "a failure after the final checkpoint was abandoned",
        world(
            job(FROM_90),
            PODS,
            {0: training_report(0, 3, 93, run=run_state(3, manifests=MANIFESTS)), 1: exited_report(1, -9, 3, 93)},
        ),
        Reason.RANK_KILLED,
        all_of(
            attempt(4, False, State.RESTARTING),
            lambda p: p.status.last_committed is not None and p.status.last_committed.step == 90,
        ),
    ),
    Case(
        "a failure after the last step's checkpoint is in S3",
        world(
            job(status(last_committed=committed(100))),
            PODS,
            {0: training_report(0, 1, 100), 1: exited_report(1, -9, 1, 100)},
        ),
        Reason.COMPLETED,
        all_of(attempt(1, True, State.COMPLETE), message_contains("The last checkpoint is at step 100")),
    ),
    Case(
        "identical failures with progress cause a restart",
        world(job(status(failure_history=make_history(3, 9), highest_step=9)), PODS, ONE_DEAD),
        Reason.RANK_KILLED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "progress after restoring an old checkpoint is not a crash loop",
        world(
            job(
                status(
                    failure_history=make_history(130, 150),
                    highest_step=199,
                    goodput=goodput.start_accounting(NOW, 170),
                )
            ),
            PODS,
            ONE_DEAD,
        ),
        Reason.RANK_KILLED,
        all_of(attempt(2, False, State.RESTARTING), lambda p: p.status.failure_history[-1].step == 170),
    ),
    Case(
        "ranks that have resumed at different steps fail the job",
        world(
            job(
                status(resume=ResumeStatus(attempt=1, checkpoint=CheckpointId(9, 1))),
                command=["python", "x.py"],
                checkpoint={"path": "s3://ckpt/a"},
            ),
            PODS,
            {slot: structs.replace(training_report(slot), checkpoint_use=AT_DIFFERENT_STEPS) for slot in (0, 1)},
        ),
        Reason.RESUME_FAILED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a failed injection restarts a script that has caught the error",
        world(
            job(status(restored=checkpoint(9)), command=["python", "x.py"], checkpoint={"path": "s3://ckpt/a"}),
            PODS,
            {0: training_report(0), 1: training_report(1, checkpoint_use=FAILED_INJECTION)},
        ),
        Reason.LOAD_FAILED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "no pod is created before the next start is due",
        world(job(restarting(failure_history=make_history(17, 17), next_start_time="2026-11-30T12:05:00Z")), ()),
        Reason.BACK_OFF,
    ),
    Case(
        "a new admission during a backoff keeps the count",
        world(job(status(State.SUSPENDED, failures_without_progress=4, next_start_time="2026-11-30T12:05:00Z")), ()),
        Reason.RESUMED,
        lambda p: p.status.failures_without_progress == 4,
    ),
    Case(
        "a repeated failure waits for its start time",
        world(
            job(restarting(failure_history=make_history(17, 17), next_start_time="2026-11-30T12:00:05Z")),
            PODS,
            {slot: quiesced_report(slot, 2) for slot in (0, 1)},
        ),
        Reason.BACK_OFF,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a failed init container exceeds the restart limit",
        world(
            job(restarting(failures_without_progress=6)),
            (pod(0), pod(1, phase="Pending", init_error="no data", failed_starts=1, start_failed_at=NOW)),
            {0: quiesced_report(0, 2)},
        ),
        Reason.RESTART_LIMIT_EXCEEDED,
    ),
    Case(
        "a disruption is exempt from the restart limit",
        world(job(status(failures_without_progress=7)), (pod(0),), {0: training_report(0)}),
        Reason.POD_DELETED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "the restart limit is exceeded",
        world(job(status(failures_without_progress=6)), PODS, ONE_DEAD),
        Reason.RESTART_LIMIT_EXCEEDED,
        lambda p: p.status.state is State.FAILED,
    ),
    Case(
        "the checkpoint would override an edit",
        world(
            job(status()),
            PODS,
            {0: exited_report(0, 1, checkpoint_use=CheckpointUse(overridden_edit="other data")), 1: training_report(1)},
        ),
        Reason.RUN_HAS_OTHER_SETTINGS,
        lambda p: p.status.state is State.FAILED,
    ),
    Case(
        "the file to resume from is unclear",
        world(
            job(status()),
            PODS,
            {0: exited_report(0, 1, checkpoint_use=CheckpointUse(refused_start=Finding("Unclear.", "Set a pattern.")))},
        ),
        Reason.RESUME_FAILED,
        lambda p: p.status.state is State.FAILED and "Set a pattern." in p.message,
    ),
    Case(
        "the script needs a new seed",
        world(
            job(status()),
            PODS,
            {0: exited_report(0, 0, checkpoint_use=CheckpointUse(needs_new_seed=True)), 1: exited_report(1, 0)},
        ),
        Reason.NEW_SEED_NEEDED,
        lambda p: p.status.state is State.RESTARTING and not p.status.failures_without_progress,
    ),
    Case(
        "a terminating node is drained",
        world(
            job(status()),
            PODS,
            {0: training_report(0), 1: training_report(1)},
            nodes={
                "node1": Node(
                    name="node1",
                    ready=True,
                    unreachable=False,
                    signals=termination("cloud.google.com/impending-node-termination", 30),
                )
            },
        ),
        Reason.DRAINING,
        all_of(
            deletes("tiny-1-1"),
            attempt(1, True, State.RUNNING),
            message_contains("Node node1 is about to be terminated (taint cloud.google.com/impending-node-termination"),
        ),
    ),
)
