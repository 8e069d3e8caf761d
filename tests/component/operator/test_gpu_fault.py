"""Tests that an agent reports a GPU fault and the operator moves its pod. Only the NVIDIA driver is faked."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic_api.names import ANNOTATION_AVOID
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

NODES = {"tiny-0-0": "well", "tiny-1-1": "broken"}
FREE = "free"


@pytest.fixture
def nodes(api: ApiServer) -> Iterator[None]:
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    for name in (*NODES.values(), FREE):
        body = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status}
        api.kubectl("create", "-f", "-", stdin=body)
    yield
    api.kubectl("delete", "nodes", *NODES.values(), FREE)


@pytest.mark.suite("components")
@pytest.mark.usefixtures("nodes")
async def test_failed_gpu_is_blamed_for_a_rank_exit_in_another_pod(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    install_driver(tmp_path)
    (tmp_path / "rank.py").write_text("import signal\nsignal.pause()")
    # Each agent reads its own recording from its working directory.
    driver = {"LD_LIBRARY_PATH": str(tmp_path), "NVML_RECORDING": "recording"}
    pods = Pods(job, tmp_path, driver, tmp_path / "rank.py")
    await operator.start()
    job.apply(accelerator="nvidia")
    await job.wait_for_pods(*NODES)
    for pod, node in NODES.items():
        job.bind(pod, node)
        (tmp_path / pod).mkdir()
        set_driver_state(tmp_path / pod, "0 0")
    try:
        pods.start()
        await job.wait_for_status("it runs", state="Running", attempt=1)
        set_driver_state(tmp_path / "tiny-1-1", "0 95")
        expected = {"reason": "GpuFault"}
        await eventually(
            "the fault is reported",
            lambda: [c for c in job.status().get("warnings", ()) if expected.items() <= c.items()],
        )
        (rank,) = await eventually("a rank is running", pods.agents["tiny-0-0"].ranks)
        os.kill(rank, signal.SIGKILL)
        status = await job.wait_for_status("a new attempt", attempt=2)
        failure = status["failureHistory"][-1]
        assert (failure["reason"], failure["slot"], failure["node"]) == ("GpuFault", 1, "broken"), failure
        assert "XID 95" in failure["cause"] and status["restarts"]["hardware"] == 1
        await eventually("the pod is replaced", lambda: "tiny-1-2" in job.pods())
        assert job.pods()["tiny-1-2"]["metadata"]["annotations"][ANNOTATION_AVOID] == "broken"
    finally:
        pods.stop()
        print(pods.log())
