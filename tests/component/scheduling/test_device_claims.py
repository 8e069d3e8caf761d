"""GPUs from DRA claims, with the real API server, claim controller and scheduler.

The test publishes a driver's devices.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.component.scheduling.placement import list_nodes
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import add_node, create_objects, run_kube_scheduler, run_process
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

GPUS = "gpu.nvidia.com"
CHANNELS = "compute-domain.nvidia.com"
CLASSES = {GPUS: GPUS, "large": GPUS, "compute-domain-default-channel.nvidia.com": CHANNELS}
"""The driver that each device class selects."""


def build_object(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    directory = tmp_path_factory.mktemp("claims")
    with api_server.running(directory) as api, run_kube_scheduler(api, directory):
        for name, driver in CLASSES.items():
            selectors = [{"cel": {"expression": f"device.driver == '{driver}'"}}]
            create_objects(api, build_object("DeviceClass", name, selectors=selectors))
        binary = str(Path(api.server_path).with_name("kube-controller-manager"))
        flags = [f"--kubeconfig={api.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        with run_process([binary, *flags, "--controllers=resourceclaim-controller"], directory / "controllers.log"):
            yield api


def add_gpu_node(api: ApiServer, name: str) -> None:
    add_node(api, name, rack="a")
    for driver, count in ((GPUS, 2), (CHANNELS, 1)):
        pool = {"name": name, "generation": 1, "resourceSliceCount": 1}
        devices = [{"name": f"device-{index}"} for index in range(count)]
        fields = {"driver": driver, "nodeName": name, "pool": pool, "devices": devices}
        create_objects(api, build_object("ResourceSlice", f"{name}-{driver}", **fields))


def add_template(api: ApiServer, name: str, device_class: str, count: int) -> None:
    requests = [{"name": "devices", "exactly": {"deviceClassName": device_class, "count": count}}]
    create_objects(api, build_object("ResourceClaimTemplate", name, spec={"devices": {"requests": requests}}))


def submit(api: ApiServer, name: str, *templates: str, ranks: int = 2) -> LiveJob:
    pod = {
        "resourceClaims": [{"name": item, "resourceClaimTemplateName": item} for item in templates],
        "containers": [{"name": "trainer", "resources": {"claims": [{"name": item} for item in templates]}}],
    }
    job = LiveJob(api, "default", name)
    job.apply(accelerator="nvidia", ranksPerNode=ranks, podTemplate={"spec": pod})
    return job


def get_resources(job: LiveJob) -> dict[str, Any]:
    return dict(next(iter(job.pods().values()))["spec"]["containers"][0]["resources"])


async def wait_for_message(job: LiveJob, text: str) -> dict[str, Any]:
    await eventually(f"the status says {text!r}", lambda: text in job.status().get("message", ""), pause=0.2)
    print(f"{job.name}: {job.status()['message']}")
    return job.status()


async def test_pods_get_their_gpus_from_claims(api: ApiServer, operator: OperatorProcess) -> None:
    add_gpu_node(api, "first")
    add_template(api, "domain", "compute-domain-default-channel.nvidia.com", 1)
    await operator.start()
    job = submit(api, "claimed", "gpus", "domain")
    status = await wait_for_message(job, "ResourceClaimTemplate gpus for a claim in spec.podTemplate does not exist")
    assert status["reason"] == "PodConfigError" and not job.pods()

    add_template(api, "gpus", "large", 2)
    status = await wait_for_message(job, "cannot allocate all claims")
    assert "kubectl get resourceslices" in status["problem"]["remedy"]
    assert "limits" not in get_resources(job) and get_resources(job)["requests"]["cpu"] == "4"
    add_gpu_node(api, "second")
    await eventually("both pods have nodes", lambda: list_nodes(job) == {"first", "second"}, pause=0.2)
    results = [claim["status"]["allocation"]["devices"]["results"] for claim in api.get("resourceclaims")["items"]]
    assert sorted(device["driver"] for devices in results for device in devices) == [CHANNELS] * 2 + [GPUS] * 4

    await operator.kill()
    await operator.start()
    lost = next(iter(job.pods()))
    job.kubectl("delete", "pod", lost, "--grace-period=0", "--force")
    await eventually("the replacement gets the devices", lambda: list_nodes(job) == {"first", "second"}, pause=0.2)
    assert lost not in job.pods()

    plugin = submit(api, "plugin", "domain")
    await wait_for_message(plugin, "Insufficient nvidia.com/gpu")
    assert get_resources(plugin)["limits"] == {"nvidia.com/gpu": "2"}
    await wait_for_message(submit(api, "short", "gpus", ranks=4), "asks for 2 accelerators, but ranksPerNode is 4")
