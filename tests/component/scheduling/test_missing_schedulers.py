"""Schedulers that are installed late or not at all. Their CRDs are stand-ins, and the test plays the scheduler."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from ciuic_api.names import Resource
from ciuic_api.schedulers.kueue import KUEUE, LABEL_QUEUE, RESOURCE_FLAVORS
from ciuic_api.schedulers.volcano import VOLCANO
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import create_objects
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server.running(tmp_path_factory.mktemp("api")) as server:
        yield server


def build_crd(resource: Resource, kind: str, scope: str = "Namespaced") -> dict[str, Any]:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": resource.version, "served": True, "storage": True, "subresources": {"status": {}}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{resource.plural}.{resource.group}"},
        "spec": {
            "group": resource.group,
            "scope": scope,
            "names": {"plural": resource.plural, "kind": kind},
            "versions": [version | {"schema": schema}],
        },
    }


async def test_job_waits_for_its_schedulers_and_returns_its_quota(api: ApiServer, operator: OperatorProcess) -> None:
    async def wait_for_message(job: LiveJob, text: str) -> str:
        await eventually(text, lambda: text in job.status().get("message", ""), pause=0.2)
        return str(job.status()["reason"])

    def write_status(**status: Any) -> None:
        patch = json.dumps({"status": status})
        api.kubectl("patch", "workload", name, "--subresource=status", "--type=merge", "-p", patch)

    await operator.start()
    native = LiveJob(api, "default", "native")
    job = LiveJob(api, "default", labels={LABEL_QUEUE: "team-a"})
    native.apply(scheduling={"gangScheduler": "Kubernetes"})
    job.apply(scheduling={"gangScheduler": "Volcano"})
    assert await wait_for_message(native, "this cluster has no PodGroups") == "SchedulerUnavailable"
    assert await wait_for_message(job, "install Kueue") == "SchedulerUnavailable"

    create_objects(api, build_crd(KUEUE.resource, "Workload"), build_crd(RESOURCE_FLAVORS, "ResourceFlavor", "Cluster"))
    await wait_for_message(job, "install Volcano")
    create_objects(api, build_crd(VOLCANO.resource, "PodGroup"))
    assert await wait_for_message(job, "Waiting in queue team-a") == "Queued"
    assert not job.pods()

    name = api.get("workloads")["items"][0]["metadata"]["name"]
    flavor = {"metadata": {"name": "spot"}, "spec": {"nodeLabels": {"pool": "spot"}}}
    create_objects(api, {"apiVersion": RESOURCE_FLAVORS.api_version, "kind": "ResourceFlavor", **flavor})
    conditions = [{"type": kind, "status": "True"} for kind in ("QuotaReserved", "Admitted")]
    write_status(conditions=conditions, admission={"podSetAssignments": [{"flavors": {"cpu": "spot"}, "count": 2}]})
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    pod = job.pods()["tiny-1-1"]
    assert (pod["spec"]["nodeSelector"], pod["spec"]["schedulerName"]) == ({"pool": "spot"}, "volcano")
    assert pod["metadata"]["annotations"]["scheduling.k8s.io/group-name"] == name
    assert pod["metadata"]["labels"]["ciuic.io/quota-index"] == "1" and LABEL_QUEUE not in pod["metadata"]["labels"]
    assert api.get("podgroup", name)["spec"]["minMember"] == 2

    write_status(conditions=[*conditions, {"type": "Evicted", "status": "True", "reason": "Preempted", "message": "x"}])
    await job.wait_for_status("it is queued again", state="Suspended", reason="Queued")
    status = api.get("workload", name)["status"]
    assert "admission" not in status and not job.pods()
    assert {c["type"] for c in status["conditions"] if c["status"] == "True"} == {"Evicted", "Requeued"}
    await eventually("the PodGroup is deleted", lambda: not api.get("podgroups")["items"], pause=0.5)
