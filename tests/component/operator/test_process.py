"""Tests of the operator process against a real API server, with its own RBAC permissions and fake agents."""

import asyncio
import json
import signal
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from ciuic_api.names import LABEL_LEADER, LEASE_NAME, LEASE_NAMESPACE
from ciuic_api.wire.messages import AgentState
from deepseekjob.cluster import kube
from deepseekjob.cluster.records import read_failures, read_history, read_ranks
from tests.support.fakes.chat_server import Reply, chat_server
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import RELEASE_NAMESPACE, OperatorProcess, operator_process
from tools.processes.waiting import eventually

SHORT_LEASE_SECONDS = "6"
BLOCKING_OPERATOR = """
import time
from ciuic_operator import process as entry_point

def block():
    print("blocking the loop", flush=True)
    time.sleep(3600)

entry_point.tune_garbage_collector = block
entry_point.main()
"""


async def test_job_starts_and_recovers_from_a_killed_rank(operator: OperatorProcess, job: LiveJob) -> None:
    await operator.start()
    await job.start()
    before = job.uids()
    assert job.states() == [AgentState.RUNNING] * 2
    owner = job.body()["metadata"]
    assert "finalizers" not in owner and "annotations" not in owner, "kubectl delete works with the operator down"
    assert owner["labels"] == {"ciuic.io/watchdog": "true"}
    for pod in job.pods().values():
        (reference,) = pod["metadata"]["ownerReferences"]
        assert reference["uid"] == owner["uid"] and reference["controller"] and not reference["blockOwnerDeletion"]
    job.agents["tiny-1-1"].lose_rank()
    status = await job.wait_for_status("a new attempt", state="Running", attempt=2)
    assert status["restarts"] == {"total": 1, "software": 1, "hardware": 0, "disruption": 0, "falsePositive": 0}
    assert status["failureHistory"][-1]["rank"] == 1
    assert job.uids() == before, "healthy pods stay"
    for agent in job.agents.values():
        attempts = [directive.attempt for directive in agent.directives]
        assert attempts == sorted(attempts) and agent.attempt == 2
    recorded = {"CreatingPods", "Training", "RankKilled"}
    await eventually("events follow", lambda: recorded <= {reason for reason, _ in job.events()})
    events = job.events()
    assert len(events) == len(set(events))
    code, metrics = operator.fetch("/metrics")
    assert code == 200 and "deepseekjob_agents_connected 2.0" in metrics
    assert f'deepseekjob_job_attempt{{name="tiny",namespace="{job.namespace}"}} 2.0' in metrics
    assert 'deepseekjob_restarts_total{class="software"} 1.0' in metrics
    assert operator.fetch("/healthz") == (200, "ok")
    cluster = kube.connect(job.api.kubeconfig, None, job.namespace)
    await eventually(
        "the ranks are recorded", lambda: (table := read_ranks(cluster, job.body())) and table.attempt == 2
    )
    await job.stop_agents()
    assert await operator.stop() == 0
    history = read_history(cluster, job.body())
    failures = read_failures(cluster, job.body())
    assert history is not None and [start.attempt for start in history.attempts] == [1, 2]
    assert failures is not None and [(incident.attempt, incident.rank) for incident in failures.incidents] == [(1, 1)]
    assert operator.logged_errors() == []


async def test_operator_restart_does_not_affect_a_running_job(operator: OperatorProcess, job: LiveJob) -> None:
    await operator.start()
    await job.start()
    before = job.uids()
    recorded = {name: len(agent.directives) for name, agent in job.agents.items()}
    for step, terminate in ((7, operator.kill), (9, operator.stop)):
        await terminate()
        for agent in job.agents.values():
            agent.step = step
        await operator.start()
        # This step appears only after both agents have reported.
        status = await job.wait_for_status("both agents are back", highestStep=step, readyPods=2)
        assert status["state"] == "Running" and status["attempt"] == 1 and status["restarts"]["total"] == 0
    assert job.uids() == before
    for name, agent in job.agents.items():
        assert agent.state is AgentState.RUNNING
        assert all(directive.run and directive.attempt == 1 for directive in agent.directives[recorded[name] :])
    # kubectl only accepts conditions of the current generation.
    edit = '{"spec": {"runPolicy": {"activeDeadlineSeconds": 86400}}}'
    await asyncio.to_thread(job.kubectl, "patch", "dsj/tiny", "--type=merge", "-p", edit)
    await job.wait_for_status("the spec edit is observed", observedGeneration=2)
    await asyncio.to_thread(job.kubectl, "wait", "dsj/tiny", "--for=condition=Running", "--timeout=30s")
    await job.stop_agents()


