"""Tests for how the planner handles containers that the kubelet fails to start or restart."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Report
from ciuic_operator import planner
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.world import Node, Pod, World
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    State,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import creates, deletes, disconnect_agent


@pytest.mark.parametrize(
    ("waiting_reason", "reason"),
    [
        ("ImagePullBackOff", Reason.IMAGE_UNAVAILABLE),
        ("ErrImagePull", Reason.IMAGE_UNAVAILABLE),
        ("CreateContainerConfigError", Reason.POD_CONFIG_ERROR),
        ("CrashLoopBackOff", Reason.CREATING_PODS),
    ],
)
def test_container_that_cannot_restart_ends_the_attempt(waiting_reason: str, reason: Reason) -> None:
    """The container status overrides the agent's last report."""
    down = pod(1, waiting_reason=waiting_reason, waiting_message="401", exit_message="OOMKilled, exit code 137")
    observed = disconnect_agent(
        world(job(status()), (pod(0), down), {0: training_report(0), 1: training_report(1)}), 1, 30.0
    )
    plan = planner.plan(observed)
    assert (plan.reason, plan.status.state) == (Reason.AGENT_RESTARTED, State.RESTARTING)
    assert "OOMKilled" in plan.message
    after = replace(
        disconnect_agent(
            world(job(plan.status), (pod(0), down), {0: quiesced_report(0, 2), 1: training_report(1)}), 1, 31.0
        )
    )
    assert planner.plan(after).reason is reason


@pytest.mark.parametrize(
    ("container", "seconds", "is_replaced"),
    [
        ({"waiting_reason": "CrashLoopBackOff"}, 0.5, True),
        ({"exit_code": 137, "restarts": 1}, 1.9, False),
        ({"exit_code": 137, "restarts": 1}, 2.1, True),
        ({"exit_code": 137}, 60.0, False),
        ({"exit_code": 137, "restarts": 1, "ran_seconds": 601.0}, 60.0, False),
    ],
)
def test_pod_is_replaced_instead_of_waiting_for_kubelet_backoff(
    container: dict[str, Any], seconds: float, is_replaced: bool
) -> None:
    """The kubelet's backoff grows to five minutes and appears late in the pod status."""
    observed = world(
        job(restarting()), (pod(0), pod(1, **container)), {0: quiesced_report(0, 2), 1: training_report(1)}
    )
    plan = planner.plan(disconnect_agent(observed, 1, seconds))
    assert deletes("tiny-1-1")(plan) == is_replaced
    assert is_replaced or plan.recheck_after == 1.0


@pytest.mark.parametrize("reports", [{}, {1: quiesced_report(1, 2)}])
def test_pod_is_not_replaced_if_its_agent_crashes_before_ranks_start(reports: dict[int, Report]) -> None:
    """Such crashes do not count as restarts, so pods would be recreated forever."""
    down = pod(1, waiting_reason="CrashLoopBackOff", exit_message="OOMKilled, exit code 137")
    plan = planner.plan(world(job(restarting()), (pod(0), down), {0: quiesced_report(0, 2), **reports}))
    if reports:
        plan = planner.plan(
            disconnect_agent(world(job(restarting()), (pod(0), down), {0: quiesced_report(0, 2), **reports}), 1, 60.0)
        )
    assert plan.reason is Reason.POD_FAILED and not deletes("tiny-1-1")(plan)


def test_restarting_container_is_not_a_lost_pod() -> None:
    """The first container restart is fast, and the pod keeps its snapshots."""
    down = pod(1, exit_code=137, exit_message="OOMKilled, exit code 137")
    for seconds in (1.0, 30.0):
        observed = disconnect_agent(
            world(job(status()), (pod(0), down), {0: training_report(0), 1: training_report(1)}), 1, seconds
        )
        plan = planner.plan(observed)
        assert (plan.reason, plan.status.attempt) == (Reason.AGENT_RESTARTED, 2) and "OOMKilled" in plan.message
        after = planner.plan(replace(observed, job=job(plan.status)))
        assert after.actions == (), "nothing is replaced"


def make_rejected_pod(incarnation: int, world_now: World, behind_seconds: float = 0.0) -> Pod:
    """Return a pod that the kubelet rejected because its GPUs and CPUs are on different NUMA nodes."""
    message = "Resources cannot be allocated with Topology locality"
    created = pod(1, incarnation, phase="Failed", status_reason="TopologyAffinityError", status_message=message)
    return replace(created, created_at=world_now.now + timedelta(seconds=behind_seconds))


