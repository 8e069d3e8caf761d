"""Test that a job keeps training while the chart is upgraded, reinstalled or moved."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.conftest import RELEASE, RELEASE_NAMESPACE, VALUES, Apply, Operator
from tests.support import CHART
from tests.support.cluster.cleanup import make_namespace
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import REPORT_STEPS, TrainingJob, counting_forever, script, wait_until
from tests.support.fakes.chat_server import chat_server_in_thread
from tools.localcluster.layout import BRIDGE_IP

pytestmark = pytest.mark.suite("pods")


@pytest.fixture
def job(apply: Apply) -> TrainingJob:
    running = apply(script("through", REPORT_STEPS))
    running.wait_step(1)
    return running


def test_upgrade_keeps_jobs_running_and_adds_receivers(
    job: TrainingJob, helm: Command, kubectl: Command, operator: Operator
) -> None:
    def authority() -> str:
        where = ("-n", RELEASE_NAMESPACE, "-o", "jsonpath={.data}")
        return kubectl("get", "secret", f"{RELEASE}-agent-server-ca", *where).stdout

    uids = job.uids()
    before = authority()
    chart = (str(CHART), "-n", RELEASE_NAMESPACE, "--reuse-values")
    receiver = {"name": "oncall", "type": "wecom", "secretName": "oncall", "namespaces": ["*"]}
    with chat_server_in_thread(host=BRIDGE_IP) as chat:
        address = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "oncall"},
            "stringData": {"url": chat.url},
        }
        kubectl("apply", "-n", RELEASE_NAMESPACE, "-f", "-", stdin=address)
        helm("upgrade", RELEASE, *chart, "--set-json", f"alerts.receivers={json.dumps([receiver])}")
        operator.wait()
        assert authority() == before, "agents must still trust the CA"
        job.assert_untouched(uids)
        job.patch({"alerts": [{"receiver": "oncall"}]})
        job.signal_ranks(1)
        wait_until("the new receiver gets an alert", lambda: chat.requests, job.describe)
        assert "RankKilled" in chat.requests[0].body["markdown"]["content"]
    helm("upgrade", RELEASE, *chart, "--set-json", "alerts.receivers=[]")
    operator.wait()


def test_reinstall_keeps_jobs_running(job: TrainingJob, helm: Command, kubectl: Command, operator: Operator) -> None:
    uids = job.uids()
    helm("uninstall", RELEASE, "-n", RELEASE_NAMESPACE, "--wait")
    try:
        assert kubectl("get", "crd", "deepseekjobs.ciuic.io", check=False).returncode == 0
        assert job.status()["state"] == "Running" and job.uids() == uids
    finally:
        helm("install", RELEASE, str(CHART), "-n", RELEASE_NAMESPACE, "--set", VALUES, check=False)
        operator.wait()
    job.assert_untouched(uids)


OTHER_NAMESPACE = "deepseekjob-elsewhere"


@pytest.fixture
def moved(helm: Command, kubectl: Command, operator: Operator) -> Iterator[Operator]:
    """Move the release to another namespace for the duration of the test."""
    helm("uninstall", RELEASE, "-n", RELEASE_NAMESPACE, "--wait")
    make_namespace(kubectl, OTHER_NAMESPACE)
    try:
        helm("install", RELEASE, str(CHART), "-n", OTHER_NAMESPACE, "--take-ownership", "--set", VALUES)
        moved_operator = Operator(kubectl, OTHER_NAMESPACE)
        moved_operator.wait()
        yield moved_operator
    finally:
        helm("uninstall", RELEASE, "-n", OTHER_NAMESPACE, "--wait", check=False)
        kubectl("delete", "namespace", OTHER_NAMESPACE, "--wait=false")
        helm("install", RELEASE, str(CHART), "-n", RELEASE_NAMESPACE, "--take-ownership", "--set", VALUES)
        operator.wait()


def test_moved_release_reports_operator_mismatch(apply: Apply, run_name: str, request: pytest.FixtureRequest) -> None:
    """Agents keep the old address without a restart. Suspending and resuming moves them to the new operator."""
    job = apply(counting_forever("moves", run_name))
    job.wait_step(2)
    uids = job.uids()
    request.getfixturevalue("moved")
    mismatched = job.wait("the mismatch is reported", lambda status: bool(find_mismatch(status)))
    assert "Suspend and resume" in find_mismatch(mismatched)["remedy"]
    assert mismatched["attempt"] == 1 and mismatched["restarts"]["total"] == 0 and job.uids() == uids
    job.patch({"runPolicy": {"suspend": True}})
    job.wait_state("Suspended")
    job.patch({"runPolicy": {"suspend": False}})
    status = job.wait("it trains under the new one", lambda s: s.get("state") == "Running" and s["attempt"] == 2)
    assert status["checkpoints"]["restored"]["step"] >= mismatched["internal"].get("highestStep", 0), (
        "suspending must not lose steps"
    )
    assert status["readyPods"] == 2 and not find_mismatch(status)


def find_mismatch(status: dict[str, Any]) -> dict[str, Any]:
    return next((item for item in status.get("warnings", ()) if "another installation" in item["cause"]), {})
