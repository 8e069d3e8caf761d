"""The most expensive objects that a tenant can store in the API server, and functions that store them.

An object has at most 1.5 MiB in etcd. Two kinds of content grow on the way to the operator: JSON escapes "<" in a pod
as six bytes, and a small value such as `[]` takes 25 times its size when Python decodes it.
"""

import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ciuic_api import API_VERSION, KIND, PLURAL, names
from tools.processes.api_server import ApiServer

Json = dict[str, Any]
OBJECT_BYTES = 1_300_000
CASE_FOLDING_PATTERN = "(?i)" + "[B-\U0001e942]" * 100
"""Compiling this pattern folds the case of 12 million code points."""


def build_large_pod(name: str) -> Json:
    """Build a pod that has a job's label, is never scheduled, and takes 7.8 MB as JSON."""
    container = {"name": "c", "image": "none", "env": [{"name": "X", "value": "<" * OBJECT_BYTES}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {names.LABEL_JOB: "none"}},
        "spec": {"schedulingGates": [{"name": "never"}], "containers": [container]},
    }


def build_job(name: str, labels: dict[str, str] | None = None, **spec: Any) -> Json:
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": name, "labels": labels or {}},
        "spec": {"nodes": 1, "accelerator": "cpu", "command": ["true"], **spec},
    }


def build_job_with_many_values(name: str) -> Json:
    """Build a job that takes about 30 MiB when it is decoded."""
    return build_job(name, podTemplate={"spec": {"ballast": [[]] * (OBJECT_BYTES // 3)}})


def build_job_with_many_labels(name: str) -> Json:
    return build_job(name, {f"{'a' * 250}/{number:063}": "b" * 63 for number in range(1500)})


def build_job_with_largest_template(name: str) -> Json:
    """Build a valid job whose template is just within the limits, so that all of it is validated."""
    variables = [{"name": f"V{number}", "value": "x"} for number in range(128)]
    tolerations = [{"key": f"k{number}"} for number in range(3500)]
    pod_spec = {"containers": [{"name": names.CONTAINER, "env": variables}], "tolerations": tolerations}
    return build_job(name, podTemplate={"spec": pod_spec})


def build_job_with_slow_patterns(name: str) -> Json:
    """Build a job with the most log rules. The patterns contain its name, so that no cache helps."""
    patterns = [f"{CASE_FOLDING_PATTERN}{name[-4:]}{number}" for number in range(32)]
    rules = [
        {"name": f"r{number}", "pattern": patterns[number], "stopPattern": patterns[~number], "expectWithinSeconds": 60}
        for number in range(16)
    ]
    return build_job(name, watchdog={"logRules": rules})


JOB_BUILDERS: tuple[Callable[[str], Json], ...] = (
    build_job_with_many_values,
    build_job_with_many_labels,
    build_job_with_largest_template,
    build_job_with_slow_patterns,
)


def create_object(api: ApiServer, namespace: str, body: Json) -> None:
    """Create a pod or a job. Unlike `kubectl apply`, this neither copies the object to an annotation nor escapes it."""
    path = f"/apis/{API_VERSION}/namespaces/{namespace}/{PLURAL}"
    if body["kind"] == "Pod":
        path = f"/api/v1/namespaces/{namespace}/pods"
    api.kubectl("create", "--raw", path, "-f", "-", stdin=body)


def create_large_objects(api: ApiServer, namespace: str, pods: int, jobs_per_kind: int) -> list[str]:
    """Create large pods and every kind of expensive job. Return the names of the jobs."""
    for number in range(pods):
        create_object(api, namespace, build_large_pod(f"large-{number}"))
    job_names = []
    for number, build in enumerate(JOB_BUILDERS * jobs_per_kind):
        job_names.append(f"hostile-{number}")
        create_object(api, namespace, build(job_names[-1]))
    return job_names


@contextmanager
def editing_jobs(api: ApiServer, namespace: str, job_names: list[str]) -> Iterator[None]:
    """Edit the jobs in turn, without a pause, until the context ends."""
    stop = threading.Event()

    def edit() -> None:
        for number, name in enumerate(itertools.cycle(job_names)):
            if stop.is_set():
                return
            patch = f'{{"metadata": {{"annotations": {{"edit": "{number}"}}}}}}'
            api.run("patch", "dsj", name, "-n", namespace, "--type=merge", "-p", patch)

    thread = threading.Thread(target=edit)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
