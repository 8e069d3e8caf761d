"""Test that pods move off nodes that are excluded, faulty, draining or lost."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command, localcluster
from tests.support.cluster.jobs import RANK, TrainingJob, fake_training, restarts, script, wait_until
from tests.support.cluster.training_nodes import ANTI_AFFINITY, IMAGE, build_python_image, trainer_files
from tests.support.recorded_traces import PodTransitions, assert_matches_trace

pytestmark = pytest.mark.suite("pods")
SPREAD = {
    "podAntiAffinity": {
        "preferredDuringSchedulingIgnoredDuringExecution": [
            {
                "weight": 100,
                "podAffinityTerm": {
                    "topologyKey": "kubernetes.io/hostname",
                    "labelSelector": {"matchLabels": {"ciuic.io/job": "spread"}},
                },
            }
        ]
    }
}
SWAPPED_SLOTS = {"0-0": "1-1", "1-1": "0-0", "0-2": "1-2"}
"""Maps pods to those of the recorded trace, in which slot 1 ran on the second node."""
ENDLESS = "import time\nwhile True: time.sleep(1)"
IDLING = f"{RANK.name} train-per-attempt 13 13"
"""This program idles between checkpoints: after step 13, then after 26 in attempt 2."""
BuildJob = Callable[..., dict[str, Any]]


@pytest.fixture(scope="module")
def second_node() -> Iterator[str]:
    try:
        localcluster("up", "--nodes", "2")
        build_python_image("node2")
        yield "node2"
    finally:
        localcluster("up", "--nodes", "1")  # Later tests need images that only the first node has.


@pytest.fixture(scope="module")
def idling_job(second_node: str) -> Iterator[BuildJob]:
    """Provide a function that builds a job of the fake trainer. Only the first node has the trainer image."""
    with trainer_files() as add_files:

        def build(name: str, run: str, **changes: Any) -> dict[str, Any]:
            job = fake_training(name, run, IDLING, image=IMAGE, **changes)
            add_files(job["spec"]["podTemplate"]["spec"])
            return job

        yield build


def nodes_of(job: TrainingJob) -> dict[int, str]:
    """Return the node name of each slot's current pod."""
    return {slot: pod["spec"].get("nodeName", "") for slot, pod in job.pods().items()}


def body() -> dict[str, Any]:
    template = {"spec": {"affinity": SPREAD, "terminationGracePeriodSeconds": 1}}
    return script("spread", ENDLESS, image=IMAGE, podTemplate=template)


def test_excluded_node_is_vacated_at_next_restart(
    second_node: str, apply: Apply, deepseek: Command, namespace: str
) -> None:
    job = apply(body())
    job.wait_state("Running")
    before = nodes_of(job)
    uids = job.uids()
    leaves, stays = (next(slot for slot, node in before.items() if node == name) for name in (second_node, "node1"))
    result = deepseek("avoid-node", "spread", second_node, "-n", namespace)
    assert "on the node until the next restart" in result.stderr
    assert job.uids() == uids, "excluding a node must not restart healthy pods"
    deepseek("restart", "spread", "-n", namespace)
    job.wait("the next attempt runs", lambda status: status["attempt"] == 2 and status["state"] == "Running")
    assert nodes_of(job) == {leaves: "node1", stays: "node1"} and job.uids()[stays] == uids[stays]


def test_node_is_excluded_after_two_failures(second_node: str, apply: Apply, kubectl: Command) -> None:
    wait_until("no other pod is in the way", lambda: not _list_active_pods(kubectl))
    quick = {"spec": {"terminationGracePeriodSeconds": 1}}
    job = apply(script("lemon", ENDLESS, nodes=1, image=IMAGE, podTemplate=quick))

    def runs(attempt: int) -> dict[str, Any]:
        return job.wait(
            f"attempt {attempt} runs", lambda status: (status["attempt"], status["state"]) == (attempt, "Running")
        )

    runs(1)
    job.signal_ranks(0)
    runs(2)
    uids = job.uids()
    nodes = nodes_of(job)
    job.signal_ranks(0)
    status = runs(3)
    assert nodes_of(job) == {0: "node1" if nodes[0] == second_node else second_node} and job.uids() != uids
    assert [item["node"] for item in status["excludedNodes"]] == [nodes[0]]
    assert f"The previous failure was also on node {nodes[0]}" in status["failureHistory"][-1]["cause"]


