"""One DeepSeekJob on the real cluster, as a test sees it: apply, wait, look, break. Used by the e2e tests."""

import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from tests.support import WORKLOADS
from tests.support.cluster.ranks import Ranks
from tests.support.processes.api_client import ApiReader, reader
from tests.support.waiting import GUARD_SECONDS
from tools.python_environment import cache_folder

T = TypeVar("T")

CACHE = cache_folder()

S3_ENDPOINT = "http://10.88.0.1:7070"
S3_BUCKET = "ckpt"
S3_KEY, S3_SECRET = "deepseek", "deepseek-secret"
SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3"},
    "stringData": {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": S3_SECRET},
}
STEPS = 40
"""Enough for the tiny model to learn, and to be interrupted."""
COUNTING = WORKLOADS / "counting.py"
RANK = WORKLOADS / "rank.py"
SCRIPTS = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "metadata": {"name": "scripts"},
    "data": {script.name: script.read_text() for script in (COUNTING, RANK)},
}


def kubeconfig() -> Path:
    """KUBECONFIG, else the local cluster's."""
    return Path(os.environ.get("KUBECONFIG") or CACHE / "run" / "admin.conf")


class Kubectl(Protocol):
    def __call__(self, *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True) -> Any: ...


class Timeout(AssertionError):
    """A condition that did not come true; says what was seen last."""


def wait_until(
    what: str, look: Callable[[], T | None], describe: Callable[[], str] = str, seconds: float = GUARD_SECONDS
) -> T:
    """The first true value of `look`, asked four times a second."""
    deadline = time.monotonic() + seconds
    while True:
        found = look()
        if found:
            return found
        if time.monotonic() > deadline:
            raise Timeout(f"not within {seconds:.0f} s: {what}\n{describe()}")
        time.sleep(0.25)


@dataclass
class Run:
    """What `losses` reads from the logs: per attempt and step the exact loss, and how often each pair was logged."""

    losses: dict[tuple[int, int], float]
    evaluations: dict[int, float]
    repeats: list[tuple[int, int]]

    def by_step(self) -> dict[int, float]:
        """The loss of each step in the attempt that counts: the newest that made it."""
        return {step: self.losses[attempt, step] for attempt, step in sorted(self.losses)}


class Reference(NamedTuple):
    """A job that nothing happened to."""

    run: Run
    status: dict[str, Any]
    run_name: str


