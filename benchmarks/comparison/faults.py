"""Takes one job through its faults and times each recovery from outside, in the same way for every scheme.

The first pod runs on the first node and hosts the rendezvous. Faults hit the second pod, halfway between two saves of
the script. A job that does not recover is replaced by a new one for the remaining faults.
"""

import os
import signal
import statistics
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.comparison.results import AutomaticSaves, Fault, Recovery, Sample
from benchmarks.comparison.schemes import NAME, PATIENCE, TIMEOUT_SECONDS, Resource, Scheme
from benchmarks.comparison.workloads import METRICS, SAVE_STEPS, Workload
from benchmarks.recovery import kubectl
from ciuic_api.names import LABEL_SLOT
from tests.support.cluster import jobs
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import LAYOUT, drop_packets
from tests.support.cluster.training_nodes import FIRST_NODE
from tests.support.processes.api_client import reader
from tools.localcluster import nodes
from tools.localcluster.layout import Node

SECOND_NODE = Node(2)
TAINT = "comparison/reserved:NoSchedule"
INDEX_LABELS = (LABEL_SLOT, "apps.kubernetes.io/pod-index", "batch.kubernetes.io/job-completion-index")
START_SECONDS, RECOVERY_SECONDS = 90 * PATIENCE, 75 * PATIENCE
POLL_SECONDS = 0.02