@pytest.mark.suite("components")
async def test_standby_takes_over_and_restarts_only_the_failed_job(
    operator: OperatorProcess, job: LiveJob, api: ApiServer, tmp_path: Path
) -> None:
    def list_leaders() -> list[str]:
        return api.kubectl("get", "pods", "-n", RELEASE_NAMESPACE, "-l", LABEL_LEADER, "-o", "name").split()

    api.run("create", "serviceaccount", "default", "-n", RELEASE_NAMESPACE)
    for name in ("first", "second"):
        api.kubectl("run", name, "--image=operator", "-n", RELEASE_NAMESPACE)
    healthy = LiveJob(api, f"{job.namespace}-healthy")
    api.create_namespace(healthy.namespace)
    with operator_process(operator.kubeconfig, tmp_path / "standby") as standby:
        standby.agent_server_port = operator.agent_server_port  # Only the leader listens, as behind the Service.
        await operator.start(CIUIC_POD_NAME="first")
        await asyncio.gather(
            standby.start(CIUIC_POD_NAME="second", CIUIC_POD_UID="other"), job.start(), healthy.start()
        )
        assert list_leaders() == ["pod/first"]
        await operator.kill()
        job.agents["tiny-1-1"].lose_rank()
        for agent in healthy.agents.values():
            agent.step = 9
        await job.wait_for_status("a new attempt", state="Running", attempt=2)
        status = await healthy.wait_for_status("both agents are back", highestStep=9, readyPods=2)
        assert (status["attempt"], status["restarts"]["total"], list_leaders()) == (1, 0, ["pod/second"])
        await asyncio.gather(job.stop_agents(), healthy.stop_agents())
    healthy.kubectl("delete", "dsj,pods", "--all", "--grace-period=0", "--force")


async def test_operator_pauses_while_the_api_server_is_frozen(
    operator: OperatorProcess, job: LiveJob, api: ApiServer
) -> None:
    await operator.start(CIUIC_LEASE_SECONDS=SHORT_LEASE_SECONDS)
    await job.start()
    before = job.uids()
    with api.frozen():
        job.agents["tiny-1-1"].lose_rank()
        await eventually("agents are refused", lambda: all("503" in agent.refusals for agent in job.agents.values()))
        assert {agent.attempt for agent in job.agents.values()} == {1}
        assert operator.fetch("/healthz") == (200, "ok") and not operator.is_leader()
    status = await job.wait_for_status("a new attempt", state="Running", attempt=2)
    assert status["restarts"]["total"] == 1 and job.uids() == before
    assert operator.log.count("acquired the leader Lease") == 1 and operator.logged_errors() == []
    await job.stop_agents()


