"""Takes one job through its faults and times each recovery from outside, in the same way for every scheme.

The first pod runs on the first node and hosts the rendezvous. Faults hit the second pod, a fixed number of steps
after a save of the script. A job that does not recover is replaced by a new one for the remaining faults.
"""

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
from benchmarks.comparison.workloads import SAVE_STEPS, Workload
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
START_SECONDS = 120 * PATIENCE
RECOVERY_SECONDS = 120 * PATIENCE
POLL_SECONDS = 0.02
IDLE_SECONDS = 1.0
IDLE_CORES = 0.2


class Job:
    """A running job in a namespace of its own."""

    def __init__(self, workload: Workload, deadline: float, cleanup: ExitStack) -> None:
        self.workload = workload
        self.namespace = f"comparison-{uuid.uuid4().hex[:8]}"
        self._deadline = deadline
        self._cleanup = cleanup
        self._resumed_step = 0
        self._pods: dict[int, Resource] = {}
        self._workers: dict[int, psutil.Process] = {}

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
        self.require("the first save", lambda: self.workload.save_seconds)
        self._find_workers()

    def _find_workers(self) -> None:
        """Look up the targets of the next fault in advance, so that it comes at its step."""
        self._pods = self.list_pods()
        self._workers = {index: find_worker(pod) for index, pod in self._pods.items()}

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

    @property
    def step(self) -> int:
        return self.workload.steps[-1].number

    def train_until(self, step: int) -> None:
        self.require(f"reaching step {step}", lambda: self.step >= step)

    def wait_for_spares(self, count: int) -> None:
        """Wait until the spares are ready and have done their imports."""

        def are_idle() -> bool:
            spares = self.list_ready_spares()
            processes = {process for pod in spares for process in list_processes(pod)}
            before = count_cpu_seconds(processes)
            time.sleep(IDLE_SECONDS)
            return len(spares) >= count and abs(count_cpu_seconds(processes) - before) < IDLE_CORES * IDLE_SECONDS

        if count:
            self.require("starting a spare", are_idle)

    def choose_fault_step(self, offset_steps: int, *, has_automatic_saves: bool) -> int:
        """Return the step for the next fault.

        A peer resumes at the script's save, so it is at the offset again when it has recovered. Automatic saves are
        timed from the script's last save in the same attempt, so such a job first trains until the next one.
        """
        if not has_automatic_saves:
            return self.step - self.step % SAVE_STEPS + offset_steps
        save_step = self._resumed_step - self._resumed_step % SAVE_STEPS + SAVE_STEPS
        while save_step + offset_steps <= self.step:
            save_step += SAVE_STEPS
        return save_step + offset_steps

    def measure(self, fault: Fault) -> Recovery:
        steps = self.workload.steps
        began = time.time()
        follow_up = self._inject(fault, self._pods[1], self._workers[1])

        def wait_for(condition: Callable[[], object]) -> bool:
            return self.wait(lambda: follow_up() or condition(), began + RECOVERY_SECONDS - time.time())

        has_ended = wait_for(lambda: not any(map(is_alive, self._workers.values())))
        self.workload.read_log()
        last = steps[-1]
        count = len(steps)
        recovery = Recovery(fault=fault, offset_steps=last.number % SAVE_STEPS)
        if not has_ended or not wait_for(lambda: len(steps) > count):
            return recovery

        first = steps[count]
        self._resumed_step = recovery.resumed_step = first.number - 1
        recovery.restart_seconds = first.at - max(began, last.at)
        recovery.repeated_steps = max(0, last.number - self._resumed_step)
        self._find_workers()
        if self.wait(lambda: self.step >= last.number, RECOVERY_SECONDS):
            back = next(step for step in steps[count:] if step.number >= last.number)
            recovery.repeated_seconds = back.at - first.at
        return recovery

    def _inject(self, fault: Fault, pod: Resource, worker: psutil.Process) -> Callable[[], object]:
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
            sample.save_seconds = job.workload.save_seconds[0]
            sample.checkpoint_bytes = job.workload.count_checkpoint_bytes()
            is_ours = bool(job.read_status())
            while pending:
                job.wait_for_spares(scheme.spares)
                job.train_until(job.choose_fault_step(sample.offset_steps, has_automatic_saves=is_ours))
                sample.step_seconds = sample.step_seconds or job.workload.compute_step_seconds()
                recovery = job.measure(pending.pop(0))
                sample.recoveries.append(recovery)
                print(f"  {time.strftime('%H:%M:%S')} {recovery}", flush=True)
                if recovery.lost_seconds is None:
                    break
                if is_ours:
                    job.wait(lambda: False, 1)  # The status follows the first step.
                    record_status(job.read_status(), sample)


def record_status(status: dict[str, Any], sample: Sample) -> None:
    """Add what a DeepSeekJob says about its last recovery and its automatic saves."""
    sample.recoveries[-1].status = (status.get("failureHistory") or [None])[-1]
    if milliseconds := status.get("checkpoints", {}).get("saves", {}).get("automatic", {}).get("costMilliseconds"):
        sample.automatic_save_seconds = milliseconds / 1000
