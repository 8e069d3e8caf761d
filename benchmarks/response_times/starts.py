"""Times the start of Python with the hook, and the start of a job in real pods."""

import json
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from kubernetes.client import ApiException

from benchmarks.cluster import kubectl
from benchmarks.response_times.inputs import create_namespace
from benchmarks.response_times.timing import PYTHON, Checkout, Row, Timing, repeat
from tests.support.cluster import jobs
from tools.localcluster.builds import IMAGES
from tools.processes.api_client import reader

JOB_START = "`kubectl apply` to the first output"
HOOKED_START = "Python's start with the hook"
RANK_START = f"{HOOKED_START}, as a rank"
HOOKED_STARTS = """
import json, resource, statistics, time
from pathlib import Path
from tests.support.processes.hooked import HookedAttempt

attempt = HookedAttempt(Path.cwd())

def measure(**variables):
    started_at, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
    attempt.run("pass", **variables)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.monotonic() - started_at, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

for variables in ({}, {"LOCAL_RANK": "0"}, {"PYTHONPATH": ""}):
    print(json.dumps([statistics.median(times) for times in zip(*(measure(**variables) for _ in range(9)))]))
"""
"""It runs in the measured checkout, because the hook needs an attempt's directory of its own version."""
ANNOUNCE = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
print("started at", time.time(), flush=True)
time.sleep(600)
"""
"""The pods of the local cluster have the clock of the host."""


def time_python_start(checkout: Checkout) -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as directory:
        output = checkout.run([*PYTHON, HOOKED_STARTS], Path(directory))
        client = repeat(partial(checkout.time, [*PYTHON, "from deepseekjob import Client; Client()"], Path(directory)))
    helper, rank, bare = (Timing(*json.loads(line)) for line in output.splitlines())
    yield Row("Python: the import and `Client()`", "", client, "Python alone", bare)
    yield Row(HOOKED_START, "", helper, "Python alone", bare)
    yield Row(RANK_START, "", rank, "Python alone", bare)


def time_job_start(pods: int) -> Row:
    command = ["python", "-u", "-c", ANNOUNCE]
    container = {"name": "trainer", "image": IMAGES["trainer"].name, "command": command}
    template = {"spec": {"restartPolicy": "Never", "containers": [container]}}
    spec = {"parallelism": pods, "completions": pods, "template": template}
    plain = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "start"}, "spec": spec}
    with create_namespace() as namespace:
        ours = repeat(partial(_time_first_output, namespace, jobs.script("start", ANNOUNCE, nodes=pods), pods))
        theirs = repeat(partial(_time_first_output, namespace, plain, pods))
    return Row(JOB_START, f"{pods} pod{'s' * (pods > 1)}", ours, "A plain Job", theirs)


def _time_first_output(namespace: str, job: dict[str, Any], pods: int) -> Timing:
    api = reader(jobs.kubeconfig())

    def read_start_times() -> list[float] | None:
        times: list[float] = []
        for pod in api.pods(namespace, ""):
            with suppress(ApiException):  # The container has not started yet.
                log = api.core.read_namespaced_pod_log(pod["metadata"]["name"], namespace, container="trainer")
                times += map(float, re.findall(r"started at ([\d.]+)", log or ""))
        return times if len(times) == pods else None

    applied_at = time.time()
    kubectl("apply", "-n", namespace, "-f", "-", stdin=job)
    started_at = max(jobs.wait_until("each pod has printed its line", read_start_times))
    kubectl("delete", "-n", namespace, "-f", "-", "--timeout=60s", stdin=job)
    jobs.wait_until("the pods are gone", lambda: not api.pods(namespace, ""))
    return Timing(started_at - applied_at)
