"""Tests for quotas, sidecars, wrong clocks and orphans, with the real operator, API server and quota controller."""

import json
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from ciuic_agent.operator_client import OperatorClient
from ciuic_api.wire.agent_config import CA_BUNDLE_FILE
from ciuic_api.wire.messages import PeerHealth
from tests.support.fakes.agent import FakeAgent
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import add_node, run_process
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

SIDECAR = {"spec": {"containers": [{"name": "shipper", "image": "shipper"}]}}


@pytest.fixture(autouse=True)
async def stop_agents(job: LiveJob) -> AsyncIterator[None]:
    yield
    await job.stop_agents()


def run_pods(job: LiveJob, clock_offset: timedelta = timedelta()) -> None:
    """Put each pod on a node of its own and report its containers as running."""
    state = {"running": {"startedAt": f"{datetime.now(UTC) + clock_offset:%Y-%m-%dT%H:%M:%SZ}"}}
    common = {"image": "i", "imageID": "", "ready": True, "restartCount": 0, "state": state}
    for name, pod in job.pods().items():
        add_node(job.api, f"{job.namespace}-{name}", "rack")
        job.bind(name, f"{job.namespace}-{name}")
        containers = [{"name": container["name"], **common} for container in pod["spec"]["containers"]]
        status = {"status": {"phase": "Running", "containerStatuses": containers}}
        job.api.write("PATCH", f"/api/v1/namespaces/{job.namespace}/pods/{name}/status", status)


async def announce_exit(agent: FakeAgent, directory: Path) -> bool:
    (directory / "token").write_text(agent.token)
    (directory / CA_BUNDLE_FILE).write_text(agent.read_ca_bundle())
    return await OperatorClient(agent.config, directory / "token", agent.report, print).announce_exit(60)


@pytest.mark.time_scale(3)
async def test_lost_pod_is_replaced_despite_a_full_quota_and_a_wrong_clock(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager = Path(job.api.server_path).with_name("kube-controller-manager")
    flags = ["--controllers=resourcequota", "--leader-elect=false", "--secure-port=0"]
    with run_process([str(manager), f"--kubeconfig={job.api.kubeconfig}", *flags], tmp_path / "manager.log"):
        job.kubectl("create", "quota", "team", "--hard=pods=2")
        await operator.start()
        await eventually("the quota is counted", lambda: "used" in job.kubectl("get", "quota", "-o", "json"), pause=0.5)
        await job.start()
        run_pods(job, clock_offset=timedelta(hours=1))

        await job.agents["tiny-1-1"].stop()
        lost_at = time.monotonic()
        peer = job.agents["tiny-0-0"]
        report = peer.report

        def list_peers() -> tuple[PeerHealth]:
            return (PeerHealth(incarnation=1, unreachable_seconds=time.monotonic() - lost_at),)

        monkeypatch.setattr(peer, "report", lambda: msgspec.structs.replace(report(), peers=list_peers()))
        await eventually("it is replaced", lambda: len(pods := job.pods()) == 2 and "tiny-1-1" not in pods, pause=0.2)
        assert job.status()["failureHistory"][0]["reason"] == "PodLost"


@pytest.mark.time_scale(3)
async def test_orphaned_pod_is_deleted_and_its_sidecar_holds_it_only_until_the_agent_exits(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    await operator.start()
    await job.start(podTemplate=SIDECAR)
    run_pods(job)
    job.kubectl("delete", "dsj", job.name)
    for name in job.pods():  # This is what the garbage collector does for --cascade=orphan.
        job.kubectl("patch", "pod", name, "--type=merge", "-p", json.dumps({"metadata": {"ownerReferences": None}}))
    await eventually(
        "both terminate", lambda: all("deletionTimestamp" in pod["metadata"] for pod in job.pods().values()), pause=0.2
    )

    assert await announce_exit(job.agents["tiny-1-1"], tmp_path)
    await job.wait_for_pods("tiny-0-0")
    job.agents["tiny-0-0"].token = job.agents["tiny-0-0"].token[:-8] + "A" * 8
    assert not await announce_exit(job.agents["tiny-0-0"], tmp_path), "a forged token is refused"


async def test_request_for_small_snapshots_gives_way_to_the_minimum_of_a_limit_range(
    operator: OperatorProcess, job: LiveJob
) -> None:
    spec = {"limits": [{"type": "Container", "min": {"memory": "256Mi"}}]}
    body = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "team"}, "spec": spec}
    job.api.kubectl("apply", "-n", job.namespace, "-f", "-", stdin=body)
    await operator.start()
    job.apply(training={"steps": 10, "snapshots": {"sizeLimit": "16Mi"}}, checkpoint={"path": "s3://ckpt/runs"})
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    assert job.pods()["tiny-0-0"]["spec"]["containers"][0]["resources"]["requests"] == {"memory": "256Mi"}
