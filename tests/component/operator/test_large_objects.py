"""The largest pods and jobs that a tenant can store, sent through a real API server."""

import pytest

from tests.support.attacks import objects
from tests.support.processes.live_job import LiveJob
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually


@pytest.mark.suite("components")
async def test_large_job_is_listed_watched_and_deleted(operator: OperatorProcess, job: LiveJob) -> None:
    objects.create_object(job.api, job.namespace, objects.build_job_with_many_labels(job.name))
    await operator.start()
    status = await job.wait_for_status("the labels are refused", reason="InvalidSpec")
    assert "metadata.labels" in status["message"] and not job.pods()

    job.kubectl("delete", "dsj", job.name)
    await eventually("the deletion is seen", lambda: "the job was deleted" in operator.log)
    objects.create_object(job.api, job.namespace, objects.build_job(job.name, args=["<" * 60_000]))
    await job.wait_for_pods("tiny-0-0")
    assert operator.logged_errors() == []


@pytest.mark.suite("soak")
async def test_memory_does_not_grow_with_the_number_of_large_objects(operator: OperatorProcess, job: LiveJob) -> None:
    await operator.start()
    idle_mib = operator.read_peak_memory_mib()
    await operator.stop()
    for number in range(24):
        objects.create_object(job.api, job.namespace, objects.build_large_pod(f"large-{number}"))
    for number in range(10):
        objects.create_object(job.api, job.namespace, objects.build_job_with_many_values(f"values-{number}"))
    job.apply()
    await operator.start()
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    await eventually("every large job is refused", lambda: operator.log.count(": InvalidSpec") >= 10, 240)
    print(f"idle: {idle_mib} MiB, peak: {operator.read_peak_memory_mib()} MiB")
    assert operator.read_peak_memory_mib() - idle_mib < 200, "the pods alone have 180 MiB, and the decoded jobs 300 MiB"
