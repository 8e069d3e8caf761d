"""Helpers that define, inspect and disrupt a DeepSeekJob on a real cluster."""

import copy
import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from ciuic_api.stored_status import unpack_status
from tests.support import FAKE_TRAINER, WORKLOADS
from tests.support.cluster.ranks import Ranks
from tools.processes.api_client import ApiReader, reader
from tools.processes.waiting import GUARD_SECONDS, compute_pause_seconds
from tools.python_environment import cache_directory

T = TypeVar("T")

CACHE = cache_directory()

S3_ENDPOINT = "http://10.88.0.1:7070"
S3_BUCKET = "ckpt"
S3_KEY = "deepseek"
S3_SECRET = "deepseek-secret"
SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3"},
    "stringData": {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": S3_SECRET},
}
STORE = {
    "path": f"s3://{S3_BUCKET}/e2e",
    "secretName": "s3",
    "s3": {"endpoint": S3_ENDPOINT, "region": "us-east-1", "pathStyle": True},
}
STEPS = 40
"""This many steps let the tiny model learn and leave time to interrupt it."""
ENDLESS_STEPS = 100_000
"""No test runs for this many steps."""
COUNTING = WORKLOADS / "counting.py"
RANK = WORKLOADS / "rank.py"
REPORT_STEPS = """
import itertools, time
from ciuic import progress
for step in itertools.count(int(time.time() * 10) % 10**9):
    progress.step(step)
    time.sleep(0.2)
"""
"""This script needs no PyTorch. Its steps follow the clock, so each attempt makes progress and is not a crash loop."""
SCRIPTS = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "metadata": {"name": "scripts"},
    "data": {script.name: script.read_text() for script in (COUNTING, FAKE_TRAINER, RANK)},
}


def kubeconfig() -> Path:
    """Return the path in KUBECONFIG, or the local cluster's kubeconfig if it is unset."""
    return Path(os.environ.get("KUBECONFIG") or CACHE / "run" / "admin.conf")


class Kubectl(Protocol):
    def __call__(self, *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True) -> Any: ...


class Timeout(AssertionError):
    """A wait timed out. The message includes the last observed state."""


def wait_until(
    description: str, poll: Callable[[], T | None], describe: Callable[[], str] = str, seconds: float = GUARD_SECONDS
) -> T:
    """Poll a condition up to four times per second and return its first truthy value."""
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        result = poll()
        if result:
            return result
        if time.monotonic() > deadline:
            raise Timeout(f"Timed out after {seconds:.0f} s waiting for: {description}\n{describe()}")
        time.sleep(compute_pause_seconds(started, 0.25))


@dataclass
class Run:
    """Losses parsed from a job's logs, keyed by (attempt, step), and the keys that were logged twice."""

    losses: dict[tuple[int, int], float]
    evaluations: dict[int, float]
    repeats: list[tuple[int, int]]

    def by_step(self) -> dict[int, float]:
        """Return each step's loss from the latest attempt that completed it."""
        return {step: self.losses[attempt, step] for attempt, step in sorted(self.losses)}


class Reference(NamedTuple):
    """The results of a job that ran without faults."""

    run: Run
    status: dict[str, Any]
    run_name: str


