"""A pod template for scheduling tests, and where its pods were placed."""

from tests.support.processes.live_job import LiveJob

TEMPLATE = {"spec": {"containers": [{"name": "trainer", "resources": {"limits": {"example.com/gpu": 1}}}]}}


def list_nodes(job: LiveJob) -> set[str]:
    return {pod["spec"]["nodeName"] for pod in job.pods().values() if "nodeName" in pod["spec"]}
