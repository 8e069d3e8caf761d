"""Flags nodes in each monitor's format, with the real API server, operator, agents and store.

Scheduling is imitated.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from ciuic_api.names import ANNOTATION_AVOID
from tests.support import ROOT
from tests.support.fakes.chat_server import chat_server_in_thread
from tests.support.node_signals import (
    ASCEND_ANNOTATIONS,
    DEVICE_RESOURCE,
    FLAGS,
    HEALTHY,
    TERMINATION,
    Flag,
    encode_presets,
)
from tests.support.processes.live_job import LiveJob
from tools.processes import api_server
from tools.processes.api_client import reader
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess, grant
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

SCRIPT = ROOT / "tests/support/workloads/saving_counter.py"
NODES = ("gpu-a", "gpu-b", "gpu-c", "gpu-d")
"""The job needs two nodes for a move. The two presets about devices each leave one node excluded."""


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Start an API server that keeps the health of a pod's devices, which older versions drop by default."""
    flags = ("--feature-gates=ResourceHealthStatus=true",)
    with api_server.running(tmp_path_factory.mktemp("api"), flags=flags) as server:
        yield server


@pytest.fixture(scope="module")
def account(api: ApiServer) -> Path:
    return grant(api)


def set_flag(job: LiveJob, node: str, flag: Flag) -> None:
    """Replace the state of a node, of its ConfigMap and of the devices of its pods."""
    core = reader(job.api.kubeconfig).core
    body = flag.build_node(node)
    config_map = flag.build_config_map(node)
    core.patch_node_status(node, [{"op": "add", "path": "/status/conditions", "value": body["status"]["conditions"]}])
    labels = {"op": "add", "path": "/metadata/labels", "value": body["metadata"]["labels"]}
    core.patch_node(node, [labels, {"op": "add", "path": "/spec", "value": body["spec"]}])
    core.replace_namespaced_config_map(config_map["metadata"]["name"], "kube-system", config_map)
    if flag.gpu_health != HEALTHY.gpu_health:
        container = flag.build_container_status() | {"image": "", "imageID": "", "ready": True, "restartCount": 0}
        for name, pod in job.pods().items():
            if pod["spec"].get("nodeName") == node:
                core.patch_namespaced_pod_status(name, job.namespace, {"status": {"containerStatuses": [container]}})


async def schedule_pods(job: LiveJob) -> None:
    """Bind each pod to an empty node that it does not exclude, and give it NPUs as Ascend's device plugin would."""
    core = reader(job.api.kubeconfig).core
    while True:
        pods = job.pods()
        free = [node for node in NODES if all(pod["spec"].get("nodeName") != node for pod in pods.values())]
        for name, pod in pods.items():
            excluded = pod["metadata"]["annotations"].get(ANNOTATION_AVOID, "").split(",")
            node = next((node for node in free if node not in excluded), None)
            if "nodeName" in pod["spec"]:
                continue
            if node is None:  # The operator then replaces a spare that avoids a node whose flag has just cleared.
                job.mark_unschedulable(name)
            else:
                core.patch_namespaced_pod(name, job.namespace, {"metadata": {"annotations": ASCEND_ANNOTATIONS}})
                job.bind(name, node)
                free.remove(node)
        await asyncio.sleep(0.5)


@pytest.fixture
async def s3(api: ApiServer, job: LiveJob, tmp_path: Path) -> AsyncIterator[S3Server]:
    items = [build(node) for node in NODES for build in (HEALTHY.build_node, HEALTHY.build_config_map)]
    objects = {"apiVersion": "v1", "kind": "List", "items": items}
    api.kubectl("create", "-f", "-", stdin=objects)
    for node in NODES:  # The API server has tainted the new nodes as not ready.
        set_flag(job, node, HEALTHY)
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    pods.has_scheduler = True
    tasks = [asyncio.create_task(pods.run()), asyncio.create_task(schedule_pods(job))]
    yield s3
    for task in tasks:
        task.cancel()
    pods.stop()
    s3.stop()
    api.kubectl("delete", "-f", "-", stdin=objects)
    print(job.status(), pods.log())


def read_steps(log: Path) -> list[int]:
    return [int(line) for line in log.read_text().split("\n")[:-1]] if log.exists() else []


async def wait_for_training(job: LiveJob, log: Path, attempt: int) -> None:
    await job.wait_for_status(f"attempt {attempt} runs", state="Running", attempt=attempt)
    steps = len(read_steps(log))
    await eventually("it completes steps", lambda: len(read_steps(log)) > steps + 10, pause=0.2)
    await eventually("it accepts requests", lambda: job.status().get("checkpoints", {}).get("saves"), pause=0.2)


def get_node(job: LiveJob) -> str:
    (pod,) = [pod for pod in job.pods().values() if "deletionTimestamp" not in pod["metadata"]]
    return str(pod["spec"]["nodeName"])


@pytest.mark.timeout(1800)
async def test_flagged_nodes_are_left_without_a_lost_step_unless_all_are_flagged(
    operator: OperatorProcess, job: LiveJob, s3: S3Server, tmp_path: Path
) -> None:
    log = tmp_path / "steps"
    (tmp_path / "oncall").mkdir()
    with chat_server_in_thread() as chat:
        (tmp_path / "oncall/url").write_text(chat.url)
        await operator.start(
            CIUIC_NODE_SIGNALS=encode_presets(),
            CIUIC_MIN_SIGNAL_SECONDS="1",
            CIUIC_MAX_MOVING_PODS="100",
            CIUIC_ALERT_RECEIVERS=json.dumps([{"name": "oncall", "type": "webhook", "namespaces": ["*"]}]),
            CIUIC_ALERTS_DIR=str(tmp_path),
        )
        store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
        trainer = {"name": "trainer", "resources": {"limits": {DEVICE_RESOURCE: "2"}}}
        job.apply(
            podTemplate={"spec": {"containers": [trainer]}},
            nodes=1,
            command=[sys.executable, str(SCRIPT), str(log)],
            checkpoint={"directory": str(tmp_path / "output"), **store},
            alerts=[{"receiver": "oncall"}],
        )
        await wait_for_training(job, log, attempt=1)

        # The job's node is flagged last and cleared first, so it is never the only flagged node.
        uids = job.uids()
        used = get_node(job)
        for node in sorted(NODES, key=lambda node: node == used):
            set_flag(job, node, FLAGS[0])
        await eventually("an alert blames the monitor", lambda: "Too many nodes" in str(chat.requests), pause=0.2)
        await wait_for_training(job, log, attempt=1)
        assert job.uids() == uids and not job.status().get("excludedNodes")
        for node in sorted(NODES, key=lambda node: node != used):
            set_flag(job, node, HEALTHY)

        for attempt, flag in enumerate(reversed((TERMINATION, *FLAGS)), start=2):
            node = get_node(job)
            set_flag(job, node, flag)
            await wait_for_training(job, log, attempt)
            status = job.status()
            assert get_node(job) != node, flag.preset
            assert flag.text in status["failureHistory"][-1]["cause"], status["failureHistory"][-1]
            assert status["progress"]["lostSteps"] == 0, flag.preset
            set_flag(job, node, HEALTHY)

    steps = read_steps(log)
    assert steps == list(range(1, len(steps) + 1))
    assert not operator.logged_errors()