async def test_alerts_reach_the_chat_and_are_not_repeated(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    receivers = [
        {"name": "oncall", "type": "webhook", "namespaces": ["*"]},
        {"name": "hanging", "type": "wecom", "language": "zh", "namespaces": ["*"]},
        {"name": "private", "type": "slack", "namespaces": ["other-*"]},
    ]
    settings = {"CIUIC_ALERT_RECEIVERS": json.dumps(receivers), "CIUIC_ALERTS_DIR": str(tmp_path)}
    async with chat_server() as chat:
        (tmp_path / "oncall").mkdir()
        (tmp_path / "oncall/url").write_text(f"{chat.url}/hook/0123456789abcdef")
        await operator.start(**settings)
        await job.start(alerts=[{"receiver": name} for name in ("oncall", "hanging", "missing", "private")])
        names = f"names missing, private, but namespace {job.namespace} may use only these receivers: hanging, oncall."
        await eventually(
            "the unknown receivers are reported",
            lambda: [m for r, m in job.events() if names in m and r == "SpecIgnored"],
        )

        def recorded() -> list[tuple[str, int]]:
            """Return the distinct alerts about restarts. A slow response can cause an alert to be sent twice."""
            alerts = [alert for got in chat.requests[before:] for alert in got.body["alerts"]]
            alerts = [alert for alert in alerts if alert["kind"] != "SpecIgnored"]
            return list(dict.fromkeys((alert["kind"], alert["attempt"]) for alert in alerts))

        before = 0
        job.agents["tiny-1-1"].lose_rank()
        await eventually("both alerts arrive", lambda: recorded() == [("Restarting", 2), ("Recovered", 2)])
        await operator.stop()
        before = len(chat.requests)
        await operator.start(**settings)
        job.agents["tiny-0-0"].lose_rank()
        await eventually("two more", lambda: len(recorded()) == 2)
        await operator.stop()
        assert recorded() == [("Restarting", 3), ("Recovered", 3)]
        alerts = [alert for got in chat.requests for alert in got.body["alerts"]]
        assert next(alert for alert in alerts if alert["kind"] == "Restarting")["rank"] == 1
        assert {got.path for got in chat.requests} == {"/hook/0123456789abcdef"}
    assert "Secret has no key `url`" in operator.log and "0123456789abcdef" not in operator.log
    assert operator.logged_errors() == []
    await job.stop_agents()


async def test_recreated_job_waits_for_old_pods(operator: OperatorProcess, job: LiveJob, api: ApiServer) -> None:
    """The job waits as long as the old pod's node exists and can finish terminating it."""
    await operator.start()
    await job.start()
    api.kubectl("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "Node", "metadata": {"name": "busy"}})
    job.bind("tiny-0-0", "busy")
    old = job.uids()
    job.kubectl("delete", "dsj", "tiny")
    job.apply()
    job.kubectl("delete", "pods", "--all", "--wait=false")
    status = await job.wait_for_status("it waits", reason="WaitingForPods")
    assert "tiny-0-0" in status["message"] and status["attempt"] == 0
    assert job.uids() == {"tiny-0-0": old["tiny-0-0"]}
    job.kubectl("delete", "pod", "tiny-0-0", "--grace-period=0", "--force")
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    assert not set(job.uids().values()) & set(old.values()), "no dying pod is adopted"
    await eventually("the old pods' agents are refused", lambda: set(job.agents["tiny-0-0"].refusals) & {"401", "403"})
    await job.stop_agents()
    api.kubectl("delete", "node", "busy")


@pytest.mark.suite("components")
async def test_recreated_job_does_not_wait_for_a_pod_on_a_deleted_node(operator: OperatorProcess, job: LiveJob) -> None:
    """The old pod can never terminate, and the next incarnation has a different name."""
    await operator.start()
    await job.start()
    job.bind("tiny-0-0", "gone")
    job.kubectl("delete", "dsj", "tiny")
    job.apply()
    job.kubectl("delete", "pods", "--all", "--wait=false")
    await eventually("both slots have a new pod", lambda: len(job.uids()) == 3)
    assert "tiny-0-0" in job.uids()
    await job.stop_agents()


async def test_estimated_cpu_request_gives_way_to_a_limit_range(
    operator: OperatorProcess, job: LiveJob, api: ApiServer
) -> None:
    await operator.start()
    limit = {"type": "Container", "default": {"cpu": "500m"}}
    body = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "small"}, "spec": {"limits": [limit]}}
    api.kubectl("create", "-n", job.namespace, "-f", "-", stdin=body)
    job.apply(accelerator="nvidia")
    await eventually("pods", lambda: len(job.pods()) == 2, pause=0.2)
    requests = job.kubectl("get", "pods", "-o", "jsonpath={.items[*].spec.containers[0].resources.requests.cpu}")
    assert requests.split() == ["500m", "500m"]