@dataclass
class TrainingJob:
    kubectl: Kubectl
    namespace: str
    name: str
    saved_logs: dict[str, str]
    """Saved logs by pod name, including those of deleted pods."""

    @property
    def _reader(self) -> ApiReader:
        return reader(kubeconfig())

    def get(self) -> dict[str, Any]:
        return self._reader.job(self.namespace, self.name)

    def status(self) -> dict[str, Any]:
        """Return the status, or an empty one while it has only the CRD's default."""
        status: dict[str, Any] = unpack_status(self.get().get("status") or {})
        return {} if status == {"observedGeneration": 0} else status

    def describe(self) -> str:
        pods = self.kubectl("get", "pods", "-n", self.namespace, "-o", "wide", check=False).stdout
        events = "\n".join(f"{reason}: {note}" for reason, note in self.events())
        return f"status: {json.dumps(self.status(), indent=1)}\n{pods}\n{events}\n{self.tail()}"

    def tail(self) -> str:
        selector = f"ciuic.io/job={self.name}"
        arguments = ("logs", "-n", self.namespace, "-l", selector, "--tail=25", "--prefix")
        return str(self.kubectl(*arguments, check=False).stdout)

    def wait(
        self, description: str, predicate: Callable[[dict[str, Any]], Any], seconds: float = GUARD_SECONDS
    ) -> dict[str, Any]:
        """Wait until the status satisfies a predicate. Fail immediately if the job finishes first."""

        def poll() -> dict[str, Any]:
            status = self.status()
            if status and predicate(status):
                return status
            if status.get("state") in ("Failed", "Complete"):
                raise Timeout(f"ended as {status['state']} before: {description}\n{self.describe()}")
            return {}

        return wait_until(description, poll, self.describe, seconds)

    def wait_state(self, state: str) -> dict[str, Any]:
        return self.wait(f"state {state}", lambda status: status.get("state") == state)

    def wait_reason(self, reason: str) -> dict[str, Any]:
        return self.wait(f"reason {reason}", lambda status: status.get("reason") == reason)

    def wait_committed(self, step: int) -> dict[str, Any]:
        def is_committed(status: dict[str, Any]) -> bool:
            return int((status.get("checkpoints", {}).get("lastCommitted") or {}).get("step", 0)) >= step

        return self.wait(f"step {step} is in S3", is_committed)

    def wait_step(self, step: int) -> dict[str, Any]:
        return self.wait(f"step {step}", lambda status: int(status.get("internal", {}).get("highestStep") or 0) >= step)

    def pods(self) -> dict[int, dict[str, Any]]:
        """Return the newest non-terminating pod of each slot, excluding spares."""
        selector = f"ciuic.io/job={self.name}"
        result = self._reader.pods(self.namespace, selector)
        active = [pod for pod in result if "deletionTimestamp" not in pod["metadata"]]
        active.sort(key=lambda pod: int(pod["metadata"]["labels"]["ciuic.io/incarnation"]))
        by_slot = {pod["metadata"]["labels"]["ciuic.io/slot"]: pod for pod in active}
        return {int(slot): pod for slot, pod in by_slot.items() if slot != "spare"}

    def uids(self) -> dict[int, str]:
        return {slot: pod["metadata"]["uid"] for slot, pod in self.pods().items()}

    def assert_untouched(self, uids: dict[int, str]) -> None:
        """Assert that the agents of these pods have reconnected and that nothing was restarted."""
        # Any later step must have been reported to the current operator.
        known = self.status()["internal"].get("highestStep", 0)

        def has_progressed(status: dict[str, Any]) -> bool:
            return bool(status["internal"].get("highestStep", 0) > known and status["readyPods"] == len(uids))

        status = self.wait("agents report new steps", has_progressed)
        assert status["attempt"] == 1 and status["restarts"]["total"] == 0 and self.uids() == uids

    def pod_name(self, slot: int) -> str:
        return str(self.pods()[slot]["metadata"]["name"])

    def wait_container_started(self, slot: int) -> str:
        """Wait until the kubelet reports that a slot's trainer container has started, and return the pod's name.

        Agents report faster than kubelets, so a job can be Running while requests for logs and exec are still refused.
        """

        def poll() -> str:
            pod = self.pods().get(slot, {})
            containers = pod.get("status", {}).get("containerStatuses", [])
            started = any(each["name"] == "trainer" and "waiting" not in each["state"] for each in containers)
            return str(pod["metadata"]["name"]) if started else ""

        return wait_until(f"the container of slot {slot} has started", poll, self.describe)

    def log(self, slot: int = 0) -> str:
        pod = self.wait_container_started(slot)
        return str(self.kubectl("logs", pod, "-n", self.namespace, "-c", "trainer").stdout)

    def execute(self, slot: int, *command: str) -> str:
        pod = self.wait_container_started(slot)
        return str(self.kubectl("exec", "-n", self.namespace, pod, "-c", "trainer", "--", *command).stdout)

    def ranks(self, slot: int) -> Ranks:
        """Wait until a slot has a pod and return a handle to its ranks."""
        pod = wait_until(f"slot {slot} has a pod", lambda: self.uids().get(slot, ""), self.describe)
        return Ranks(pod, self.describe)

    def reach(self, step: int, slot: int = 0, signal: str | None = None) -> int:
        """Wait until a slot's rank completes `step`, optionally signal it, and return its current step."""
        return self.ranks(slot).reach(step, signal)

    def pause_ranks(self, step: int, slot: int = 0) -> int:
        """Stop one rank at or shortly after `step`, which blocks the others in their next collective."""
        return self.reach(step, slot, "SIGSTOP")

    def resume_ranks(self, slot: int = 0) -> None:
        self.signal_ranks(slot, "SIGCONT")

    def signal_ranks(self, slot: int, signal: str = "SIGKILL") -> None:
        self.ranks(slot).send(signal)

    def delete_pod(self, slot: int, grace_seconds: int | None = None) -> str:
        name = self.pod_name(slot)
        self.save_logs(name)
        grace = [] if grace_seconds is None else [f"--grace-period={grace_seconds}"]
        self.kubectl("delete", "pod", name, "-n", self.namespace, "--wait=false", *grace)
        return name

    def save_logs(self, pod: str) -> None:
        self.saved_logs[pod] = self.kubectl("logs", pod, "-n", self.namespace, "-c", "trainer", check=False).stdout

    def delete(self, wait: bool = True) -> None:
        self.kubectl("delete", "dsj", self.name, "-n", self.namespace, f"--wait={str(wait).lower()}")

    def patch(self, spec: dict[str, Any], check: bool = True) -> Any:
        body = json.dumps({"spec": spec})
        return self.kubectl("patch", "dsj", self.name, "-n", self.namespace, "--type=merge", "-p", body, check=check)

    def all_events(self) -> list[tuple[str, str]]:
        """Wait for the job's Completed event and return all of its events."""
        return wait_until("its last event", lambda: result if "Completed" in dict(result := self.events()) else [])

    def events(self) -> list[tuple[str, str]]:
        """Return (reason, message) for each of the job's events, oldest first."""
        job_events = [
            event
            for event in self._reader.events(self.namespace)
            if _get_involved_object(event).get("name") == self.name
        ]
        job_events.sort(key=lambda event: int(event["metadata"]["resourceVersion"]))  # Timestamps are too coarse.
        return [(event["reason"], event.get("note") or event.get("message") or "") for event in job_events]

    def run(self) -> Run:
        """Return rank 0's losses from all of its pods, once the log has caught up with the status."""
        last = int(self.status().get("internal", {}).get("highestStep") or 0)

        def read_complete_log() -> Run | None:
            result = self._parse_logs()
            return result if last in result.by_step() else None

        return wait_until(f"step {last} in the log", read_complete_log, self.describe)

    def _parse_logs(self) -> Run:
        selector = f"ciuic.io/job={self.name},ciuic.io/slot=0"
        names = self.kubectl("get", "pods", "-n", self.namespace, "-l", selector, "-o", "name").stdout.split()
        for name in names:
            self.save_logs(name.removeprefix("pod/"))
        run = Run(losses={}, evaluations={}, repeats=[])
        for text in self.saved_logs.values():
            for line in text.splitlines():
                _parse_log_line(line, run)
        return run


