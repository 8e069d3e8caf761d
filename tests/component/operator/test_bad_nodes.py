"""Tests that a verdict about a node reaches later jobs, with a real operator, API server and CLI."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from ciuic_api.wire.messages import GpuFault
from tests.support.cli_apps import app
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

GOOD, BAD, FREE = NODES = ("verdict-good", "verdict-bad", "verdict-free")
PREFERENCE = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [BAD]}]}
AVOIDS_BAD_NODE = {
    "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": PREFERENCE}]}
}


@pytest.fixture
def other_namespace(api: ApiServer, job: LiveJob) -> Iterator[str]:
    """Create the nodes and the namespace of a second tenant."""
    name = f"{job.namespace}-other"
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    items = [
        *({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}, "status": status} for node in NODES),
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": name}},
    ]
    api.kubectl("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": items})
    yield name
    api.kubectl("delete", "nodes", *NODES)
    api.kubectl("delete", "dsj,pods", "--all", "-n", name, "--grace-period=0", "--force")


def run_nodes_command(kubeconfig: Path, *arguments: str) -> Result:
    return CliRunner().invoke(app, ["nodes", *arguments, "--kubeconfig", str(kubeconfig)])


def list_verdicts(api: ApiServer) -> list[dict[str, str]]:
    return list(json.loads(run_nodes_command(api.kubeconfig, "list", BAD, "-o", "json").stdout)["verdicts"])


async def get_affinity_of_new_job(job: LiveJob) -> object:
    job.apply(nodes=1)
    (pod,) = (await eventually("the job has a pod", job.pods)).values()
    return pod["spec"].get("affinity")


def write_tenant_kubeconfig(job: LiveJob, path: Path) -> Path:
    """Write the kubeconfig of a user who may do everything in the job's namespace."""
    job.kubectl(
        "create", "rolebinding", "owner", "--clusterrole=cluster-admin", f"--serviceaccount={job.namespace}:default"
    )
    config = json.loads(job.api.kubeconfig.read_text())
    config["users"][0]["user"] = {"token": job.kubectl("create", "token", "default").strip()}
    path.write_text(json.dumps(config))
    return path


async def test_verdict_reaches_later_jobs_and_follows_the_administrator(
    api: ApiServer, operator: OperatorProcess, job: LiveJob, other_namespace: str, tmp_path: Path
) -> None:
    tenant = write_tenant_kubeconfig(job, tmp_path / "tenant.kubeconfig")
    operator.environment["CIUIC_WATCH_NAMESPACES"] = f"{job.namespace},{other_namespace}"
    await operator.start()
    job.apply(accelerator="nvidia")
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    for pod, node in (("tiny-0-0", GOOD), ("tiny-1-1", BAD)):
        job.bind(pod, node)
        job.set_phase(pod, "Running")
    job.agents = {name: job.agent(name) for name in job.pods()}
    job.agents["tiny-1-1"].gpu_faults = (GpuFault(gpu=0, xid=79),)
    try:
        for agent in job.agents.values():
            agent.start()
        (verdict,) = await eventually("the verdict is stored", lambda: list_verdicts(api), pause=0.2)
        own_view = run_nodes_command(tenant, "-n", job.namespace).stdout
        # The agents stay until the job is gone, because a lost pod would be another verdict.
        job.kubectl("delete", "dsj", job.name)
    finally:
        await job.stop_agents()
    assert set(verdict) == {"node", "problem", "namespace", "at"} and verdict["namespace"] == job.namespace
    assert f'node="{BAD}",problem="{verdict["problem"]}"}} 1.0' in operator.fetch("/metrics")[1]

    assert "Excluded nodes" in own_view and BAD in own_view
    assert "ask a cluster administrator" in str(run_nodes_command(tenant, "confirm", BAD).exception)

    unaffected = LiveJob(api, other_namespace, "before")
    assert await get_affinity_of_new_job(LiveJob(api, job.namespace, "later")) == AVOIDS_BAD_NODE
    assert await get_affinity_of_new_job(unaffected) is None
    pods_before = unaffected.uids()

    await operator.kill()
    assert run_nodes_command(api.kubeconfig, "confirm", BAD).exit_code == 0
    assert "all namespaces" in run_nodes_command(api.kubeconfig, "list", BAD).stdout
    await operator.start()
    assert await get_affinity_of_new_job(LiveJob(api, other_namespace, "confirmed")) == AVOIDS_BAD_NODE

    assert run_nodes_command(api.kubeconfig, "clear", BAD).exit_code == 0
    await eventually("the operator has read the change", lambda: BAD not in operator.fetch("/metrics")[1], pause=0.5)
    assert await get_affinity_of_new_job(LiveJob(api, job.namespace, "cleared")) is None
    assert list_verdicts(api) == [] and unaffected.uids() == pods_before
    assert "there is no verdict" in str(run_nodes_command(api.kubeconfig, "clear", BAD).exception)