async def test_rejected_pods_are_reported_and_retried(operator: OperatorProcess, job: LiveJob, api: ApiServer) -> None:
    await operator.start()
    limit = {"type": "Container", "max": {"memory": "1Mi"}}
    body = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "tight"}, "spec": {"limits": [limit]}}
    api.kubectl("create", "-n", job.namespace, "-f", "-", stdin=body)
    greedy = {"name": "trainer", "resources": {"limits": {"memory": "2Gi"}}}
    job.apply(podTemplate={"spec": {"containers": [greedy]}})
    status = await job.wait_for_status("the rejection is reported", reason="PodConfigError", state="Pending")
    assert "maximum memory" in status["message"] and "tiny-0-" not in status["message"]

    def count_rejection_events() -> int:
        return [reason for reason, _ in job.events()].count("PodConfigError")

    await eventually("an event follows", count_rejection_events)
    job.kubectl("delete", "limitrange", "tight")
    await eventually("pods", lambda: len(job.pods()) == 2, pause=0.2)
    assert count_rejection_events() <= 2, "both pods at once, or one after the other"
    await job.wait_for_status("startup continues", reason="WaitingForPods")


async def test_only_pods_of_the_job_can_connect(operator: OperatorProcess, job: LiveJob) -> None:
    await operator.start()
    job.apply()
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    other_audience = job.agent("tiny-0-0", audience="deepseekjob/team/other/uid")
    forged = job.agent("tiny-0-0")
    forged.token = f"{forged.token[:-8]}AAAAAAAA"
    # A pod of the same namespace may ask for any audience; it is still not a pod of this job.
    stranger = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "stranger", "labels": job.pods()["tiny-0-0"]["metadata"]["labels"]},
        "spec": {"containers": [{"name": "x", "image": "x"}]},
    }
    job.api.kubectl("create", "-n", job.namespace, "-f", "-", stdin=stranger)
    right = job.agent("tiny-0-0")
    config = right.config
    audience = f"deepseekjob/{config.namespace}/{config.job}/{config.job_uid}"
    impostor = job.agent("tiny-0-0")
    impostor.token = job.kubectl(
        "create",
        "token",
        "default",
        f"--audience={audience}",
        "--bound-object-kind=Pod",
        "--bound-object-name=stranger",
    ).strip()
    for agent, code in ((other_audience, "401"), (forged, "401"), (impostor, "403")):
        agent.start()
        await eventually(f"refused with {code}", lambda agent=agent: agent.refusals)  # type: ignore[misc]
        assert set(agent.refusals) == {code} and not agent.directives
        await agent.stop()
    right.start()
    await eventually("the valid agent gets a directive", lambda: right.directives)
    await right.stop()
    assert operator.log.count("rejected agent") == 2, "logged once per client and reason; two share an address"
    assert forged.token not in operator.log