def _get_involved_object(event: dict[str, Any]) -> dict[str, Any]:
    return dict(event.get("regarding") or event.get("involvedObject") or {})


def _parse_log_line(line: str, run: Run) -> None:
    start = line.find("{")
    if start < 0 or '"step"' not in line:
        return
    try:
        record = json.loads(line[start:])
    except ValueError:
        return
    if record.get("kind") == "eval":
        run.evaluations[record["step"]] = record["loss"]
    if record.get("kind") != "step":
        return
    key = (record["attempt"], record["step"])
    if key in run.losses:
        run.repeats.append(key)
    run.losses[key] = record["loss"]


def restarts(software: int = 0, disruption: int = 0, hardware: int = 0) -> dict[str, int]:
    """Return the expected value of `status.restarts`."""
    total = software + disruption + hardware
    return {"total": total, "software": software, "hardware": hardware, "disruption": disruption, "falsePositive": 0}


def tiny(name: str, run: str, steps: int = STEPS, **changes: Any) -> dict[str, Any]:
    """Build a two-pod job for the tiny model, with a snapshot every 2 steps and a checkpoint every 10."""
    spec: dict[str, Any] = {
        "nodes": 2,
        "accelerator": "cpu",
        "training": {
            "steps": steps,
            "eval": {"everySteps": 20, "batches": 2},
            "trackers": ["JsonStdout"],
            "checkpointEverySteps": 10,
            "snapshots": {"everySteps": 2},
        },
        "checkpoint": checkpoint(run),
        "memory": {"shm": "256Mi"},
    }
    return job(name, merge(spec, changes))


