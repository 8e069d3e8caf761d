"""Tests that a memory-only snapshot is uploaded before a pod is deleted while no ranks are running."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Condition, ExcludedNode, ExclusionReason, ObservedCheckpoint, RestartBackoff
from ciuic_api.wire.messages import GpuFault, RankState, Report, RestoreFailure, Rollback, Tier, UploadState
from ciuic_api.wire.phases import Phase
from ciuic_operator import planner
from ciuic_operator.core.model import DeleteJob, Node, Plan, World
from ciuic_operator.diagnosis.heartbeats import STARTING_SECONDS, UNREACHABLE_SECONDS
from tests.support.builders import (
    PODS,
    CheckpointRef,
    JobStatus,
    LineageLink,
    State,
    checkpoint,
    committed,
    ended,
    job,
    pod,
    quiet,
    replace,
    restarting,
    run_state,
    status,
    trains,
    world,
)
from tests.unit.operator.planner_cases.fixtures import creates, deletes, drained, ledger, silent

HELD = (checkpoint(90), checkpoint(80))
STALE = Condition(type="CheckpointStale", status="True", reason="UploadsFailing", last_transition_time="x")
SUSPECT = ExcludedNode(
    reason=ExclusionReason.REPEATED_FAILURES, node="node1", message="2 failures in a row", until="2026-12-01T00:00:00Z"
)
LEAVES = {"node1": Node(name="node1", ready=True, unreachable=False, leaving="karpenter.sh/disrupted")}


MEMORY = ObservedCheckpoint(step=90, attempt=1, tier=Tier.MEMORY, at="2026-11-30T11:59:00Z")


def prepares(persisted: JobStatus, suspend: bool = False, **fields: Any) -> World:
    """Build a world with no running ranks and snapshot 90 in every pod. `fields` apply to both reports."""
    reports = {slot: quiet(slot, 2, **({"local_checkpoints": HELD} | fields)) for slot in (0, 1)}
    return world(job(persisted, runPolicy={"suspend": suspend}), PODS, reports)


def saved(of: World) -> World:
    """Advance the world until slot 0 has committed the requested snapshot."""
    first = quiet(0, 2, local_checkpoints=HELD, run=run_state(2, manifests=(HELD[0],)), uploads_done=True)
    second = quiet(1, 2, local_checkpoints=HELD, uploads_done=True)
    return replace(world(of.job, PODS, {0: first, 1: second}), now=of.now + timedelta(seconds=5))


def asked(plan: Plan) -> set[object]:
    return {directive.save for directive in plan.directives.values()}


def follow(of: World, plan: Plan, seconds: float = 1.0) -> World:
    return replace(of, job=replace(of.job, status=plan.status), now=of.now + timedelta(seconds=seconds))


AVOIDS = restarting(
    highest_step=95, failure_history=ledger(95), excluded_nodes=(SUSPECT,), state_since="2026-11-30T11:59:58Z"
)


def test_pod_on_an_excluded_node_is_replaced_after_the_flush() -> None:
    before = prepares(AVOIDS)
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and plan.message.endswith("before pod tiny-1-1 is replaced.")
    assert asked(plan) == {HELD[0]} and not deletes("tiny-1-1")(plan)
    after = planner.plan(saved(follow(before, plan)))
    assert deletes("tiny-1-1")(after) and after.status.last_committed is not None
    assert after.status.last_committed.step == 90 and asked(after) == {None}


@pytest.mark.parametrize("by_hand", [False, True])
def test_pod_is_kept_while_uploads_fail(by_hand: bool) -> None:
    """Reusing the pod is better than restarting from step 0 or from an old checkpoint."""
    stale = AVOIDS.model_copy(update={"conditions": (STALE,), "excluded_nodes": () if by_hand else (SUSPECT,)})
    fails = UploadState(pending=1, failing_seconds=900.0, message="timeout")
    of = prepares(stale, upload=fails)
    of = replace(of, job=replace(of.job, avoid_nodes=("node1",) if by_hand else ()))
    plan = planner.plan(of)
    assert (plan.reason, plan.status.ranks_started) == (Reason.RESTORING, True)
    assert plan.status.restored is not None and plan.status.restored.step == 90


def test_flush_waits_while_a_large_upload_makes_progress() -> None:
    takes = UploadState(pending=1, failing_seconds=900.0, progressing=True)
    assert planner.plan(prepares(AVOIDS, upload=takes)).reason is Reason.SAVING_CHECKPOINT


def test_unhealthy_pod_waits_for_s3() -> None:
    stale = AVOIDS.model_copy(update={"conditions": (STALE,)})
    of = prepares(stale, upload=UploadState(pending=1, failing_seconds=900.0), gpu_faults=(GpuFault(gpu=0, xid=79),))
    plan = planner.plan(of)
    assert plan.reason is Reason.WAITING_FOR_STORE and "Pod tiny-1-1 is unhealthy" in plan.message
    assert not plan.status.ranks_started and asked(plan) == {HELD[0]}


def test_gpu_fault_flushes_the_snapshot_before_the_node_is_rebooted() -> None:
    plan = planner.plan(prepares(restarting(highest_step=95), gpu_faults=(GpuFault(gpu=3, recovery=2),)))
    assert plan.reason is Reason.GPU_FAULT and "reboot the node" in plan.message and asked(plan) == {HELD[0]}


@pytest.mark.parametrize("again", [False, True], ids=["correlated backoff", "crash-loop backoff"])
def test_drain_during_backoff_flushes_the_snapshot(again: bool) -> None:
    """The pod deletion is a different failure, so it also ends crash-loop backoff."""
    pause = RestartBackoff(
        since="2026-11-30T11:59:50Z", until="2026-11-30T12:00:50Z", message="x", repeated_failure=again
    )
    dead = {0: trains(0, local_checkpoints=HELD), 1: ended(1, 1, local_checkpoints=HELD)}
    before = world(job(status(State.RESTARTING, highest_step=95, backoff=pause)), PODS, dead)
    plan = planner.plan(drained(before, 1))
    assert plan.reason is (Reason.POD_DELETED if again else Reason.CORRELATED_FAILURE)
    assert (plan.status.backoff is None, plan.status.attempt) == (again, 2 if again else 1)
    assert asked(plan) == {HELD[0]}
    assert not plan.directives[PODS[1].uid].run, "a terminating pod starts no ranks"


def test_pod_is_not_reused_after_two_failures_without_progress() -> None:
    """A third failure would fail the job although another node is free."""
    twice = AVOIDS.model_copy(update={"failure_history": ledger(95, 95)})
    stale = twice.model_copy(update={"conditions": (STALE,)})
    plan = planner.plan(prepares(stale, upload=UploadState(pending=1, failing_seconds=900.0, message="timeout")))
    assert plan.reason is Reason.WAITING_FOR_STORE and not plan.status.ranks_started and asked(plan) == {HELD[0]}
    before = prepares(twice)
    unsaved = planner.plan(follow(before, planner.plan(before), STARTING_SECONDS))
    assert deletes("tiny-1-1")(unsaved) and not unsaved.status.ranks_started


@pytest.mark.parametrize("by_hand", [False, True])
def test_flush_does_not_wait_for_a_container_that_cannot_start(by_hand: bool) -> None:
    of = prepares(AVOIDS.model_copy(update={"excluded_nodes": () if by_hand else (SUSPECT,)}))
    pods = (PODS[0], replace(PODS[1], waiting_reason="CrashLoopBackOff", running_since=None, restarts=7))
    of = replace(of, pods=pods, job=replace(of.job, avoid_nodes=("node1",) if by_hand else ()))

    def silent_for(seconds: float) -> World:
        agent = replace(of.agents[PODS[1].uid], connected=False, heard_seconds_ago=seconds)
        return replace(of, agents={**of.agents, PODS[1].uid: agent})

    assert not deletes("tiny-1-1")(planner.plan(silent_for(5.0)))
    assert deletes("tiny-1-1")(planner.plan(silent_for(UNREACHABLE_SECONDS)))


@pytest.mark.parametrize("slot", [0, 1])
def test_idle_drained_pod_is_replaced_after_the_flush(slot: int) -> None:
    before = drained(prepares(restarting(highest_step=95, state_since="2026-11-30T11:59:58Z")), slot)
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and not creates(2)(plan)
    assert asked(plan) == {HELD[0]} and {one.slot for one in plan.directives.values() if one.claim} == {0}
    after = planner.plan(drained(saved(follow(before, plan)), slot))
    assert creates(2)(after) and after.status.last_committed is not None and after.status.last_committed.step == 90
    assert creates(2)(planner.plan(silent_pod(before, slot))), "the snapshot is lost with the pod"


def silent_pod(of: World, slot: int) -> World:
    return replace(of, agents={uid: agent for uid, agent in of.agents.items() if uid != PODS[slot].uid})


def test_restarted_operator_keeps_pods_that_may_hold_snapshots() -> None:
    peers = {"path": "s3://ckpt/runs", "run": "a/b", "memory": {"peers": 1}}
    held = AVOIDS.model_copy(update={"last_checkpoint": MEMORY, "last_committed": committed(1)})
    of = world(job(held, nodes=3, checkpoint=peers), PODS, {}, hub_started_seconds_ago=1.0)
    plan = planner.plan(of)
    assert not deletes("tiny-1-1")(plan) and plan.status.last_checkpoint == MEMORY


def test_peer_replica_makes_the_flush_unnecessary() -> None:
    reports = {
        0: quiet(0, 2, local_checkpoints=HELD, replica_checkpoints=HELD),
        1: quiet(1, 2, local_checkpoints=HELD, replica_checkpoints=HELD),
    }
    assert deletes("tiny-1-1")(planner.plan(world(job(AVOIDS), PODS, reports)))


def test_suspension_during_a_restart_flushes_the_snapshot() -> None:
    before = prepares(restarting(highest_step=95), suspend=True)
    first = planner.plan(before)
    assert first.status.state is State.SUSPENDING and asked(first) == {HELD[0]}
    plan = planner.plan(follow(before, first))
    assert "Checkpoint 90.a1 exists only in memory. Uploading it" in plan.message
    assert not deletes("tiny-0-0", "tiny-1-1")(plan)
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(saved(follow(before, plan))))
    late = planner.plan(follow(before, plan, 301.0))
    assert deletes("tiny-0-0", "tiny-1-1")(late) and "was not uploaded to S3 within 301 s" in late.message


def test_suspension_during_backoff_flushes_the_snapshot() -> None:
    pause = RestartBackoff(until="2026-11-30T12:10:00Z", message="9 of 20 jobs failed recently", exempt_from_limit=True)
    paused = status(State.RESTARTING, reason="CorrelatedFailure", highest_step=95, backoff=pause)
    dead = {slot: ended(slot, 1, step=95, local_checkpoints=HELD, uploads_done=True) for slot in (0, 1)}
    before = world(job(paused, runPolicy={"suspend": True}), PODS, dead)
    first = planner.plan(before)
    plan = planner.plan(follow(before, first))
    assert asked(first) == asked(plan) == {HELD[0]} and not deletes("tiny-0-0", "tiny-1-1")(plan)


def test_no_flush_is_requested_while_ranks_are_running() -> None:
    running = {slot: trains(slot, local_checkpoints=HELD) for slot in (0, 1)}
    assert asked(planner.plan(world(job(status(), runPolicy={"suspend": True}), PODS, running))) == {None}


def test_failed_job_flushes_its_snapshot() -> None:
    dead = {0: trains(0, local_checkpoints=HELD), 1: ended(1, 1, local_checkpoints=HELD)}
    before = world(job(status(highest_step=95), watchdog=False), PODS, dead)
    plan = planner.plan(before)
    assert plan.status.state is State.FAILED and asked(plan) == {HELD[0]}
    assert all(directive.finish and directive.grace_seconds == 300 for directive in plan.directives.values())
    uploads = {slot: quiet(slot, 1, local_checkpoints=HELD, uploads_done=slot == 1) for slot in (0, 1)}
    later = replace(world(replace(before.job, status=plan.status), PODS, uploads), now=before.now)
    assert deletes("tiny-1-1")(planner.plan(follow(later, plan, 300.0))), "it has nothing to upload, and lingers"
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(follow(later, plan, 331.0)))
    anew = replace(follow(later, plan, 100.0), agents={}, hub_started_seconds_ago=1.0)
    assert deletes()(planner.plan(anew)), "the agents have not reconnected yet"
    dated = replace(later.job, spec=job(runPolicy={"ttlSecondsAfterFinished": 10}).spec)
    assert not any(
        isinstance(one, DeleteJob)
        for one in planner.plan(replace(later, job=dated, now=later.now + timedelta(seconds=100))).actions
    )


def test_corrupt_snapshot_is_not_flushed() -> None:
    """A resubmitted job would otherwise resume from it."""
    found = RestoreFailure(checkpoint=HELD[0], message="it differs from what was saved")
    ranks = {0: trains(0, local_checkpoints=HELD), 1: ended(1, 1, local_checkpoints=HELD, restore_failed=found)}
    plan = planner.plan(world(job(status(highest_step=95), watchdog=False), PODS, ranks))
    assert (plan.reason, plan.status.state) == (Reason.WATCHDOG_OFF, State.FAILED) and asked(plan) == {None}
    before_a_pod_goes = AVOIDS.model_copy(update={"quarantined": plan.status.quarantined})
    assert asked(planner.plan(prepares(before_a_pod_goes))) == {HELD[1]}


@pytest.mark.parametrize(("to_step", "reason"), [(None, Reason.DIVERGED), (80, Reason.WATCHDOG_OFF)])
def test_diverged_model_is_not_flushed(to_step: int | None, reason: Reason) -> None:
    asks = Rollback(message="the loss stays high", to_step=to_step)
    wrong = {slot: trains(slot, local_checkpoints=HELD, rollback=asks) for slot in (0, 1)}
    plan = planner.plan(world(job(status(highest_step=95), watchdog=False), PODS, wrong))
    assert plan.reason is reason and asked(plan) == {None}


def test_flush_waits_for_slow_uploads() -> None:
    slow = AVOIDS.model_copy(update={"conditions": (STALE,)})
    plan = planner.plan(prepares(slow, upload=UploadState(pending=1, waiting_seconds=90.0)))
    assert plan.reason is Reason.SAVING_CHECKPOINT and asked(plan) == {HELD[0]}


def starting(slot: int) -> Report:
    return trains(slot, 2, local_checkpoints=HELD, ranks=(RankState(rank=slot, phase=Phase.RESTORE),))


def test_drain_waits_for_the_first_step() -> None:
    """Ranks that are still restoring a snapshot cannot write a final checkpoint."""
    restored = CheckpointRef(step=90, attempt=1)
    lineage = (LineageLink(attempt=1), LineageLink(attempt=2, parent=1, restored=restored))
    now = status(State.RESTARTING, 2, reason="Restoring", restored=restored, lineage=lineage)
    loads = replace(world(job(now), PODS, {0: starting(0), 1: starting(1)}), nodes=LEAVES)
    assert planner.plan(loads).reason is Reason.RESTORING
    let_go = {slot: quiet(slot, 2, local_checkpoints=HELD) for slot in (0, 1)}
    assert planner.plan(replace(world(job(now), PODS, let_go), nodes=LEAVES)).reason is Reason.RESTORING
    moves = replace(world(job(now), PODS, {0: trains(0, 2, 91), 1: trains(1, 2, 91)}), nodes=LEAVES)
    assert planner.plan(moves).reason is Reason.DRAINING


def test_idle_pod_leaves_a_terminating_node_after_the_flush() -> None:
    before = replace(prepares(restarting(highest_step=95, state_since="2026-11-30T11:59:58Z")), nodes=LEAVES)
    plan = planner.plan(before)
    assert plan.reason is Reason.SAVING_CHECKPOINT and asked(plan) == {HELD[0]}
    assert deletes("tiny-1-1")(planner.plan(replace(saved(follow(before, plan)), nodes=LEAVES)))


def test_committed_checkpoint_is_not_flushed_again() -> None:
    of = restarting(highest_step=95, excluded_nodes=(SUSPECT,), last_committed=committed(90))
    plan = planner.plan(prepares(of))
    assert deletes("tiny-1-1")(plan) and asked(plan) == {None}


def test_suspension_waits_for_agents_after_an_operator_restart() -> None:
    suspending = status(
        State.SUSPENDING, 2, ranks_started=False, parent=1, lineage=AVOIDS.lineage, last_checkpoint=MEMORY
    )
    of = replace(prepares(suspending, suspend=True), agents={}, hub_started_seconds_ago=2.0)
    assert not deletes("tiny-0-0", "tiny-1-1")(planner.plan(of))
    assert deletes("tiny-0-0", "tiny-1-1")(planner.plan(replace(of, hub_started_seconds_ago=16.0)))


def test_flush_timeout_restarts_when_s3_recovers() -> None:
    """The outage lasted longer than the flush timeout."""
    back = STALE.model_copy(update={"status": "False", "last_transition_time": "2026-11-30T11:59:50Z"})
    of = AVOIDS.model_copy(update={"conditions": (back,), "state_since": "2026-11-30T11:00:00Z", "failure_history": ()})
    assert planner.plan(prepares(of)).reason is Reason.SAVING_CHECKPOINT


def test_flush_does_not_wait_for_an_unreachable_pod() -> None:
    of = prepares(AVOIDS)
    pods = (pod(0, running_since=of.now - timedelta(hours=1)), PODS[1])
    plan = planner.plan(silent(replace(of, pods=pods), 0, 61.0))
    assert plan.reason is Reason.AGENT_UNREACHABLE


def test_all_terminating_nodes_are_drained_together() -> None:
    """Their exclusions must not displace the exclusion of a failed node."""
    nodes = {f"node{n}": replace(LEAVES["node1"], name=f"node{n}") for n in range(1, 12)}
    pods = tuple(map(pod, range(12)))
    reports = {slot: quiet(slot, 2) for slot in range(12)}
    failed = SUSPECT.model_copy(update={"node": "bad"})
    plan = planner.plan(world(job(restarting(excluded_nodes=(failed,)), nodes=12), pods, reports, nodes=nodes))
    assert deletes(*(one.name for one in pods[1:]))(plan)
    assert {one.node for one in plan.status.excluded_nodes} == {"bad", *nodes}
