"""Tests job classes and the resubmission of a failed job, with a real operator and API server."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster.commands import bind_command
from tests.support.kube_objects import job_class
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

STORE = {"path": "s3://shared/runs", "secretName": "keys", "s3": {"endpoint": "https://s3.example.com"}}


def set_class(job: LiveJob, **settings: Any) -> None:
    job.api.kubectl("apply", "-f", "-", stdin=job_class(job.namespace, **settings))


def submit(job: LiveJob, **spec: Any) -> str:
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": job.name}}
    body["spec"] = {"nodes": 2, "accelerator": "cpu", "command": ["python", "x.py"], **spec}
    python = bind_command(sys.executable, job.api.kubeconfig)
    return python("-m", "ciuic_cli", "run", "-d", "-n", job.namespace, "-f", "-", stdin=body).stderr


def apply_as_helm(job: LiveJob, **spec: Any) -> None:
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": job.name}}
    body["spec"] = {"nodes": 2, "command": ["python", "x.py"], **spec}
    options = ("-n", job.namespace, "--server-side", "--field-manager=helm")
    job.api.kubectl("apply", *options, "-f", "-", stdin=body)


async def test_job_keeps_its_class_and_its_spec_is_never_written(operator: OperatorProcess, job: LiveJob) -> None:
    template = {"spec": {"nodeSelector": {"gpu": "910b"}}}
    settings = {"accelerator": "ascend", "memory": {"shm": "8Gi"}, "network": {"rdma": {"mode": "HostNetwork"}}}
    set_class(job, checkpoint=STORE, image="shared:1", podTemplate=template, **settings)
    await operator.start()
    apply_as_helm(job, network={"rdma": {"mode": "Disabled"}})
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    assert job.body()["metadata"]["generation"] == 1 and job.status()["className"] == job.namespace

    set_class(job, checkpoint={"path": "pvc://other"}, image="shared:2")
    await operator.stop()
    job.kubectl("delete", "pod", "tiny-1-1")
    await operator.start()
    await job.wait_for_pods("tiny-0-0", "tiny-1-2")
    for pod in job.pods().values():
        spec = pod["spec"]
        trainer = pod["spec"]["containers"][0]
        config = json.loads(trainer["env"][-1]["value"])
        assert (trainer["image"], config["store"]["bucket"], config["accelerator"]) == ("shared:1", "shared", "ascend")
        assert spec["nodeSelector"] == {"gpu": "910b"} and '"sizeLimit": "8Gi"' in json.dumps(spec["volumes"])
        assert not spec.get("hostNetwork"), "a job may set a field to its default to override the class"

    with pytest.raises(AssertionError, match="className cannot be changed"):
        apply_as_helm(job, className="other")
    apply_as_helm(job, image="own:2", checkpoint={"keep": {"last": 5}})


async def test_job_waits_until_its_class_is_usable(operator: OperatorProcess, job: LiveJob) -> None:
    await operator.start()
    apply_as_helm(job, className="misspelled")
    await eventually("the name is refused", lambda: "there is no such" in job.status().get("message", ""))
    set_class(job, defaultFor=[], namespaces=["others"])
    apply_as_helm(job, className=job.namespace)
    await eventually("the namespace is refused", lambda: "may not use it" in job.status()["message"])
    assert not job.pods()
    set_class(job, defaultFor=[], namespaces=[job.namespace])
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")


async def test_submitting_a_fixed_script_retries_the_job(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import os, sys, time\nwhile not os.path.exists(sys.argv[0] + '.fail'): time.sleep(0.05)\nsys.exit(3)"
    )
    spec: dict[str, Any] = {"nodes": 1, "command": [sys.executable, str(script)], "watchdog": {"restarts": {"max": 0}}}
    pods = Pods(job, tmp_path, {}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    try:
        submit(job, **spec)
        await eventually("the script is known", lambda: job.status().get("internal", {}).get("knownScript"))
        (tmp_path / "train.py.fail").touch()
        await job.wait_for_status("the job fails", state="Failed")
        script.write_text("import time; time.sleep(3600)")
        assert "Retrying" in submit(job, **spec)
        await eventually(
            "the new code runs", lambda: "CodeChanged" in [w["reason"] for w in job.status().get("warnings", ())]
        )
    finally:
        kubelet.cancel()
        pods.stop()


def test_two_managers_can_each_mount_a_volume(job: LiveJob) -> None:
    for manager in ("platform", "team"):
        container = {"name": "trainer", "volumeMounts": [{"name": manager, "mountPath": f"/{manager}"}]}
        pod = {"containers": [container], "volumes": [{"name": manager, "emptyDir": {}}]}
        spec = {"nodes": 1, "command": ["true"], "podTemplate": {"spec": pod}}
        body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}, "spec": spec}
        options = ("-n", job.namespace, "--server-side", f"--field-manager={manager}")
        job.api.kubectl("apply", *options, "-f", "-", stdin=body)

    merged = job.body()["spec"]["podTemplate"]["spec"]
    assert {volume["name"] for volume in merged["volumes"]} == {"platform", "team"}
    assert {mount["name"] for mount in merged["containers"][0]["volumeMounts"]} == {"platform", "team"}