@dataclass
class TrainingJob:
    kubectl: Kubectl
    namespace: str
    name: str
    logs_kept: dict[str, str]
    """Of pods that were deleted on the way, kept by `keep_logs`."""

    @property
    def _reader(self) -> ApiReader:
        return reader(kubeconfig())

    def get(self) -> dict[str, Any]:
        return self._reader.job(self.namespace, self.name)

    def status(self) -> dict[str, Any]:
        return dict(self.get().get("status") or {})

    def describe(self) -> str:
        pods = self.kubectl("get", "pods", "-n", self.namespace, "-o", "wide", check=False).stdout
        events = "\n".join(f"{reason}: {note}" for reason, note in self.events())
        return f"status: {json.dumps(self.status(), indent=1)}\n{pods}\n{events}\n{self.tail()}"

    def tail(self) -> str:
        selector = f"ciuic.io/job={self.name}"
        arguments = ("logs", "-n", self.namespace, "-l", selector, "--tail=25", "--prefix")
        return str(self.kubectl(*arguments, check=False).stdout)

    def wait(self, what: str, holds: Callable[[dict[str, Any]], Any], seconds: float = GUARD_SECONDS) -> dict[str, Any]:
        """Until the status holds; fails early when the job ended otherwise."""

        def look() -> dict[str, Any]:
            status = self.status()
            if status and holds(status):
                return status
            if status.get("state") in ("Failed", "Complete"):
                raise Timeout(f"ended as {status['state']} before: {what}\n{self.describe()}")
            return {}

        return wait_until(what, look, self.describe, seconds)

    def wait_state(self, state: str) -> dict[str, Any]:
        return self.wait(f"state {state}", lambda status: status.get("state") == state)

    def wait_reason(self, reason: str) -> dict[str, Any]:
        return self.wait(f"reason {reason}", lambda status: status.get("reason") == reason)

    def wait_committed(self, step: int) -> dict[str, Any]:
        def holds(status: dict[str, Any]) -> bool:
            return int((status.get("checkpoints", {}).get("lastCommitted") or {}).get("step", 0)) >= step

        return self.wait(f"step {step} is in S3", holds)

    def wait_step(self, step: int) -> dict[str, Any]:
        return self.wait(f"step {step}", lambda status: int(status.get("progress", {}).get("highestStep") or 0) >= step)

    def pods(self) -> dict[int, dict[str, Any]]:
        """By slot, the newest that is not being deleted; spares have none."""
        selector = f"ciuic.io/job={self.name}"
        found = self._reader.pods(self.namespace, selector)
        living = [pod for pod in found if "deletionTimestamp" not in pod["metadata"]]
        living.sort(key=lambda pod: int(pod["metadata"]["labels"]["ciuic.io/incarnation"]))
        by_slot = {pod["metadata"]["labels"]["ciuic.io/slot"]: pod for pod in living}
        return {int(slot): pod for slot, pod in by_slot.items() if slot != "spare"}

    def uids(self) -> dict[int, str]:
        return {slot: pod["metadata"]["uid"] for slot, pod in self.pods().items()}

    def pod_name(self, slot: int) -> str:
        return str(self.pods()[slot]["metadata"]["name"])

    def execute(self, slot: int, *command: str) -> str:
        return str(
            self.kubectl("exec", "-n", self.namespace, self.pod_name(slot), "-c", "trainer", "--", *command).stdout
        )

    def ranks(self, slot: int) -> Ranks:
        """Those in the pod that the slot has now, or gets within a minute."""
        pod = wait_until(f"slot {slot} has a pod", lambda: self.uids().get(slot, ""), self.describe)
        return Ranks(pod, self.describe)

    def reach(self, step: int, slot: int = 0, signal: str | None = None) -> int:
        """Until the rank of a slot has completed `step`; sends it a signal there. Returns the step it is at."""
        return self.ranks(slot).reach(step, signal)

    def hold(self, step: int, slot: int = 0) -> int:
        """All ranks stand still after `step`, or a little later, until `go_on` or a restart: one that is stopped holds the
        others in the next collective."""
        return self.reach(step, slot, "SIGSTOP")

    def go_on(self, slot: int = 0) -> None:
        self.signal_ranks(slot, "SIGCONT")

    def signal_ranks(self, slot: int, signal: str = "SIGKILL") -> None:
        self.ranks(slot).send(signal)

    def delete_pod(self, slot: int, grace_seconds: int | None = None) -> str:
        name = self.pod_name(slot)
        self.keep_logs(name)
        grace = [] if grace_seconds is None else [f"--grace-period={grace_seconds}"]
        self.kubectl("delete", "pod", name, "-n", self.namespace, "--wait=false", *grace)
        return name

    def keep_logs(self, pod: str) -> None:
        self.logs_kept[pod] = self.kubectl("logs", pod, "-n", self.namespace, "-c", "trainer", check=False).stdout

    def delete(self, wait: bool = True) -> None:
        self.kubectl("delete", "dsj", self.name, "-n", self.namespace, f"--wait={str(wait).lower()}")

    def patch(self, spec: dict[str, Any], check: bool = True) -> Any:
        body = json.dumps({"spec": spec})
        return self.kubectl("patch", "dsj", self.name, "-n", self.namespace, "--type=merge", "-p", body, check=check)

    def all_events(self) -> list[tuple[str, str]]:
        """Of a job that is complete, which the last of them says."""
        return wait_until("its last event", lambda: found if "Completed" in dict(found := self.events()) else [])

    def events(self) -> list[tuple[str, str]]:
        """(reason, message) of the job's events, oldest first."""
        mine = [event for event in self._reader.events(self.namespace) if _regards(event).get("name") == self.name]
        mine.sort(key=lambda event: int(event["metadata"]["resourceVersion"]))  # finer than its time
        return [(event["reason"], event.get("note") or event.get("message") or "") for event in mine]

    def run(self) -> Run:
        """All that rank 0 logged in JSON, in every pod of slot 0 that there was. The log may be behind the status."""
        last = int(self.status().get("progress", {}).get("highestStep") or 0)

        def whole() -> Run | None:
            found = self._logged()
            return found if last in found.by_step() else None

        return wait_until(f"step {last} in the log", whole, self.describe)

    def _logged(self) -> Run:
        selector = f"ciuic.io/job={self.name},ciuic.io/slot=0"
        names = self.kubectl("get", "pods", "-n", self.namespace, "-l", selector, "-o", "name").stdout.split()
        for name in names:
            self.keep_logs(name.removeprefix("pod/"))
        run = Run(losses={}, evaluations={}, repeats=[])
        for text in self.logs_kept.values():
            for line in text.splitlines():
                _read(line, run)
        return run