def checkpoint(run: str) -> dict[str, Any]:
    return {**copy.deepcopy(STORE), "run": run}


def fake_training(name: str, run: str, program: str, steps: int = STEPS, **changes: Any) -> dict[str, Any]:
    """Build a job in which a `program` from the ConfigMap, with its arguments, takes the place of the built-in
    trainer."""
    mounts = [{"name": "scripts", "mountPath": "/scripts"}]
    container = {"name": "trainer", "volumeMounts": mounts, "workingDir": "/scripts"}
    volume = {"name": "scripts", "configMap": {"name": "scripts"}}
    spec: dict[str, Any] = {
        "nodes": 2,
        "accelerator": "cpu",
        "training": {"steps": steps, "checkpointEverySteps": 10, "snapshots": {"everySteps": 2, "sizeLimit": "16Mi"}},
        "env": [{"name": "FAKE_TRAINER", "value": program}],
        "checkpoint": checkpoint(run),
        "memory": {"shm": "64Mi"},
        "podTemplate": {"spec": {"volumes": [volume], "containers": [container]}},
    }
    return job(name, merge(spec, changes))


def counting(name: str, run: str, steps: int = STEPS, holds: Sequence[int] = (), **changes: Any) -> dict[str, Any]:
    """Build a job that runs the lightweight `counting.py`. Rank 0 stops itself after each step in `holds`."""
    return fake_training(name, run, " ".join([COUNTING.name, *map(str, holds)]), steps, **changes)


def counting_forever(name: str, run: str) -> dict[str, Any]:
    """Build a counting job that does not finish.

    It saves only when it is stopped, because checkpoints use the most CPU time.
    """
    intervals = {"checkpointEverySteps": ENDLESS_STEPS, "snapshots": {"everySteps": ENDLESS_STEPS}}
    return counting(name, run, steps=ENDLESS_STEPS, training=intervals)


def script(name: str, code: str, nodes: int = 2, **changes: Any) -> dict[str, Any]:
    """Build a job that runs inline Python code, for tests that need no training."""
    spec = {"nodes": nodes, "accelerator": "cpu", "command": ["python", "-u", "-c", code], "memory": {"shm": "64Mi"}}
    return job(name, merge(spec, changes))


def job(name: str, spec: dict[str, Any]) -> dict[str, Any]:
    labels = {"ciuic.io/watchdog": "true"}
    return {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": name, "labels": labels},
        "spec": spec,
    }


def merge(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Recursively merge `changes` into a copy of `base`. A value of None removes the key."""
    result = dict(base)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, dict) and isinstance(result.get(key), dict):
            result[key] = merge(result[key], value)
        else:
            result[key] = value
    return result
