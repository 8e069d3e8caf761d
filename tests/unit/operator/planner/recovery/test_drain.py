"""Tests when a restart waits for the final checkpoint of a terminating pod."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE as STOPPED
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Metrics, RankState, Report, UploadState
from ciuic_operator import planner
from ciuic_operator.model.plan import CreatePod, DeletePod
from ciuic_operator.model.world import Agent, Node, Pod, World
from ciuic_operator.pods.sizing import grace_seconds, termination_grace_seconds
from tests.support.builders import (
    PODS,
    AgentFailure,
    checkpoint,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    spec,
    status,
    termination,
    training_report,
    world,
)

EVICTED: dict[str, Any] = {"deleting": True, "status_reason": "EvictionByEvictionAPI"}


def draining_world(first: Report, second: Report | None, silent_seconds: float = 0.1, **state: Any) -> World:
    """Build a world in which the pod of slot 1 is terminating, with one report per slot."""
    observed = world(job(status()), (pod(0), pod(1, **(state or EVICTED))), {0: first})
    uid = "pod-1-1"
    agent = Agent(pod_uid=uid, report=second, connected=True, heartbeat_age_seconds=silent_seconds) if second else None
    return replace(observed, agents={**observed.agents, uid: agent} if agent else observed.agents)


def stalled_report(slot: int, seconds: float, phase: str = "step") -> Report:
    return training_report(slot, ranks=(RankState(rank=slot, phase=Phase(phase), step=17, stalled_seconds=seconds),))


@pytest.mark.parametrize(
    "base",
    [
        draining_world(training_report(0), training_report(1)),
        draining_world(training_report(0), training_report(1), deleting=True),
        draining_world(exited_report(0, STOPPED), exited_report(1, STOPPED, uploads_done=True)),
        draining_world(exited_report(0, STOPPED), None),
        draining_world(exited_report(0, STOPPED), exited_report(1, STOPPED, terminating=True), phase="Running"),
    ],
    ids=["evicted", "deleted manually", "peer still uploading", "pod exited before its peer", "node shutdown"],
)
def test_restart_waits_for_the_final_checkpoint(base: World) -> None:
    plan = planner.plan(base)
    assert (plan.reason, plan.status.attempt) == (Reason.DRAINING, 1)


@pytest.mark.parametrize(
    ("base", "reason"),
    [
        (
            draining_world(exited_report(0, STOPPED, uploads_done=True), exited_report(1, STOPPED, uploads_done=True)),
            Reason.POD_EVICTED,
        ),
        (draining_world(exited_report(0, STOPPED, uploads_done=True), None), Reason.POD_EVICTED),
        (draining_world(training_report(0), None), Reason.POD_EVICTED),
        (draining_world(training_report(0), training_report(1), silent_seconds=6.0), Reason.POD_EVICTED),
        (draining_world(stalled_report(0, 31.0), training_report(1)), Reason.POD_EVICTED),
        (draining_world(stalled_report(0, 1.0, "restore"), training_report(1)), Reason.POD_EVICTED),
        (
            draining_world(
                training_report(0), exited_report(1, 1, failure=AgentFailure(reason="RankExited", message=""))
            ),
            Reason.POD_EVICTED,
        ),
        (
            draining_world(
                exited_report(0, STOPPED, uploads_done=True),
                exited_report(1, STOPPED, uploads_done=True, terminating=True),
                phase="Running",
            ),
            Reason.POD_DELETED,
        ),
    ],
    ids=[
        "checkpoint uploaded",
        "checkpoint uploaded and pod gone",
        "the pod is gone",
        "missed heartbeats",
        "a rank hangs",
        "nothing to save",
        "a rank failed",
        "checkpoint uploaded during node shutdown",
    ],
)
def test_restart_proceeds_when_the_final_checkpoint_is_done_or_impossible(base: World, reason: Reason) -> None:
    plan = planner.plan(base)
    assert (plan.reason, plan.status.attempt, plan.status.restarts.disruption) == (reason, 2, 1)


@pytest.mark.parametrize("connected", [(), (0,), (1,)])
def test_restarted_operator_waits_for_terminating_agents(connected: tuple[int, ...]) -> None:
    base = draining_world(training_report(0), training_report(1))
    agents = {pod.uid: base.agents[pod.uid] for pod in base.pods if pod.slot in connected}
    plan = planner.plan(replace(base, agents=agents, server_uptime_seconds=1.0))
    assert (plan.reason, plan.status.attempt) == (Reason.DRAINING, 1)
    late = planner.plan(replace(base, agents=agents, server_uptime_seconds=16.0))
    assert (late.reason, late.status.attempt) == (Reason.POD_EVICTED, 2)


def test_resume_waits_for_the_final_checkpoint_of_a_terminating_pod() -> None:
    stops = job(status(State.SUSPENDING, reason="Suspending"))
    plan = planner.plan(replace(draining_world(training_report(0), training_report(1)), job=stops))
    assert (plan.status.state, plan.status.attempt) == (State.SUSPENDING, 1)
    assert all(directive.stop for directive in plan.directives.values())
    done = draining_world(exited_report(0, STOPPED, uploads_done=True), exited_report(1, STOPPED, uploads_done=True))
    for base in (done, world(stops, PODS, {0: training_report(0), 1: training_report(1)})):
        assert planner.plan(replace(base, job=stops)).status.attempt == 2


def test_script_that_exits_zero_on_sigterm_is_not_complete() -> None:
    """Many scripts save and exit with code 0 on SIGTERM. The API server does not know about the node shutdown yet."""
    terminated = exited_report(0, 0, terminating=True, uploads_done=True)
    base = world(job(status(), nodes=1, command=["python", "x.py"]), (pod(0),), {0: terminated})
    assert planner.plan(base).status.state is State.RUNNING
    gone = planner.plan(replace(base, pods=(pod(0, phase="Succeeded"),)))
    assert (gone.reason, gone.status.restarts.disruption) == (Reason.POD_DELETED, 1)
    done = replace(
        base, agents={"pod-0-0": replace(base.agents["pod-0-0"], report=exited_report(0, 0, uploads_done=True))}
    )
    assert planner.plan(done).status.state is State.COMPLETE


def test_longer_grace_period_allows_a_longer_final_step() -> None:
    base = draining_world(stalled_report(0, 290.0), training_report(1))
    long = job(status(), podTemplate={"spec": {"terminationGracePeriodSeconds": 600}})
    plan = planner.plan(replace(base, job=long))
    assert plan.reason is Reason.DRAINING
    assert {directive.grace_seconds for directive in plan.directives.values()} == {300}


@pytest.mark.parametrize(("seconds", "reason"), [(10.0, Reason.DRAINING), (16.0, Reason.POD_EVICTED)])
def test_restart_does_not_wait_for_the_shards_of_a_pod_that_has_left(seconds: float, reason: Reason) -> None:
    """Slot 0 has uploaded its own shard, and would wait for the other one forever."""
    assert planner.plan(draining_world(exited_report(0, STOPPED, upload_idle_seconds=seconds), None)).reason is reason


def test_restart_waits_for_uploads_if_the_pod_terminated_while_the_operator_was_away() -> None:
    plan = planner.plan(world(job(status()), (pod(0),), {0: exited_report(0, STOPPED, upload_idle_seconds=0.0)}))
    assert (plan.reason, plan.status.attempt) == (Reason.DRAINING, 1)


@pytest.mark.parametrize(
    ("watchdog", "mode", "reason"),
    [(True, "Restart", Reason.DRAINING), (False, "Restart", Reason.TRAINING), (True, "Notify", Reason.TRAINING)],
)
def test_terminating_node_is_drained_only_in_restart_mode(watchdog: bool, mode: str, reason: Reason) -> None:
    nodes = {
        "node1": Node(
            name="node1",
            ready=True,
            unreachable=False,
            signals=termination("cloud.google.com/impending-node-termination", 30),
        )
    }
    base = replace(
        job(status(), watchdog=watchdog),
        spec=spec(watchdog={"notifyOnly": ["NodeTermination"] if mode == "Notify" else []}),
    )
    observed = world(base, PODS, {0: training_report(0), 1: training_report(1)}, nodes=nodes)
    assert planner.plan(observed).reason is reason


@pytest.mark.parametrize(
    ("pod_1", "node", "excluded"),
    [
        (pod(1), {"signals": termination()}, True),
        (pod(1), {"cordoned": True}, False),
        (pod(1, **EVICTED), {"cordoned": True}, True),
        (pod(1, **EVICTED), {}, False),
    ],
    ids=["termination taint", "cordoned", "cordoned and drained", "evicted for another reason"],
)
def test_terminating_node_is_excluded(pod_1: Pod, node: dict[str, Any], excluded: bool) -> None:
    """Otherwise a job that tolerates all taints would be scheduled there and drained repeatedly."""
    nodes = {"node1": Node(name="node1", ready=True, unreachable=False, **node)}
    observed = world(job(status()), (pod(0), pod_1), {0: training_report(0)}, nodes=nodes)
    left = planner.plan(observed).status
    assert [item.node for item in left.excluded_nodes] == ["node1"] * excluded
    if not excluded:
        return
    gone = left.model_copy(update={"ranks_started": False})
    recreating = replace(observed, job=job(gone), pods=(pod(0),))
    assert (
        recreating.job.excluded_nodes == ("node1",)
        and planner.plan(recreating).status.excluded_nodes == left.excluded_nodes
    )
    unschedulable = pod(
        1, 2, node=None, phase="Pending", unschedulable="0/3", excluded_nodes=("node1",), created_at=recreating.now
    )
    late = replace(recreating, pods=(pod(0), unschedulable), now=recreating.now + timedelta(seconds=60))
    plan = planner.plan(late)
    assert plan.reason is Reason.UNSCHEDULABLE and "(excluded nodes: node1)" in plan.message
    another = {"node1": Node(name="node1", ready=True, unreachable=False)}
    for nodes in ({}, another):
        assert planner.plan(replace(late, nodes=nodes)).status.excluded_nodes == (), "the node was removed or replaced"


def test_terminating_nodes_beyond_the_exclusion_list_limit_are_drained() -> None:
    """Otherwise ranks would start on the remaining nodes and be stopped again."""
    slots = range(40)
    nodes = {f"node{n}": Node(name=f"node{n}", ready=True, unreachable=False, signals=termination()) for n in slots}
    reports = {slot: quiesced_report(slot, 2) for slot in slots}
    plan = planner.plan(world(job(restarting(), nodes=len(slots)), tuple(map(pod, slots)), reports, nodes=nodes))
    assert len([action for action in plan.actions if isinstance(action, DeletePod)]) == len(slots)


def test_default_grace_period_grows_with_the_checkpoint() -> None:
    unknown_size = {"steps": 100, "model": {"pretrained": "/model"}}
    large = job(training=unknown_size | {"snapshots": {"sizeLimit": "75G"}})
    assert [(termination_grace_seconds(item), grace_seconds(item)) for item in (job(), large)] == [
        (300, 30),
        (800, 280),
    ]


def test_slow_steps_get_half_of_the_default_grace_period() -> None:
    leader = training_report(0, metrics=Metrics(step=17, steps_per_second=1 / 60))
    plan = planner.plan(draining_world(leader, stalled_report(1, 50.0)))
    assert (plan.reason, plan.directives["pod-0-0"].grace_seconds) == (Reason.DRAINING, 150)


def moving_world(leader: Report, replacement: Report) -> World:
    """Build a world in which the node of slot 1 is avoided and a spare has connected."""
    avoiding = replace(job(status(next_incarnation=3)), avoid_nodes=("node1",))
    return world(avoiding, (*PODS, pod(SPARE, 2, node="node2")), {0: leader, 1: training_report(1), SPARE: replacement})


@pytest.mark.parametrize(
    ("leader", "importing", "moves"),
    [
        pytest.param(training_report(0), False, True, id="ready"),
        pytest.param(training_report(0), True, False, id="still importing"),
        pytest.param(training_report(0, upload=UploadState(failing_seconds=3)), False, False, id="uploads fail"),
        pytest.param(stalled_report(0, 1.0, "eval"), False, False, id="evaluating"),
    ],
)
def test_planned_move_waits_for_a_safe_moment(leader: Report, importing: bool, moves: bool) -> None:
    plan = planner.plan(moving_world(leader, quiesced_report(2, 1, importing=importing)))
    assert [action.name for action in plan.actions if isinstance(action, DeletePod)] == ["tiny-1-1"] * moves


@pytest.mark.parametrize("fields", [{"watchdog": False}, {"command": ["train"]}])
def test_job_that_may_not_resume_is_not_moved(fields: dict[str, Any]) -> None:
    avoiding = replace(job(status(), **fields), avoid_nodes=("node1",))
    plan = planner.plan(world(avoiding, PODS, {0: training_report(0), 1: training_report(1)}))
    assert not any(isinstance(action, CreatePod | DeletePod) for action in plan.actions)


def test_terminating_node_waits_a_limited_time_for_its_replacement() -> None:
    nodes = {"node1": Node(name="node1", ready=True, unreachable=False, signals=termination())}
    base = replace(moving_world(training_report(0), quiesced_report(2, 1, importing=True)), nodes=nodes)
    base = base.with_status(planner.plan(base).status)
    plans = [planner.plan(replace(base, now=base.now + timedelta(seconds=seconds))) for seconds in (59, 61)]
    assert [plan.reason for plan in plans] == [Reason.TRAINING, Reason.DRAINING]


@pytest.mark.parametrize(("handoff_slot", "reason"), [(1, Reason.RESTORING), (0, Reason.PREPARING_PODS)])
def test_snapshot_of_another_slot_is_not_selected(handoff_slot: int, reason: Reason) -> None:
    reports = {
        0: quiesced_report(0, 2, local_checkpoints=(checkpoint(17),)),
        1: quiesced_report(1, 2, local_checkpoints=(checkpoint(17),), handoff_slot=handoff_slot),
    }
    assert planner.plan(world(job(restarting()), PODS, reports)).reason is reason