@pytest.mark.parametrize(("behind_seconds", "minimum", "maximum"), [(0.0, 8, 20), (3600.0, 20, 40)])
def test_pod_rejected_by_its_node_is_recreated_with_backoff(behind_seconds: float, minimum: int, maximum: int) -> None:
    """The scheduler picks the same node again. The operator's clock may be behind the API server's."""
    pending = status(State.PENDING, 0, ranks_started=False, state_since="2026-11-30T12:00:00Z", next_incarnation=2)
    observed = world(job(pending), (pod(0),), {0: quiesced_report(0, 0)})
    created: list[int] = []
    reasons: set[Reason] = set()
    for second in range(600):
        observed = replace(observed, now=NOW + timedelta(seconds=second))
        plan = planner.plan(observed)
        reasons.add(plan.reason)
        new = [action.incarnation for action in plan.actions if isinstance(action, CreatePod)]
        created += [second] * len(new)
        deleted = {action.uid for action in plan.actions if isinstance(action, DeletePod)}
        replacements = (make_rejected_pod(number, observed, behind_seconds) for number in new)
        pods = (*(item for item in observed.pods if item.uid not in deleted), *replacements)
        observed = replace(observed, job=replace(observed.job, status=plan.status), pods=pods)
    assert created[:3] == [0, 1, 2] and minimum < len(created) < maximum, (
        "a device plugin that starts late costs seconds"
    )
    assert reasons == {Reason.CREATING_PODS, Reason.POD_FAILED}
    assert "Node node1 rejected pod tiny-1-" in plan.message and "Topology locality" in plan.message


@pytest.mark.parametrize("refuses", [False, True])
def test_only_the_first_node_that_fails_to_start_a_pod_is_excluded(refuses: bool) -> None:
    """If the pod also fails on a second node, the nodes are probably not the cause."""
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "bad", "other")}
    fields: dict[str, Any] = (
        {"phase": "Failed", "status_reason": "TopologyAffinityError", "created_at": NOW}
        if refuses
        else {"phase": "Pending", "waiting_reason": "ContainerCreating", "created_at": NOW - timedelta(seconds=700)}
    )
    pending = restarting(next_incarnation=3, state_since="2026-11-30T11:48:00Z")

    def plan_on_node(persisted: JobStatus, node: str) -> Plan:
        stuck = pod(1, 2, node=node, **fields)
        warnings = {} if refuses else {stuck.uid: "FailedCreatePodSandBox: calico: unauthorized"}
        observed = world(
            job(persisted), (pod(0), stuck), {0: quiesced_report(0, 2)}, nodes=nodes, startup_warnings=warnings
        )
        return planner.plan(replace(observed, free_nodes={"other": nodes["other"]}))

    left = plan_on_node(pending, "bad")
    assert [(item.node, item.required) for item in left.status.excluded_nodes] == [("bad", False)]
    assert "Retrying on another node" in left.message and deletes("tiny-1-2")(left), (
        "other pods may still run on that node"
    )
    again = plan_on_node(left.status, "other")
    assert again.status.excluded_nodes == left.status.excluded_nodes and deletes()(again)
    (blamed,) = left.status.excluded_nodes
    yesterday = pending.model_copy(
        update={"excluded_nodes": (blamed.model_copy(update={"until": "2026-11-30T16:00:00Z"}),)}
    )
    assert deletes("tiny-1-2")(plan_on_node(yesterday, "other")), "the exclusion is from an earlier start"


def test_a_pod_that_only_a_sidecar_keeps_running_is_replaced() -> None:
    """The kubelet does not restart an agent that exited with code 0, for example after a failed probe."""
    left = pod(0, exit_code=0, exit_message="Completed, exit code 0")
    plan = planner.plan(world(job(status(), nodes=1), (left,)))
    assert plan.status.attempt == 2
    plan = planner.plan(world(job(plan.status, nodes=1), (left,)))
    assert deletes("tiny-0-0")(plan) and creates(2)(plan), "it holds the node's devices"


def test_throughput_and_eta_are_cleared_when_a_job_stops() -> None:
    before = status(tokens_per_second=900_000, eta_seconds=50)
    runs = planner.plan(world(job(before), PODS, {0: training_report(0), 1: training_report(1)})).status
    ends = planner.plan(
        world(job(before, watchdog={"restarts": {"max": 0}}), PODS, {0: exited_report(0, 1), 1: training_report(1)})
    ).status
    assert (runs.tokens_per_second, runs.eta_seconds) == (900_000, 50)
    assert (ends.state, ends.tokens_per_second, ends.eta_seconds) == (State.FAILED, None, None)