def _regards(event: dict[str, Any]) -> dict[str, Any]:
    return dict(event.get("regarding") or event.get("involvedObject") or {})


def _read(line: str, run: Run) -> None:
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


def restarts(software: int = 0, disruption: int = 0) -> dict[str, int]:
    """As the status has them."""
    total = software + disruption
    return {"total": total, "software": software, "hardware": 0, "disruption": disruption, "falsePositive": 0}


def tiny(name: str, run: str, steps: int = STEPS, **changes: Any) -> dict[str, Any]:
    """The tiny model on two pods of one rank: memory copies every 2 steps, S3 every 10."""
    spec: dict[str, Any] = {
        "nodes": 2,
        "accelerator": "cpu",
        "training": {"steps": steps, "eval": {"everySteps": 20, "batches": 2}},
        "checkpoint": checkpoint(run),
        "memory": {"shm": "256Mi"},
    }
    return job(name, merge(spec, changes))


def checkpoint(run: str) -> dict[str, Any]:
    return {
        "path": f"s3://{S3_BUCKET}/e2e",
        "run": run,
        "secretName": "s3",
        "s3": {"endpoint": S3_ENDPOINT, "region": "us-east-1", "pathStyle": True},
        "everySteps": 10,
        "memory": {"everySteps": 2},
    }


def counting(name: str, run: str, steps: int = STEPS, holds: Sequence[int] = (), **changes: Any) -> dict[str, Any]:
    """`counting.py` in place of the tiny model: the same steps and checkpoints, and hardly any work. After the steps `holds` rank 0
    stands still by itself."""
    container = {"name": "trainer", "volumeMounts": [{"name": "scripts", "mountPath": "/scripts"}]}
    volume = {"name": "scripts", "configMap": {"name": "scripts"}}
    spec: dict[str, Any] = {
        "nodes": 2,
        "accelerator": "cpu",
        "command": ["python", "-u", f"/scripts/{COUNTING.name}", *map(str, (steps, *holds))],
        "checkpoint": merge(checkpoint(run), {"memory": {"sizeLimit": "16Mi"}}),
        "memory": {"shm": "64Mi"},
        "podTemplate": {"spec": {"volumes": [volume], "containers": [container]}},
    }
    return job(name, merge(spec, changes))


def script(name: str, code: str, nodes: int = 2, **changes: Any) -> dict[str, Any]:
    """An own script: starts in a second, for what is not about training."""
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
    """`changes` over `base`, maps merged, None removes."""
    result = dict(base)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, dict) and isinstance(result.get(key), dict):
            result[key] = merge(result[key], value)
        else:
            result[key] = value
    return result
