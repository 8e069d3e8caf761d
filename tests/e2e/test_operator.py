"""Test recovery from operator crashes, disconnected agents and a CA rotation."""

import time
from contextlib import suppress
from pathlib import PurePosixPath

import psutil
import pytest

from ciuic_api.names import ANNOTATION_AGENT_SERVER_CA, LABEL_LEADER
from ciuic_api.wire.agent_config import CA_BUNDLE_FILE, TOKEN_PATH
from tests.e2e.conftest import SELECTOR, Apply, Operator
from tests.support.cluster.faults import disconnect_agent
from tests.support.cluster.jobs import REPORT_STEPS, TrainingJob, script, tiny, wait_until

pytestmark = pytest.mark.suite("pods")

OUTAGE_SECONDS = 600
ENDLESS = "import time, os\nprint('started', os.environ['RANK'], flush=True)\ntime.sleep(3600)"


def test_disconnected_agent_causes_no_restart_after_operator_restart(apply: Apply, operator: Operator) -> None:
    job = apply(script("steps", REPORT_STEPS))
    job.wait_step(2)
    before = job.uids()
    with disconnect_agent(job.pods()[1]["status"]["podIP"]):
        operator.kill()
        operator.wait()
        # A false positive would occur when only one agent has connected.
        at = job.wait("one of two agents is connected", lambda s: s.get("readyPods") == 1)["internal"].get(
            "highestStep", 0
        )
        assert_no_restart(job)
        assert job.status()["internal"].get("highestStep", 0) > at + 20, "the ranks do not need the operator"
    job.wait("both agents are connected", lambda s: s.get("readyPods") == 2)
    status = job.status()
    assert status["attempt"] == 1 and status["restarts"]["total"] == 0 and job.uids() == before


def assert_no_restart(job: TrainingJob, seconds: float = 60.0) -> None:
    """Watch the job for `seconds` and fail as soon as it restarts."""
    end = time.monotonic() + seconds
    wait_until("the observation period ends", lambda: time.monotonic() > end or job.status()["attempt"] > 1)
    assert job.status()["attempt"] == 1


def test_standby_takes_over_and_restarts_only_the_failed_job(apply: Apply, operator: Operator) -> None:
    def list_pods(selector: str) -> set[str]:
        return set(
            operator.kubectl("get", "pods", *operator.namespace_arguments, "-l", selector, "-o", "name").stdout.split()
        )

    operator.scale(2)
    try:
        failing = apply(script("failing", ENDLESS, nodes=1))
        healthy = apply(script("healthy", ENDLESS))
        failing.wait_state("Running")
        healthy.wait_state("Running")
        (leader,) = list_pods(LABEL_LEADER)
        before = healthy.uids()
        standbys = list_pods(SELECTOR) - {leader}
        ranks = failing.ranks(0)
        kill_operator_pod(operator, leader)
        ranks.send("SIGKILL")
        failing.wait("attempt 2 runs", lambda s: s.get("attempt") == 2 and s.get("state") == "Running")
        assert list_pods(LABEL_LEADER) == standbys
        healthy.patch({"runPolicy": {"ttlSecondsAfterFinished": 60}})
        status = healthy.wait(
            "the standby sees both agents", lambda s: (s["observedGeneration"], s["readyPods"]) == (2, 2)
        )
        assert (status["attempt"], status["restarts"]["total"], healthy.uids()) == (1, 0, before)
    finally:
        operator.scale(0)  # Scaling down to 1 could remove the leader after `rollout status` has returned.
        operator.scale(1)


def test_ca_rotation_restarts_only_the_failed_job(apply: Apply, operator: Operator) -> None:
    failing = apply(script("failing", ENDLESS, nodes=1))
    healthy = apply(script("healthy", ENDLESS))
    failing.wait_state("Running")
    healthy.wait_state("Running")
    before = (failing.uids(), healthy.uids())
    path = str(PurePosixPath(TOKEN_PATH).with_name(CA_BUNDLE_FILE))
    old = healthy.pods()[0]["metadata"]["annotations"][ANNOTATION_AGENT_SERVER_CA].strip()

    def read_bundles() -> list[str]:
        return [job.execute(slot, "cat", path).strip() for job, slot in ((failing, 0), (healthy, 0), (healthy, 1))]

    def kill_rank(attempt: int) -> None:
        failing.signal_ranks(0)
        failing.wait("the rank is recovered", lambda s: s.get("attempt") == attempt and s.get("state") == "Running")

    assert read_bundles() == [old] * 3
    operator.kubectl("delete", "secret", "deepseekjob-agent-server-ca", *operator.namespace_arguments)
    wait_until("the kubelet has delivered the new CA", lambda: old not in read_bundles())
    kill_rank(attempt=2)
    wait_until("no pod trusts the old CA", lambda: all(old not in bundle for bundle in read_bundles()))
    operator.scale(0)  # Established connections survive a rotation, so only new ones test the new CA.
    operator.scale(1)
    kill_rank(attempt=3)
    healthy.patch({"runPolicy": {"ttlSecondsAfterFinished": 60}})
    status = healthy.wait("both agents are connected", lambda s: (s["observedGeneration"], s["readyPods"]) == (2, 2))
    assert (status["attempt"], status["restarts"]["total"]) == (1, 0)
    assert (failing.uids(), healthy.uids()) == before


def kill_operator_pod(operator: Operator, pod: str) -> None:
    """Remove a pod as a node failure would. Its process is frozen first, so that it cannot release the Lease."""
    uid = operator.kubectl("get", pod, *operator.namespace_arguments, "-o", "jsonpath={.metadata.uid}").stdout
    for process in psutil.process_iter(["cmdline"]):
        if "ciuic_operator" in (process.info["cmdline"] or ()):
            with suppress(psutil.NoSuchProcess):
                if process.environ().get("CIUIC_POD_UID") == uid:
                    process.suspend()
    operator.kubectl("delete", pod, *operator.namespace_arguments, "--grace-period=0", "--force")


@pytest.mark.suite("soak")
def test_ten_minutes_without_an_operator(apply: Apply, operator: Operator, run_name: str) -> None:
    """A healthy job keeps training, and a failed one recovers soon after the operator returns."""
    healthy = apply(tiny("tiny", run_name, steps=1_000_000))
    failing = apply(script("loop", ENDLESS))
    failing.wait_state("Running")
    step = healthy.reach(10)
    before = (healthy.uids(), failing.uids())
    operator.scale(0)
    try:
        end = time.monotonic() + OUTAGE_SECONDS
        wait_until("ten minutes are over", lambda: time.monotonic() > end)
        failing.signal_ranks(1)
        assert healthy.reach(step) > step + OUTAGE_SECONDS / 10, "training continues"
    finally:
        operator.scale(1)
    failing.wait("attempt 2 runs", lambda s: s.get("attempt") == 2 and s.get("state") == "Running", 15)
    healthy.wait(
        "the agents reconnect", lambda s: s.get("readyPods") == 2 and s["internal"].get("highestStep", 0) > step
    )
    assert healthy.status()["attempt"] == 1 and (healthy.uids(), failing.uids()) == before