class TestLease:
    @pytest.mark.suite("components")
    async def test_a_second_release_is_refused_and_named(
        self, operator: OperatorProcess, job: LiveJob, account: Any, tmp_path: Any
    ) -> None:
        await operator.start()
        await job.start()
        other_release = {"CIUIC_RELEASE_NAMESPACE": "elsewhere", "CIUIC_POD_UID": "another"}
        with operator_process(account, tmp_path / "second", **other_release) as second:
            second.launch()
            assert await second.wait_for_exit() == 3
            assert f"release {RELEASE_NAMESPACE}/deepseekjob is already running in this cluster" in second.log
        assert job.status()["attempt"] == 1 and job.states() == [AgentState.RUNNING] * 2
        await job.stop_agents()

    async def test_a_successor_waits_and_takes_over(
        self, operator: OperatorProcess, account: Any, tmp_path: Any
    ) -> None:
        await operator.start()
        with operator_process(account, tmp_path / "second", CIUIC_POD_UID="another") as second:
            second.launch()
            await eventually("it waits", lambda: "waiting for the Lease" in second.log)
            assert second.fetch("/healthz")[0] == 200 and second.fetch("/readyz")[0] == 503
            assert await operator.stop() == 0
            await eventually("it takes over", lambda: second.fetch("/readyz")[0] == 200)
            expired = "has not renewed" in second.log
            not_released = "cannot release the Lease" in operator.log
            assert not_released or not expired, "a released Lease is available immediately"

    @pytest.mark.suite("components")
    async def test_hanging_chat_server_does_not_delay_the_lease_release(
        self, operator: OperatorProcess, job: LiveJob, api: ApiServer, tmp_path: Path
    ) -> None:
        (tmp_path / "oncall").mkdir()
        receivers = json.dumps([{"name": "oncall", "type": "webhook", "namespaces": ["*"]}])
        async with chat_server(Reply(status=429, headers={"Retry-After": "3600"}), Reply(hangs=True)) as chat:
            (tmp_path / "oncall/url").write_text(chat.url)
            await operator.start(CIUIC_ALERT_RECEIVERS=receivers, CIUIC_ALERTS_DIR=str(tmp_path))
            await job.start(alerts=[{"receiver": "oncall"}])
            job.agents["tiny-1-1"].lose_rank()
            await job.wait_for_status("a new attempt", state="Running", attempt=2)
            await eventually("the alert has to wait", lambda: len(chat.requests) == 1)
            stopping = asyncio.create_task(operator.stop())
            await eventually("the alert is sent during shutdown", lambda: len(chat.requests) == 2)
            holder = api.get("lease", "deepseekjob-operator", "-n", "kube-system")["spec"]["holderIdentity"]
            assert holder == "" or "cannot release the Lease" in operator.log
            assert await stopping == 0
        await job.stop_agents()

    @pytest.mark.suite("components")
    async def test_replaced_leader_does_not_act_and_leads_again_later(
        self, operator: OperatorProcess, job: LiveJob, account: Path, tmp_path: Path
    ) -> None:
        """The agents know only the first operator's port, so only that process could restart the failed rank."""
        await operator.start(CIUIC_LEASE_SECONDS=SHORT_LEASE_SECONDS)
        await job.start()
        assert operator.process is not None
        with operator_process(account, tmp_path / "second", CIUIC_POD_UID="another") as second:
            operator.process.send_signal(signal.SIGSTOP)
            try:
                second.launch()
                await eventually("the second process leads", second.is_leader)
                job.agents["tiny-1-1"].lose_rank()
            finally:
                operator.process.send_signal(signal.SIGCONT)
            await eventually("the first is a standby", lambda: "returning to standby" in operator.log)
            await eventually("the standby is ready", operator.is_ready)
            assert not operator.is_leader() and job.status()["restarts"]["total"] == 0
            assert {agent.attempt for agent in job.agents.values()} == {1}
            assert await second.stop() == 0
        await eventually("the agents get the next attempt", lambda: {a.attempt for a in job.agents.values()} == {2})
        await job.stop_agents()
        assert await operator.stop() == 0 and operator.logged_errors() == []

    @pytest.mark.suite("components")
    async def test_busy_loop_keeps_the_lease_until_it_counts_as_stalled(
        self, operator: OperatorProcess, api: ApiServer
    ) -> None:
        def read_renewal() -> str:
            return str(api.get("lease", LEASE_NAME, "-n", LEASE_NAMESPACE)["spec"]["renewTime"])

        operator.entry_point = ("-c", BLOCKING_OPERATOR)
        operator.launch(CIUIC_LEASE_SECONDS=SHORT_LEASE_SECONDS, **{REPORT_FILE_ENV: ""})
        await eventually("the loop is blocked", lambda: "blocking the loop" in operator.log)
        for _ in range(2):
            before = read_renewal()
            await eventually("the Lease is renewed", lambda before=before: read_renewal() != before, pause=0.3)  # type: ignore[misc]
        await operator.kill()
        operator.launch(CIUIC_STALL_SECONDS="3", **{REPORT_FILE_ENV: ""})
        assert await operator.wait_for_exit() == 1 and "has made no progress for 3 s" in operator.log
