"""Takes one job through its faults and times each recovery from outside, in the same way for every scheme.

The first pod runs on the first node and hosts the rendezvous. Faults hit the second pod, when nothing but training
runs in the job. A job that does not recover is replaced by a new one for the remaining faults.
"""

import os
import signal
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.cluster import kubectl
from benchmarks.comparison.results import Fault, Recovery, Sample
from benchmarks.comparison.schemes import NAME, PATIENCE, TIMEOUT_SECONDS, Resource, Scheme
from benchmarks.comparison.workloads import SAVE_STEP, Workload
from ciuic.hook.saves.schedule import WARMUP_SAVES
from ciuic_api.names import LABEL_SLOT, SPARE, slot_label
from ciuic_api.stored_status import unpack_status
from tests.support.cluster import jobs
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import LAYOUT, drop_packets
from tests.support.cluster.training_nodes import FIRST_NODE
from tools.localcluster import nodes
from tools.localcluster.layout import Node
from tools.processes.api_client import reader

SECOND_NODE = Node(2)
TAINT = "comparison/reserved:NoSchedule"
INDEX_LABELS = (LABEL_SLOT, "apps.kubernetes.io/pod-index", "batch.kubernetes.io/job-completion-index")
START_SECONDS = 90 * PATIENCE
RECOVERY_SECONDS = 120 * PATIENCE
POLL_SECONDS = 0.02
MIN_TRAINING_STEPS = 20
IDLE_SECONDS = 1.5
IDLE_CORES = 0.2
MAX_SETTLE_SECONDS = 25 * PATIENCE


class Job:
    """A running job in a namespace of its own."""

    def __init__(self, workload: Workload, deadline: float, cleanup: ExitStack) -> None:
        self.workload = workload
        self.namespace = f"comparison-{uuid.uuid4().hex[:8]}"
        self._deadline = deadline
        self._cleanup = cleanup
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
            if (index := pod["metadata"]["labels"].get(label, "")).isdigit()
            and "deletionTimestamp" not in pod["metadata"]
        }

    def list_ready_spares(self) -> list[Resource]:
        spares = []
        for pod in reader(jobs.kubeconfig()).pods(self.namespace, f"{LABEL_SLOT}={slot_label(SPARE)}"):
            conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", ())}
            if conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]:
                spares.append(pod)
        return spares

    def read_status(self) -> dict[str, Any]:
        """Return the status of the DeepSeekJob, which is empty for other schemes."""
        return unpack_status(reader(jobs.kubeconfig()).job(self.namespace, NAME).get("status") or {})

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

    def _list_processes(self) -> list[psutil.Process]:
        pods = reader(jobs.kubeconfig()).pods(self.namespace, "app!=master")
        return [process for pod in pods for process in list_processes(pod)]

    def _delete(self) -> None:
        workers = self._list_processes()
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

    def train(self) -> None:
        """Wait for some steps of this attempt. The first attempt saves during them."""
        target = max(self._resumed_step, SAVE_STEP) + MIN_TRAINING_STEPS
        self.require(f"reaching step {target}", lambda: self.workload.steps[-1].number >= target)

    def wait_for_automatic_saves(self, count: int) -> float | None:
        """Wait for automatic saves in this attempt, and return the pause of the last. Other schemes make none."""
        if not self.read_status():
            return None
        steps: set[int] = set()
        checkpoints: dict[str, Any] = {}

        def has_saved() -> bool:
            checkpoints.update(self.read_status().get("checkpoints", {}))
            step = checkpoints.get("lastCheckpoint", {}).get("step", 0)
            if step > max(self._resumed_step, SAVE_STEP):
                steps.add(step)
            return len(steps) >= count

        self.require("making automatic saves", has_saved, 0.25)
        milliseconds = checkpoints.get("saves", {}).get("automatic", {}).get("costMilliseconds")
        return None if milliseconds is None else milliseconds / 1000

    def settle(self, spares: int) -> None:
        """Wait until the spares are ready and have done their imports, and no save is being copied."""
        self.require("starting a spare", lambda: len(self.list_ready_spares()) >= spares, 0.25)
        workers = {find_worker(pod) for pod in self.list_pods().values()}

        def is_idle() -> bool:
            others = set(self._list_processes()) - workers
            before = count_cpu_seconds(others)
            time.sleep(IDLE_SECONDS)
            return abs(count_cpu_seconds(others) - before) < IDLE_CORES * IDLE_SECONDS

        if not self.wait(is_idle, MAX_SETTLE_SECONDS):
            print("  The next fault hits a job that is still busy in the background.", flush=True)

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
        ended = time.time()
        steps = self.workload.steps
        self.workload.read_log()
        last = steps[-1]
        count = len(steps)
        detection = ended - max(began, last.at)

        def has_stepped() -> bool:
            follow_up()
            return len(steps) > count

        if not self.wait(has_stepped, began + RECOVERY_SECONDS - ended):
            return Recovery(fault=fault, detection_seconds=detection, waited_seconds=time.time() - began)
        first = steps[count]
        self._resumed_step = first.number - 1
        return Recovery(
            fault=fault,
            detection_seconds=detection,
            restart_seconds=first.at - ended,
            waited_seconds=first.at - began,
            repeated_steps=max(0, last.number - self._resumed_step),
            resumed_step=self._resumed_step,
        )

    def _inject(self, fault: Fault, pod: Resource, worker: psutil.Process) -> Callable[[], None]:
        """Start a fault, and return a function to call regularly until the job has recovered."""
        if fault is Fault.LOST_NODE:
            return self._lose_node(pod)
        if fault is Fault.CRASH:
            worker.send_signal(signal.SIGKILL)
        elif fault is Fault.HANG:
            # The script then sleeps. After SIGSTOP, it could not react to SIGTERM, which would cost torchrun another 30
            # s.
            worker.send_signal(signal.SIGRTMIN)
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


def count_cpu_seconds(processes: set[psutil.Process]) -> float:
    seconds = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system
    return seconds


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
        job = Job(Workload(), deadline, cleanup)
        try:
            job.start(scheme.build(job.workload), SECOND_NODE.name if needs_second_node else FIRST_NODE)
            yield job
        finally:
            with log.open("a") as file:
                print(job.describe(), file=file)


def measure_scheme(scheme: Scheme, sample: Sample, deadline: float, log: Path) -> None:
    """Add the recovery from each fault to `sample`, which therefore keeps its results if this raises an error."""
    pending = list(scheme.faults)
    while pending:
        with run_job(scheme, Fault.LOST_NODE in pending, deadline, log) as job:
            job.train()
            sample.save_seconds = job.workload.save_seconds[0]
            sample.checkpoint_bytes = job.workload.count_checkpoint_bytes()
            # Writing the checkpoint back to the disk would otherwise compete with a recovery.
            os.sync()
            saves = WARMUP_SAVES + 1
            while pending:
                job.train()
                pause_seconds = job.wait_for_automatic_saves(saves)
                sample.automatic_save_seconds = sample.automatic_save_seconds or pause_seconds
                saves = 1
                job.settle(scheme.spares)
                recovery = job.measure(pending.pop(0))
                sample.recoveries.append(recovery)
                print(f"  {time.strftime('%H:%M:%S')} {recovery}", flush=True)
                if recovery.restart_seconds is None:
                    break
                job.wait(lambda: False, 1)  # The status follows the first step.
                recovery.status = (job.read_status().get("failureHistory") or [None])[-1]
