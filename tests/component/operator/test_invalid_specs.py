"""Invalid and hostile specs, sent through a real API server to the operator process."""

import json
from pathlib import Path

from tests.support.processes.live_job import LiveJob
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually


async def test_operator_survives_a_hostile_job_and_reports_a_template_typo(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    hostile = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": "hostile", "annotations": {"kopf.zalando.org/last-handled-configuration": "not JSON"}},
        "spec": {"nodes": 1, "command": ["true"], "podTemplate": {"spec": {"ballast": "NESTED"}}},
    }
    manifest = tmp_path / "hostile.json"
    manifest.write_text(json.dumps(hostile).replace('"NESTED"', "[" * 9900 + "]" * 9900))
    job.kubectl("create", "-f", str(manifest))
    try:
        await operator.start()
        job.kubectl("wait", "dsj/hostile", "--for=jsonpath={.status.reason}=InvalidSpec", "--timeout=60s")
    finally:
        job.kubectl("delete", "dsj/hostile")

    job.apply(podTemplate={"spec": {"nodeSelecter": {"a": "b"}}})
    status = await job.wait_for_status("the typo is reported", reason="InvalidSpec")
    assert "spec.podTemplate.spec.nodeSelecter" in status["message"]
    assert not job.pods()

    job.apply(podTemplate={"spec": {"nodeSelector": {"a": "b"}}})
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    assert job.pods()["tiny-0-0"]["spec"]["nodeSelector"] == {"a": "b"}
    assert operator.logged_errors() == []


async def test_spec_cannot_forge_a_log_entry(operator: OperatorProcess, job: LiveJob) -> None:
    job.apply(podTemplate={"spec": {"a\nforged\r\x1b[2J": 1}})
    await operator.start()
    await eventually("the field is logged", lambda: "is an unknown field" in operator.log)
    assert "a\n    forged\\r\\x1b[2J" in operator.log


async def test_edit_whose_pods_are_invalid_does_not_stop_the_job(operator: OperatorProcess, job: LiveJob) -> None:
    def mount(name: str, *volumes: str) -> None:
        container = {"name": "trainer", "volumeMounts": [{"name": name, "mountPath": "/data"}]}
        spec = {"containers": [container], "volumes": [{"name": volume, "emptyDir": {}} for volume in volumes]}
        job.apply(podTemplate={"spec": spec})

    async def expect_refusal(name: str) -> None:
        def is_reported() -> bool:
            warnings = [warning for warning in job.status().get("warnings", ()) if warning["reason"] == "SpecIgnored"]
            return "The last edit is not applied" in str(warnings) and f'Not found: "{name}"' in str(warnings)

        await eventually("the API server's cause is reported", is_reported)
        assert job.uids() == pods and job.status()["attempt"] == 1

    await operator.start()
    await job.start()
    pods = job.uids()
    try:
        # The old pods fill the quota. That must neither hide an invalid edit nor block a valid one.
        job.kubectl("create", "quota", "full", "--hard=pods=2")
        usage = json.dumps({"status": {"hard": {"pods": "2"}, "used": {"pods": "2"}}})
        job.kubectl("patch", "quota/full", "--subresource=status", "--type=merge", "-p", usage)
        mount("first")
        await expect_refusal("first")
        await operator.kill()  # The next operator has only the record.
        mount("second")
        await operator.start()
        await expect_refusal("second")

        mount("data", "data")
        await eventually("the old pods are deleted", lambda: not job.pods().keys() & pods.keys())
        assert "ignoring the result of a dry run" in operator.log
    finally:
        await job.stop_agents()