class Job:
    """A running job in a namespace of its own."""

    def __init__(self, workload: Workload, deadline: float, cleanup: ExitStack) -> None:
        self.workload, self.namespace = workload, f"comparison-{uuid.uuid4().hex[:8]}"
        self._deadline, self._cleanup = deadline, cleanup
        self._resumed_step = 0

    def wait(self, condition: Callable[[], object], seconds: float, pause: float = POLL_SECONDS) -> bool:
        """Return whether a condition became true in time. Raise TimeoutError at the deadline of the whole benchmark."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.workload.read_log()
            if condition():
                return True
            if time.monotonic() > self._deadline:
                raise TimeoutError("the benchmark reached its time limit")
            time.sleep(pause)
        return False

    def require(self, description: str, condition: Callable[[], object], pause: float = POLL_SECONDS) -> None:
        if not self.wait(condition, START_SECONDS, pause):
            raise TimeoutError(f"{description} took more than {START_SECONDS:.0f} s")

    def list_pods(self) -> dict[int, Resource]:
        """Return the current training pods by index."""
        return {
            int(index): pod
            for pod in reader(jobs.kubeconfig()).pods(self.namespace, "app!=master")
            for label in INDEX_LABELS
            if (index := pod["metadata"]["labels"].get(label)) and "deletionTimestamp" not in pod["metadata"]
        }

    def read_status(self) -> dict[str, Any]:
        """Return the status of the DeepSeekJob, which is empty for other schemes."""
        return reader(jobs.kubeconfig()).job(self.namespace, NAME).get("status") or {}

    def start(self, resources: list[Resource], second_node: str) -> None:
        """Create the resources and place the first two pods. Later pods are scheduled as usual, on the first node."""
        kubectl("create", "namespace", self.namespace)
        self._cleanup.callback(self._delete)
        kubectl("taint", "nodes", "--all", "--overwrite", TAINT)
        try:
            for resource in resources:
                kubectl("create", "-n", self.namespace, "-f", "-", stdin=resource)
            self.require("creating the pods", lambda: len(self.list_pods()) == 2, 0.2)
            for index, pod in self.list_pods().items():
                target = {"kind": "Node", "name": second_node if index else FIRST_NODE}
                metadata = {"name": pod["metadata"]["name"]}
                binding = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": target}
                kubectl("create", "-n", self.namespace, "-f", "-", stdin=binding)
        finally:
            kubectl("taint", "node", FIRST_NODE, f"{TAINT}-")
        self.require("the first step", lambda: self.workload.steps)

    def _delete(self) -> None:
        workers = [worker for pod in self.list_pods().values() for worker in list_processes(pod)]
        for kind in ("deepseekjobs", "trainjobs", "jobsets", "statefulsets", "jobs"):
            kubectl("delete", kind, "--all", "-n", self.namespace, "--wait=false", check=False)
        # Kubeflow Trainer may be uninstalled before it removes this finalizer, which would block its next installation.
        released = '{"metadata": {"finalizers": null}}'
        kubectl("delete", "trainingruntime", NAME, "-n", self.namespace, "--wait=false", check=False)
        kubectl("patch", "trainingruntime", NAME, "-n", self.namespace, "--type=merge", "-p", released, check=False)
        kubectl("delete", "pods", "--all", "-n", self.namespace, "--force", "--grace-period=0", check=False)
        kubectl("delete", "namespace", self.namespace, "--wait=false", check=False)
        for worker in workers:
            with suppress(psutil.NoSuchProcess):
                worker.kill()

    def describe(self) -> str:
        pods = kubectl("get", "pods", "-n", self.namespace, "-o", "wide", check=False).stdout
        names = [pod["metadata"]["name"] for pod in self.list_pods().values()]
        logs = [kubectl("logs", "-n", self.namespace, name, "--tail=200", check=False).stdout for name in names]
        return "\n".join((pods, str(self.read_status()), *logs))

    def train_until_fault(self) -> None:
        """Wait for the middle of a save interval, after at least one save and half an interval of training."""
        intervals = max(1, -(-self._resumed_step // SAVE_STEPS))
        target = intervals * SAVE_STEPS + SAVE_STEPS // 2
        self.require(f"reaching step {target}", lambda: self.workload.steps[-1].number >= target)

    def measure(self, fault: Fault) -> Recovery:
        pods = self.list_pods()
        workers = {index: find_worker(pod) for index, pod in pods.items()}
        began = time.time()
        follow_up = self._inject(fault, pods[1], workers[1])

        def has_ended() -> bool:
            follow_up()
            return not any(map(is_alive, workers.values()))

        if not self.wait(has_ended, RECOVERY_SECONDS):
            return Recovery(fault=fault, waited_seconds=time.time() - began)
        ended, steps = time.time(), self.workload.steps
        self.workload.read_log()
        last, count = steps[-1], len(steps)
        detection = ended - max(began, last.at)

        def has_stepped() -> bool:
            follow_up()
            return len(steps) > count

        if not self.wait(has_stepped, began + RECOVERY_SECONDS - ended):
            return Recovery(fault=fault, detection_seconds=detection, waited_seconds=time.time() - began)
        first = steps[count]
        previous, self._resumed_step = self._resumed_step, first.number - 1
        return Recovery(
            fault=fault,
            detection_seconds=detection,
            restart_seconds=first.at - ended,
            waited_seconds=first.at - began,
            repeated_steps=max(0, last.number - self._resumed_step),
            from_automatic_save=self._resumed_step > previous and self._resumed_step % SAVE_STEPS != 0,
        )

    def _inject(self, fault: Fault, pod: Resource, worker: psutil.Process) -> Callable[[], None]:
        """Start a fault, and return a function to call regularly until the job has recovered."""
        if fault is Fault.HANG:
            return block_metrics_log()
        if fault is Fault.LOST_NODE:
            return self._lose_node(pod)
        if fault is Fault.CRASH:
            worker.send_signal(signal.SIGKILL)
        else:
            name = pod["metadata"]["name"]
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            path = f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction"
            kubectl("create", "--raw", path, "-f", "-", stdin=eviction)
        return lambda: None

    def _lose_node(self, pod: Resource) -> Callable[[], None]:
        """Cut the power of the second node. After TIMEOUT_SECONDS, remove it as a cloud provider's controller would."""
        removal = [time.monotonic() + TIMEOUT_SECONDS]
        # The host's kernel would otherwise close the connections of the dead processes.
        for direction in ("-s", "-d"):
            self._cleanup.enter_context(drop_packets(direction, pod["status"]["podIP"]))
        nodes.stop(LAYOUT, SECOND_NODE)

        def remove_node() -> None:
            if removal and time.monotonic() > removal[0]:
                removal.clear()
                name = pod["metadata"]["name"]
                kubectl("delete", "node", SECOND_NODE.name, "--wait=false")
                kubectl("delete", "pod", name, "-n", self.namespace, "--force", "--grace-period=0", check=False)

        return remove_node


