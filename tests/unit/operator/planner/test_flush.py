"""Tests that a memory-only snapshot is uploaded before a pod is deleted while no ranks are running."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, RestoreFailure, Rollback
from ciuic_api.reasons import Reason
from ciuic_api.status.job import (
    ExcludedNode,
    ExclusionReason,
    ObservedCheckpoint,
)
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import GpuFault, RankState, Report, Tier, UploadState
from ciuic_operator import planner
from ciuic_operator.model.plan import DeleteJob, Plan
from ciuic_operator.model.world import Node, World
from ciuic_operator.watchdog.heartbeats import FIRST_CONNECT_TIMEOUT_SECONDS, UNREACHABLE_SECONDS
from tests.support.builders import (
    PODS,
    JobStatus,
    State,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    run_state,
    status,
    termination,
    training_report,
    warning,
    world,
)
from tests.unit.operator.planner_cases.fixtures import creates, deletes, disconnect_agent, drain_pod, make_history

SNAPSHOTS = (checkpoint(90), checkpoint(80))
STALE = warning("CheckpointStale", findings=("UploadsFailing",))
SUSPECT = ExcludedNode(
    reason=ExclusionReason.REPEATED_FAILURES, node="node1", message="2 failures in a row", until="2026-12-01T00:00:00Z"
)
TERMINATING_NODES = {"node1": Node(name="node1", ready=True, unreachable=False, signals=termination())}


MEMORY = ObservedCheckpoint(step=90, attempt=1, tier=Tier.MEMORY, at="2026-11-30T11:59:00Z")


def preparing_world(persisted: JobStatus, suspend: bool = False, **fields: Any) -> World:
    """Build a world with no running ranks and snapshot 90 in every pod. `fields` apply to both reports."""
    reports = {slot: quiesced_report(slot, 2, **({"local_checkpoints": SNAPSHOTS} | fields)) for slot in (0, 1)}
    return world(job(persisted, runPolicy={"suspend": suspend}), PODS, reports)


def after_upload(base: World) -> World:
    """Advance the world until slot 0 has committed the requested snapshot."""
    first = quiesced_report(
        0, 2, local_checkpoints=SNAPSHOTS, run=run_state(2, manifests=(SNAPSHOTS[0],)), uploads_done=True
    )
    second = quiesced_report(1, 2, local_checkpoints=SNAPSHOTS, uploads_done=True)
    return replace(world(base.job, PODS, {0: first, 1: second}), now=base.now + timedelta(seconds=5))


def requested_uploads(plan: Plan) -> set[object]:
    return {directive.save for directive in plan.directives.values()}


def advance(base: World, plan: Plan, seconds: float = 1.0) -> World:
    return replace(base, job=replace(base.job, status=plan.status), now=base.now + timedelta(seconds=seconds))


NODE_EXCLUDED = restarting(
    highest_step=95, failure_history=make_history(95), excluded_nodes=(SUSPECT,), state_since="2026-11-30T11:59:58Z"
)


def test_pod_on_an_excluded_node_is_replaced_after_the_flush() -> None:
    before = preparing_world(NODE_EXCLUDED)
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and plan.message.startswith("Pod tiny-1-1 is about to be replaced.")
    assert requested_uploads(plan) == {SNAPSHOTS[0]} and not deletes("tiny-1-1")(plan)
    after = planner.plan(after_upload(advance(before, plan)))
    assert deletes("tiny-1-1")(after) and after.status.last_committed is not None
    assert after.status.last_committed.step == 90 and requested_uploads(after) == {None}


@pytest.mark.parametrize("manual", [False, True])
def test_pod_is_kept_while_uploads_fail(manual: bool) -> None:
    """Reusing the pod is better than restarting from step 0 or from an old checkpoint."""
    stale = NODE_EXCLUDED.model_copy(update={"warnings": (STALE,), "excluded_nodes": () if manual else (SUSPECT,)})
    fails = UploadState(pending=1, failing_seconds=900.0, message="timeout")
    base = preparing_world(stale, upload=fails)
    base = replace(base, job=replace(base.job, avoid_nodes=("node1",) if manual else ()))
    plan = planner.plan(base)
    assert (plan.reason, plan.status.ranks_started) == (Reason.RESTORING, True)
    assert plan.status.restored is not None and plan.status.restored.step == 90


def test_flush_waits_while_a_large_upload_makes_progress() -> None:
    progressing = UploadState(pending=1, failing_seconds=900.0, progressing=True)
    assert planner.plan(preparing_world(NODE_EXCLUDED, upload=progressing)).reason is Reason.SAVING_CHECKPOINT


def test_unhealthy_pod_waits_for_s3() -> None:
    stale = NODE_EXCLUDED.model_copy(update={"warnings": (STALE,)})
    base = preparing_world(
        stale, upload=UploadState(pending=1, failing_seconds=900.0), gpu_faults=(GpuFault(gpu=0, xid=79),)
    )
    plan = planner.plan(base)
    assert plan.reason is Reason.WAITING_FOR_STORE and "Pod tiny-1-1 is unhealthy" in plan.message
    assert not plan.status.ranks_started and requested_uploads(plan) == {SNAPSHOTS[0]}


def test_gpu_fault_flushes_the_snapshot_before_the_node_is_rebooted() -> None:
    plan = planner.plan(preparing_world(restarting(highest_step=95), gpu_faults=(GpuFault(gpu=3, recovery=2),)))
    assert (
        plan.reason is Reason.GPU_FAULT
        and "Reboot the node" in plan.message
        and requested_uploads(plan) == {SNAPSHOTS[0]}
    )


def test_drain_after_a_crash_flushes_the_snapshot() -> None:
    dead = {0: training_report(0, local_checkpoints=SNAPSHOTS), 1: exited_report(1, 1, local_checkpoints=SNAPSHOTS)}
    before = world(job(status(State.RESTARTING, highest_step=95)), PODS, dead)
    plan = planner.plan(drain_pod(before, 1))
    assert (plan.reason, plan.status.attempt) == (Reason.POD_DELETED, 2)
    assert requested_uploads(plan) == {SNAPSHOTS[0]}
    assert not plan.directives[PODS[1].uid].run, "a terminating pod starts no ranks"


def test_pod_is_not_reused_after_two_failures_without_progress() -> None:
    """More failures would use up the restarts although another node is free."""
    twice = NODE_EXCLUDED.model_copy(update={"failures_without_progress": 2})
    stale = twice.model_copy(update={"warnings": (STALE,)})
    plan = planner.plan(preparing_world(stale, upload=UploadState(pending=1, failing_seconds=900.0, message="timeout")))
    assert (
        plan.reason is Reason.WAITING_FOR_STORE
        and not plan.status.ranks_started
        and requested_uploads(plan) == {SNAPSHOTS[0]}
    )
    before = preparing_world(twice)
    unsaved = planner.plan(advance(before, planner.plan(before), FIRST_CONNECT_TIMEOUT_SECONDS))
    assert deletes("tiny-1-1")(unsaved) and not unsaved.status.ranks_started


@pytest.mark.parametrize("manual", [False, True])
def test_flush_does_not_wait_for_a_container_that_cannot_start(manual: bool) -> None:
    base = preparing_world(NODE_EXCLUDED.model_copy(update={"excluded_nodes": () if manual else (SUSPECT,)}))
    pods = (PODS[0], replace(PODS[1], waiting_reason="CrashLoopBackOff", running_since=None, restarts=7))
    base = replace(base, pods=pods, job=replace(base.job, avoid_nodes=("node1",) if manual else ()))

    def silent_for(seconds: float) -> World:
        agent = replace(base.agents[PODS[1].uid], connected=False, heartbeat_age_seconds=seconds)
        return replace(base, agents={**base.agents, PODS[1].uid: agent})

    assert not deletes("tiny-1-1")(planner.plan(silent_for(5.0)))
    assert deletes("tiny-1-1")(planner.plan(silent_for(UNREACHABLE_SECONDS)))


@pytest.mark.parametrize("slot", [0, 1])
def test_idle_drained_pod_is_replaced_after_the_flush(slot: int) -> None:
    before = drain_pod(preparing_world(restarting(highest_step=95, state_since="2026-11-30T11:59:58Z")), slot)
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and not creates(2)(plan)
    assert requested_uploads(plan) == {SNAPSHOTS[0]} and {
        item.slot for item in plan.directives.values() if item.claim
    } == {0}
    after = planner.plan(drain_pod(after_upload(advance(before, plan)), slot))
    assert creates(2)(after) and after.status.last_committed is not None and after.status.last_committed.step == 90
    assert creates(2)(planner.plan(without_agent(before, slot))), "the snapshot is lost with the pod"


def without_agent(base: World, slot: int) -> World:
    return replace(base, agents={uid: agent for uid, agent in base.agents.items() if uid != PODS[slot].uid})


def test_restarted_operator_keeps_pods_that_may_hold_snapshots() -> None:
    peers = {"steps": 100, "snapshots": {"peers": 1}}
    persisted = NODE_EXCLUDED.model_copy(update={"last_checkpoint": MEMORY, "last_committed": committed(1)})
    base = world(job(persisted, nodes=3, training=peers), PODS, {}, server_uptime_seconds=1.0)
    plan = planner.plan(base)
    assert not deletes("tiny-1-1")(plan) and plan.status.last_checkpoint == MEMORY


def test_peer_replica_makes_the_flush_unnecessary() -> None:
    reports = {
        0: quiesced_report(0, 2, local_checkpoints=SNAPSHOTS, replica_checkpoints=SNAPSHOTS),
        1: quiesced_report(1, 2, local_checkpoints=SNAPSHOTS, replica_checkpoints=SNAPSHOTS),
    }
    assert deletes("tiny-1-1")(planner.plan(world(job(NODE_EXCLUDED), PODS, reports)))


def test_suspension_during_a_restart_flushes_the_snapshot() -> None:
    before = preparing_world(restarting(highest_step=95), suspend=True)
    first = planner.plan(before)
    assert first.status.state is State.SUSPENDING and requested_uploads(first) == {SNAPSHOTS[0]}
    plan = planner.plan(advance(before, first))
    assert "Uploading checkpoint 90," in plan.message
    assert not deletes("tiny-0-0", "tiny-1-1")(plan)
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(after_upload(advance(before, plan))))
    late = planner.plan(advance(before, plan, 301.0))
    assert deletes("tiny-0-0", "tiny-1-1")(late) and "was not saved within 301 s" in late.message


def test_suspension_after_a_crash_flushes_the_snapshot() -> None:
    paused = status(State.RESTARTING, reason="RankFailed", highest_step=95)
    dead = {slot: exited_report(slot, 1, step=95, local_checkpoints=SNAPSHOTS, uploads_done=True) for slot in (0, 1)}
    before = world(job(paused, runPolicy={"suspend": True}), PODS, dead)
    first = planner.plan(before)
    plan = planner.plan(advance(before, first))
    assert requested_uploads(first) == requested_uploads(plan) == {SNAPSHOTS[0]} and not deletes(
        "tiny-0-0", "tiny-1-1"
    )(plan)


def test_no_flush_is_requested_while_ranks_are_running() -> None:
    running = {slot: training_report(slot, local_checkpoints=SNAPSHOTS) for slot in (0, 1)}
    assert requested_uploads(planner.plan(world(job(status(), runPolicy={"suspend": True}), PODS, running))) == {None}


def test_failed_job_flushes_its_snapshot() -> None:
    dead = {0: training_report(0, local_checkpoints=SNAPSHOTS), 1: exited_report(1, 1, local_checkpoints=SNAPSHOTS)}
    before = world(job(status(highest_step=95), watchdog={"restarts": {"max": 0}}), PODS, dead)
    plan = planner.plan(before)
    assert plan.status.state is State.FAILED and requested_uploads(plan) == {SNAPSHOTS[0]}
    assert all(directive.finish and directive.grace_seconds == 3600 for directive in plan.directives.values())
    uploads = {slot: quiesced_report(slot, 1, local_checkpoints=SNAPSHOTS, uploads_done=slot == 1) for slot in (0, 1)}
    later = replace(world(replace(before.job, status=plan.status), PODS, uploads), now=before.now)
    assert deletes()(planner.plan(advance(later, plan, 299.0)))
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(advance(later, plan, 301.0)))
    restarted = replace(advance(later, plan, 100.0), agents={}, server_uptime_seconds=1.0)
    assert deletes()(planner.plan(restarted)), "the agents have not reconnected yet"
    dated = replace(later.job, spec=job(runPolicy={"ttlSecondsAfterFinished": 10}).spec)
    assert not any(
        isinstance(item, DeleteJob)
        for item in planner.plan(replace(later, job=dated, now=later.now + timedelta(seconds=100))).actions
    )


def test_corrupt_snapshot_is_not_flushed() -> None:
    """A resubmitted job would otherwise resume from it."""
    failure = RestoreFailure(checkpoint=SNAPSHOTS[0], message="it differs from what was saved")
    ranks = {
        0: training_report(0, local_checkpoints=SNAPSHOTS),
        1: exited_report(1, 1, local_checkpoints=SNAPSHOTS, restore_failed=failure),
    }
    plan = planner.plan(world(job(status(highest_step=95), watchdog={"restarts": {"max": 0}}), PODS, ranks))
    assert (plan.reason, plan.status.state) == (Reason.RESTART_LIMIT_EXCEEDED, State.FAILED) and requested_uploads(
        plan
    ) == {None}
    before_a_pod_goes = NODE_EXCLUDED.model_copy(update={"quarantined": plan.status.quarantined})
    assert requested_uploads(planner.plan(preparing_world(before_a_pod_goes))) == {SNAPSHOTS[1]}


@pytest.mark.parametrize(("to_step", "reason"), [(None, Reason.DIVERGED), (80, Reason.RESTART_LIMIT_EXCEEDED)])
def test_diverged_model_is_not_flushed(to_step: int | None, reason: Reason) -> None:
    request = Rollback(message="the loss stays high", to_step=to_step)
    wrong = {slot: training_report(slot, local_checkpoints=SNAPSHOTS, rollback=request) for slot in (0, 1)}
    plan = planner.plan(world(job(status(highest_step=95), watchdog={"restarts": {"max": 0}}), PODS, wrong))
    assert plan.reason is reason and requested_uploads(plan) == {None}


def test_flush_waits_for_slow_uploads() -> None:
    slow = NODE_EXCLUDED.model_copy(update={"warnings": (STALE,)})
    plan = planner.plan(preparing_world(slow, upload=UploadState(pending=1, waiting_seconds=90.0)))
    assert plan.reason is Reason.SAVING_CHECKPOINT and requested_uploads(plan) == {SNAPSHOTS[0]}


def starting(slot: int) -> Report:
    return training_report(slot, 2, local_checkpoints=SNAPSHOTS, ranks=(RankState(rank=slot, phase=Phase.RESTORE),))


def test_drain_waits_for_the_first_step() -> None:
    """Ranks that are still restoring a snapshot cannot write a final checkpoint."""
    restored = CheckpointId(step=90, attempt=1)
    lineage = (Attempt(attempt=1), Attempt(attempt=2, parent=1, restored=restored))
    persisted = status(State.RESTARTING, 2, reason="Restoring", restored=restored, lineage=lineage)
    loads = replace(world(job(persisted), PODS, {0: starting(0), 1: starting(1)}), nodes=TERMINATING_NODES)
    assert planner.plan(loads).reason is Reason.RESTORING
    idle = {slot: quiesced_report(slot, 2, local_checkpoints=SNAPSHOTS) for slot in (0, 1)}
    assert planner.plan(replace(world(job(persisted), PODS, idle), nodes=TERMINATING_NODES)).reason is Reason.RESTORING
    moves = replace(
        world(job(persisted), PODS, {0: training_report(0, 2, 91), 1: training_report(1, 2, 91)}),
        nodes=TERMINATING_NODES,
    )
    assert planner.plan(moves).reason is Reason.DRAINING


def test_idle_pod_leaves_a_terminating_node_after_the_flush() -> None:
    before = replace(
        preparing_world(restarting(highest_step=95, state_since="2026-11-30T11:59:58Z")), nodes=TERMINATING_NODES
    )
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and requested_uploads(plan) == {SNAPSHOTS[0]}
    assert deletes("tiny-1-1")(planner.plan(replace(after_upload(advance(before, plan)), nodes=TERMINATING_NODES)))


def test_committed_checkpoint_is_not_flushed_again() -> None:
    base = restarting(highest_step=95, excluded_nodes=(SUSPECT,), last_committed=committed(90))
    plan = planner.plan(preparing_world(base))
    assert deletes("tiny-1-1")(plan) and requested_uploads(plan) == {None}


def test_suspension_waits_for_agents_after_an_operator_restart() -> None:
    suspending = status(
        State.SUSPENDING, 2, ranks_started=False, parent=1, lineage=NODE_EXCLUDED.lineage, last_checkpoint=MEMORY
    )
    base = replace(preparing_world(suspending, suspend=True), agents={}, server_uptime_seconds=2.0)
    assert not deletes("tiny-0-0", "tiny-1-1")(planner.plan(base))
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(replace(base, server_uptime_seconds=16.0)))


def test_flush_timeout_restarts_when_s3_recovers() -> None:
    """The outage lasted longer than the flush timeout."""
    base = NODE_EXCLUDED.model_copy(
        update={
            "state_since": "2026-11-30T11:00:00Z",
            "failure_history": (),
        }
    )
    assert planner.plan(preparing_world(base)).reason is Reason.SAVING_CHECKPOINT


def test_flush_does_not_wait_for_an_unreachable_pod() -> None:
    base = preparing_world(NODE_EXCLUDED)
    pods = (pod(0, running_since=base.now - timedelta(hours=1)), PODS[1])
    plan = planner.plan(disconnect_agent(replace(base, pods=pods), 0, 61.0))
    assert plan.reason is Reason.AGENT_UNREACHABLE


def test_all_terminating_nodes_are_drained_together() -> None:
    """Their exclusions must not displace the exclusion of a failed node."""
    nodes = {f"node{n}": replace(TERMINATING_NODES["node1"], name=f"node{n}") for n in range(1, 12)}
    pods = tuple(map(pod, range(12)))
    reports = {slot: quiesced_report(slot, 2) for slot in range(12)}
    failed = SUSPECT.model_copy(update={"node": "bad"})
    plan = planner.plan(world(job(restarting(excluded_nodes=(failed,)), nodes=12), pods, reports, nodes=nodes))
    assert deletes(*(item.name for item in pods[1:]))(plan)
    assert {item.node for item in plan.status.excluded_nodes} == {"bad", *nodes}
