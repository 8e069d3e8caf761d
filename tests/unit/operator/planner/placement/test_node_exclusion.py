"""Tests when a failing node is excluded, over sequences of planner passes."""

from datetime import timedelta

import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import ExcludedNode, ExclusionReason
from ciuic_api.wire.messages import GpuFault
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.world import World
from ciuic_operator.planner.placement.node_exclusion import EXCLUSION_SECONDS, UNSCHEDULABLE_SECONDS, decide_exclusion
from ciuic_operator.watchdog.faults import Fault
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    State,
    job,
    pod,
    quiesced_report,
    replace,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner.failing_nodes import Job, node

HOUR = 3600


def deleted(plan: Plan) -> list[str]:
    return [action.name for action in plan.actions if isinstance(action, DeletePod)]


def test_two_consecutive_failures_exclude_the_node() -> None:
    simulated = Job()
    assert "another node" not in simulated.fail_rank(0).message and simulated.exclusions() == {}
    simulated.start_ranks(1)
    plan = simulated.fail_rank(60, step=18)
    assert plan.status.problem is not None and plan.status.problem.cause.endswith(
        "after step 18. The previous failure was also on node node1, so its pods are moving to another node."
        " Restart 2 of 6."
    )
    assert simulated.exclusions() == {"node1": True} and simulated.status.attempt == 3
    assert deleted(simulated.plan_at(61, quiesced_report(0, 3), quiesced_report(1, 3))) == ["tiny-1-1"], (
        "the pod of the other node stays"
    )
    simulated.pods = (pod(0),)
    plan = simulated.plan_at(62, quiesced_report(0, 3))
    assert [action.slot for action in plan.actions if isinstance(action, CreatePod)] == [1]


def test_restore_failure_on_all_nodes_excludes_none() -> None:
    simulated = Job()
    simulated.fail_restore(30, 0, 1)
    simulated.fail_restore(20, 0, 1)
    assert (simulated.quarantined(), simulated.exclusions()) == ([30, 20], {})