def block_metrics_log() -> Callable[[], None]:
    """Make rank 1 block when it opens its log, as on a dead network file system. Unlike SIGSTOP, this lets SIGTERM work."""
    log, pipe = METRICS / "rank-1.jsonl", METRICS / "pipe"
    os.mkfifo(pipe)
    pipe.replace(log)
    repair = time.monotonic() + TIMEOUT_SECONDS / 2

    def remove_pipe() -> None:
        if time.monotonic() > repair and log.is_fifo():
            log.unlink()  # The rank stays blocked, but its successor will not be.

    return remove_pipe


def list_processes(pod: Resource) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with suppress(OSError):
            if pod["metadata"]["uid"] in Path(f"/proc/{process.pid}/cgroup").read_text():
                found.append(process)
    return found


def find_worker(pod: Resource) -> psutil.Process:
    """Return the training process of a pod, which is the one with Gloo's threads."""
    for process in list_processes(pod):
        with suppress(OSError):
            if any("gloo" in name.read_text() for name in Path(f"/proc/{process.pid}/task").glob("*/comm")):
                return process
    raise LookupError(f"pod {pod['metadata']['name']} has no training process")


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def start_second_node() -> None:
    """Start the second node, and keep controllers and replacement pods off it."""
    localcluster("start", SECOND_NODE.name)
    kubectl("wait", "node", SECOND_NODE.name, "--for=create", "--for=condition=Ready", f"--timeout={START_SECONDS}s")
    kubectl("taint", "node", SECOND_NODE.name, "--overwrite", TAINT)


@contextmanager
def run_job(scheme: Scheme, needs_second_node: bool, deadline: float, log: Path) -> Iterator[Job]:
    """Start a job. Before deleting it, append its status and the end of its output to `log`."""
    if needs_second_node:
        start_second_node()
    with ExitStack() as cleanup:
        job = Job(scheme.workload(), deadline, cleanup)
        try:
            job.start(scheme.build(job.workload), SECOND_NODE.name if needs_second_node else FIRST_NODE)
            yield job
        finally:
            with log.open("a") as file:
                print(job.describe(), file=file)


def read_automatic_saves(status: dict[str, Any]) -> list[AutomaticSaves]:
    """Return the values in the status of a DeepSeekJob, or nothing unless an automatic save has been made."""
    automatic = status.get("checkpoints", {}).get("saves", {}).get("automatic", {})
    if not {"intervalSeconds", "costMilliseconds", "overheadPercent"} <= automatic.keys():
        return []
    saves = AutomaticSaves(
        interval_seconds=automatic["intervalSeconds"],
        cost_seconds=automatic["costMilliseconds"] / 1000,
        overhead_fraction=float(automatic["overheadPercent"]) / 100,
    )
    return [saves]


def measure_scheme(scheme: Scheme, sample: Sample, deadline: float, log: Path) -> None:
    """Add the recovery from each fault to `sample`, which therefore keeps its results if this raises an error."""
    pending = list(scheme.faults)
    while pending:
        with run_job(scheme, Fault.LOST_NODE in pending, deadline, log) as job:
            job.train_until_fault()
            first, last = job.workload.steps[SAVE_STEPS // 5], job.workload.steps[-1]
            sample.step_seconds = (last.at - first.at) / (last.number - first.number)
            while pending:
                job.train_until_fault()
                sample.automatic_saves += read_automatic_saves(job.read_status())
                recovery = job.measure(pending.pop(0))
                sample.recoveries.append(recovery)
                print(f"  {recovery}", flush=True)
                if recovery.restart_seconds is None:
                    break
                job.wait(lambda: False, 1)  # The status follows the first step.
                recovery.status = (job.read_status().get("failureHistory") or [None])[-1]
            if job.workload.save_seconds:
                sample.save_seconds = statistics.median(job.workload.save_seconds)