def test_a_lost_node_costs_one_restart(
    second_node: str,
    apply: Apply,
    kubectl: Command,
    namespace: str,
    run_name: str,
    pod_transitions: PodTransitions,
    idling_job: BuildJob,
) -> None:
    spread = {"spec": {"affinity": SPREAD}}
    job = apply(idling_job("spread", run_name, podTemplate=spread))
    job.wait_committed(10)
    before = nodes_of(job)
    uids = job.uids()
    assert sorted(before.values()) == ["node1", second_node]
    lost, stays = (next(slot for slot, node in before.items() if node == name) for name in (second_node, "node1"))
    localcluster("stop", second_node)
    status = job.wait("a restart", lambda status: status["restarts"]["total"] == 1)
    assert (status["failureHistory"][-1]["reason"], status["failureHistory"][-1]["node"]) == ("PodLost", second_node)
    status = job.wait_step(26)
    assert status["attempt"] == 2 and status["restarts"] == restarts(hardware=1)
    assert status["checkpoints"]["restored"] == {"step": 10, "attempt": 1}, "newer snapshots lost a shard"
    after = job.uids()
    assert nodes_of(job) == {lost: "node1", stays: "node1"} and after[stays] == uids[stays]
    wait_until("the second Training event", lambda: [reason for reason, _ in job.events()].count("Training") == 2)
    assert_matches_trace(
        "lost",
        job.events(),
        pod_transitions if lost == 1 else {SWAPPED_SLOTS[pod]: history for pod, history in pod_transitions.items()},
    )
    localcluster("start", second_node)
    wait_until("the lost node's pod has ended", lambda: uids[lost] not in _all_uids(kubectl, namespace))
    status = job.status()
    assert (status["state"], status["attempt"], job.uids()) == ("Running", 2, after)


def test_pod_of_a_lost_node_returns_to_the_node_that_it_has_left(
    second_node: str, apply: Apply, kubectl: Command, namespace: str, pod_transitions: PodTransitions
) -> None:
    """Under a quota, the lost pod is removed at once. Its node then looks ready and free, but starts nothing."""
    kubectl("create", "quota", "pods", "--hard=pods=2", "-n", namespace)
    localcluster("up", "--nodes", "3")
    try:
        localcluster("start", second_node)
        build_python_image("node3")
        kubectl("wait", "node", "--all", "--for=condition=Ready", "--timeout=120s")
        kubectl("cordon", "node3")
        template = {"spec": {"affinity": ANTI_AFFINITY, "terminationGracePeriodSeconds": 1}}
        job = apply(script("moved", ENDLESS, image=IMAGE, podTemplate=template))

        def wait_for_attempt(attempt: int) -> None:
            job.wait(f"attempt {attempt}", lambda status: (status["attempt"], status["state"]) == (attempt, "Running"))

        wait_for_attempt(1)
        kubectl("uncordon", "node3")
        slot = next(slot for slot, node in nodes_of(job).items() if node == second_node)
        for attempt in (2, 3):
            job.signal_ranks(slot)
            wait_for_attempt(attempt)
        assert nodes_of(job)[slot] == "node3"
        localcluster("stop", "node3")
        wait_for_attempt(4)
        assert nodes_of(job)[slot] == second_node
        assert len(pod_transitions) == 4, "the two first pods, the moved one and one replacement"
    finally:
        localcluster("up", "--nodes", "2")


@pytest.mark.suite("soak")
def test_a_job_of_one_pod_leaves_a_lost_node(second_node: str, apply: Apply) -> None:
    """With no peer to detect the loss, recovery waits until Kubernetes evicts the pod, which takes 300 s by default."""
    there = {"key": "kubernetes.io/hostname", "operator": "In", "values": [second_node]}
    preferred = {
        "preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 100, "preference": {"matchExpressions": [there]}}
        ]
    }
    toleration = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "tolerationSeconds": 10}
    template = {"spec": {"affinity": {"nodeAffinity": preferred}, "tolerations": [toleration]}}
    job = apply(script("alone", ENDLESS, nodes=1, image=IMAGE, podTemplate=template))
    job.wait_state("Running")
    assert nodes_of(job) == {0: second_node}
    localcluster("stop", second_node)
    try:
        status = job.wait("it runs elsewhere", lambda status: (status["attempt"], status["state"]) == (2, "Running"))
    finally:
        localcluster("start", second_node)
    assert (status["failureHistory"][-1]["reason"], status["restarts"]) == ("NodeLost", restarts(hardware=1))
    assert nodes_of(job) == {0: "node1"}


def test_terminating_node_is_drained_with_a_final_checkpoint(
    second_node: str, apply: Apply, kubectl: Command, run_name: str, idling_job: BuildJob
) -> None:
    job = apply(idling_job("notice", run_name, nodes=1))
    job.wait_committed(10)
    job.wait_step(13)
    (leaves,) = nodes_of(job).values()
    taint = "aws-node-termination-handler/spot-itn"
    kubectl("taint", "node", leaves, f"{taint}:NoSchedule")
    try:
        status = job.wait_step(26)
    finally:
        kubectl("taint", "node", leaves, f"{taint}-")
    assert status["checkpoints"]["restored"] == {"step": 13, "attempt": 1}, "no step is lost"
    assert status["attempt"] == 2 and status["restarts"] == restarts(disruption=1)
    assert nodes_of(job) == {0: "node1" if leaves == second_node else second_node}
    assert any(reason == "Draining" and taint in note for reason, note in job.events()), job.events()


def _all_uids(kubectl: Command, namespace: str) -> str:
    return kubectl("get", "pods", "-n", namespace, "-o", "jsonpath={.items[*].metadata.uid}").stdout


def _list_active_pods(kubectl: Command) -> str:
    """List the unfinished pods of all jobs, including deleted jobs."""
    ended = "status.phase!=Succeeded,status.phase!=Failed"
    return kubectl("get", "pods", "-A", "-l", "ciuic.io/job", f"--field-selector={ended}", "-o", "name").stdout