@pytest.mark.parametrize(
    ("detail", "simulated", "slots", "between"),
    [
        ("failures on different nodes", Job(), (1, 0), 60),
        ("another node failed in between", Job(), (1, 0, 1), 60),
        ("no other node is free", Job(free=()), (1, 1), 60),
        ("no other node has the same devices", Job(free=(node("control-plane"),)), (1, 1), 60),
        ("the free node is excluded", Job(avoid_nodes=("spare",)), (1, 1), 60),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_node_is_not_excluded(detail: str, simulated: Job, slots: tuple[int, ...], between: float) -> None:
    simulated.fail_repeatedly(*slots, between=between)
    assert simulated.exclusions() == {}, detail


def test_stop_signal_does_not_exclude_the_node() -> None:
    simulated = Job()
    simulated.fail_repeatedly(1, 1, exit_code=75)
    assert simulated.exclusions() == {}


@pytest.mark.parametrize(
    "cause",
    [
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB."
        " Process 7 has 79.00 GiB memory in use.",
        "RuntimeError: CUDA error: out of memory",
    ],
)
def test_out_of_memory_text_never_excludes_a_node(cause: str) -> None:
    simulated = Job()
    simulated.fail_repeatedly(1, 1, exit_code=1, cause=cause)
    assert simulated.exclusions() == {}


def test_exclusion_is_relaxed_when_the_pod_is_unschedulable() -> None:
    """The free node may be too small, or another workload may have taken it."""
    simulated = Job()
    simulated.fail_repeatedly(1, 1)
    made = NOW + timedelta(seconds=62)
    waiting = pod(1, 2, node=None, phase="Pending", unschedulable="0/3", excluded_nodes=("node1",), created_at=made)
    simulated.pods = (pod(0), waiting)
    early = simulated.plan_at(62 + UNSCHEDULABLE_SECONDS - 1, quiesced_report(0, 3))
    assert early.reason == "Unschedulable" and simulated.exclusions() == {"node1": True}
    plan = simulated.plan_at(62 + UNSCHEDULABLE_SECONDS, quiesced_report(0, 3))
    assert plan.message == "Pod tiny-1-2 cannot be scheduled on any other node. Allowing node1 again as a last resort."
    assert simulated.exclusions() == {"node1": False} and plan.urgent
    assert deleted(simulated.plan_at(74, quiesced_report(0, 3))) == ["tiny-1-2"]
    simulated.pods = (pod(0), pod(1, 3))
    assert deleted(simulated.plan_at(76, quiesced_report(0, 3), quiesced_report(1, 3))) == [], (
        "the pod may return to its old node"
    )
    simulated.start_ranks(77)
    simulated.fail_rank(90, step=19)
    simulated.start_ranks(91)
    simulated.fail_rank(95, step=20)
    assert simulated.exclusions() == {"node1": False}, "the exclusion stays relaxed until it expires"


def test_manual_exclusion_is_never_relaxed() -> None:
    simulated = Job(status=status(State.PENDING, ranks_started=False), avoid_nodes=("node1",))
    simulated.pods = (
        pod(0),
        pod(1, 2, node=None, phase="Pending", unschedulable="0/3", excluded_nodes=("node1",), created_at=NOW),
    )
    assert simulated.plan_at(HOUR, quiesced_report(0, 1)).reason == "Unschedulable"


def test_exclusion_expires_after_a_day() -> None:
    simulated = Job()
    simulated.fail_repeatedly(1, 1)
    simulated.pods = (pod(0), pod(1, 2, node="spare", excluded_nodes=("node1",)))
    simulated.start_ranks(61)
    simulated.plan_at(60 + EXCLUSION_SECONDS - 1, training_report(0, 3), training_report(1, 3))
    assert simulated.exclusions() == {"node1": True}
    plan = simulated.plan_at(60 + EXCLUSION_SECONDS + 1, training_report(0, 3), training_report(1, 3))
    assert simulated.exclusions() == {} and plan.actions == ()


@pytest.mark.parametrize(
    ("here", "other", "excluded"),
    [
        (("broken:NoSchedule", "gpu"), ("gpu",), True),
        (("team:NoSchedule", "gpu"), ("team:NoSchedule", "gpu"), True),
        (("gpu",), ("team:NoSchedule", "gpu"), False),
        (("broken:NoSchedule", "gpu"), ("broken:NoSchedule",), False),
        (("gpu",), ("gpu", "rdma"), False),
    ],
)
def test_replacement_node_needs_the_same_devices_and_no_extra_taints(
    here: tuple[str, ...], other: tuple[str, ...], excluded: bool
) -> None:
    """A health checker may have added a taint to the node with the broken GPU."""
    base = world(
        job(status()), PODS, nodes={"node1": node("node1", *here)}, free_nodes={"other": node("other", *other)}
    )
    broken = Fault(reason=Reason.GPU_FAULT, slot=1, node="node1", cause="")
    assert decide_exclusion(base, base.job.status, broken).excluded == excluded


def test_pod_of_a_lost_node_takes_the_best_of_the_excluded_nodes() -> None:
    def observed(*free: str) -> tuple[World, JobStatus]:
        exclusions = tuple(
            ExcludedNode(node=name, message="", until="2099-01-01T00:00:00Z", reason=reason)
            for name, reason in (("bad", ExclusionReason.REPEATED_FAILURES), ("back", ExclusionReason.POD_LOST))
        )
        base = world(
            job(status(State.RUNNING, excluded_nodes=exclusions)),
            (pod(0), pod(1)),
            nodes={"node1": node("node1")},
            free_nodes={name: node(name) for name in free},
        )
        return base, base.job.status

    lost = Fault(reason=Reason.POD_LOST, slot=1, node="node1", cause="")
    after = decide_exclusion(*observed("bad", "back"), lost).status
    assert {item.node: item.required for item in after.excluded_nodes} == {"bad": True, "back": False, "node1": True}
    after = decide_exclusion(*observed("bad"), lost).status
    assert {item.node: item.required for item in after.excluded_nodes} == {"bad": False, "back": False, "node1": True}
    after = decide_exclusion(*observed(), lost).status
    assert {item.node: item.required for item in after.excluded_nodes} == {"bad": True, "back": True, "node1": False}


@pytest.mark.parametrize(("faults", "excluded"), [((), True), ((GpuFault(gpu=0, xid=79),), False)])
def test_node_of_a_healthy_spare_counts_as_free(faults: tuple[GpuFault, ...], excluded: bool) -> None:
    spare = pod(SPARE, 3, name="tiny-spare-3", node="warm")
    nodes = {name: node(name, "gpu") for name in ("node0", "node1", "warm")}
    base = world(job(status()), (*PODS, spare), {0: training_report(0), 1: training_report(1)}, nodes=nodes)
    agent = replace(base.agents["pod-0-0"], pod_uid=spare.uid, report=quiesced_report(SPARE, 1, gpu_faults=faults))
    base = replace(base, agents={**base.agents, spare.uid: agent})
    broken = Fault(reason=Reason.GPU_FAULT, slot=1, node="node1", cause="")
    assert decide_exclusion(base, base.job.status, broken).excluded is excluded
