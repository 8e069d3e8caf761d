"""Takes one job to its last step, with or without the schedule's faults.

Every row is treated alike. The faults hit the second pod, because the first one hosts torchrun's rendezvous. This
module times nothing: all figures come from the script's log of steps.
"""

import re
import signal
import subprocess
import threading
import time
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.cluster import kubectl
from benchmarks.comparison import workload
from benchmarks.comparison.results import Fault, Schedule
from benchmarks.comparison.rows import NAME, Resource, Row
from ciuic_api.names import LABEL_SLOT
from ciuic_api.stored_status import unpack_status
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import LAYOUT, drop_packets
from tools.localcluster import nodes
from tools.processes.api_client import reader

INDEX_LABELS = (LABEL_SLOT, "batch.kubernetes.io/job-completion-index")
NODE_REMOVAL_SECONDS = 300
"""A cloud's controller removes a dead node and its pods after about this time."""
MAX_STALL_SECONDS = 2400
"""A run fails if it completes no step for this long, which is more than every row's timeout."""
POLL_SECONDS = 0.1
STATUS_POLL_SECONDS = 5.0


class Job:
    """A job in a namespace of its own. `cleanup` removes it and repairs the cluster."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._namespace = f"comparison-{uuid.uuid4().hex[:8]}"

    def start(self, row: Row, schedule: Schedule) -> None:
        kubectl("create", "namespace", self._namespace)
        self._cleanup.callback(self._delete)
        for resource in row.build(schedule, self._namespace):
            kubectl("create", "-n", self._namespace, "-f", "-", stdin=resource)

    def train_until(self, step: int) -> None:
        """Wait until the step has been completed. Raises TimeoutError if the job stalls."""
        status_read_at = 0.0
        while True:
            lines = workload.STEP_LOG.read_text().splitlines()
            if lines and int(lines[-1].split()[0]) >= step:
                return
            if time.time() - workload.STEP_LOG.stat().st_mtime > MAX_STALL_SECONDS:
                raise TimeoutError(f"The job has completed no step for {MAX_STALL_SECONDS} s before step {step}.")
            if time.monotonic() - status_read_at > STATUS_POLL_SECONDS:
                status_read_at = time.monotonic()
                self._check_status()
            time.sleep(POLL_SECONDS)

    def _check_status(self) -> None:
        status = self._read_status()
        if status.get("state") == "Failed":
            raise RuntimeError(f"The job has failed: {status.get('message')}")

    def inject(self, fault: Fault) -> None:
        pod = self._find_second_pod()
        if fault is Fault.DRAIN:
            self._drain_node(pod["spec"]["nodeName"])
        elif fault is Fault.CRASH:
            find_rank(pod).send_signal(signal.SIGKILL)
        elif fault is Fault.HANG:
            # The script then sleeps. SIGSTOP would favor DeepSeekJob, which restarts a stopped rank after only 90 s.
            find_rank(pod).send_signal(signal.SIGRTMIN)
        elif fault is Fault.FAILED_LINK:
            self._cut_connections(pod)
        else:
            self._lose_node(pod)

    def _find_second_pod(self) -> Resource:
        for pod in self._list_pods():
            is_second = any(pod["metadata"]["labels"].get(label) == "1" for label in INDEX_LABELS)
            if is_second and pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]:
                return pod
        raise LookupError("The job has no second pod.")

    def _cut_connections(self, pod: Resource) -> None:
        """Drop the packets of a rank's connections. Other traffic passes, as after the failure of an RDMA link."""
        pid = find_rank(pod).pid
        command = f"nsenter --target={pid} --net ss --tcp --numeric --processes --no-header state established"
        text = subprocess.run(command.split(), check=True, capture_output=True, text=True).stdout
        ports = ",".join(re.findall(rf":(\d+)\s+\S+:\d+\s+users:.*pid={pid},", text))
        for direction in ("-s", "-d"):
            packets = (direction, pod["status"]["podIP"], "-p", "tcp", "-m", "multiport", "--ports", ports)
            self._cleanup.enter_context(drop_packets(*packets))

    def _drain_node(self, node: str) -> None:
        """Drain a node. It returns once the job trains elsewhere, and is then the free node."""
        self._cleanup.callback(kubectl, "uncordon", node, check=False)
        kubectl("drain", node, "--delete-emptydir-data", "--timeout=600s")
        drained_at = workload.read_steps()[-1].number
        self.train_until(drained_at + 2)
        kubectl("uncordon", node)

    def _lose_node(self, pod: Resource) -> None:
        """Cut the power of a pod's node, and remove the node later."""
        name = pod["spec"]["nodeName"]
        node = nodes.find_by_name(LAYOUT, name)
        assert node is not None
        self._cleanup.callback(start_node, name)
        # The host's kernel would otherwise close the connections of the dead processes.
        for direction in ("-s", "-d"):
            self._cleanup.enter_context(drop_packets(direction, pod["status"]["podIP"]))
        nodes.stop(LAYOUT, node)

        def remove_node() -> None:
            kubectl("delete", "node", name, "--wait=false")
            forced = ("--force", "--grace-period=0", "--ignore-not-found")
            kubectl("delete", "pod", pod["metadata"]["name"], "-n", self._namespace, *forced)

        removal = threading.Timer(NODE_REMOVAL_SECONDS, remove_node)
        removal.start()
        self._cleanup.callback(removal.cancel)

    def _list_pods(self) -> list[Resource]:
        return reader(jobs.kubeconfig()).pods(self._namespace, "")

    def _read_status(self) -> dict[str, Any]:
        """Return the status of the DeepSeekJob, which is empty in the peer's rows."""
        return unpack_status(reader(jobs.kubeconfig()).job(self._namespace, NAME).get("status") or {})

    def summarize_status(self) -> dict[str, Any]:
        status = self._read_status()
        if not status:
            return {}
        return {
            "ettr": status["progress"].get("ettr"),
            "automaticSaves": status["checkpoints"].get("saves", {}).get("automatic"),
            "failures": [
                {key: entry.get(key) for key in ("reason", "step", "lostSteps", "tier", "stages")}
                for entry in status.get("failureHistory", ())
            ],
        }

    def describe(self) -> str:
        """Return the status, the events and the output of the pods that are left."""
        parts = [str(self._read_status()), kubectl("events", "-n", self._namespace, check=False).stdout]
        for pod in self._list_pods():
            log = ("logs", pod["metadata"]["name"], "--timestamps", "--tail=2000", "--request-timeout=10s")
            parts += [pod["metadata"]["name"], kubectl(*log, "-n", self._namespace, check=False).stdout]
        return "\n".join(parts)

    def _delete(self) -> None:
        for kind in ("deepseekjobs", "jobsets"):
            kubectl("delete", kind, "--all", "-n", self._namespace, "--wait=false")
        processes = [process for pod in self._list_pods() for process in list_processes(pod)]
        kubectl("delete", "pods", "--all", "-n", self._namespace, "--force", "--grace-period=0", check=False)
        for process in processes:  # They would otherwise disturb the next run until their grace period ends.
            with suppress(psutil.NoSuchProcess):
                process.kill()
        kubectl("delete", "namespace", self._namespace, "--wait=false")
        kubectl("delete", "deepseekjobclass", self._namespace, "--ignore-not-found")
        store = S3()
        store.delete(*store.keys(self._namespace))


def start_node(name: str) -> None:
    localcluster("start", name)
    kubectl("wait", "node", name, "--for=create", "--for=condition=Ready", "--timeout=120s")


def list_processes(pod: Resource) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with suppress(OSError):
            if pod["metadata"]["uid"] in Path(f"/proc/{process.pid}/cgroup").read_text():
                found.append(process)
    return found


def find_rank(pod: Resource) -> psutil.Process:
    """Return the training process of a pod, which is the one with Gloo's threads."""
    for process in list_processes(pod):
        with suppress(OSError):
            if any("gloo" in name.read_text() for name in Path(f"/proc/{process.pid}/task").glob("*/comm")):
                return process
    raise LookupError(f"Pod {pod['metadata']['name']} has no training process.")


def run_job(row: Row, schedule: Schedule, log: Path, *, has_faults: bool) -> dict[str, Any]:
    """Train to the last step, and return the summary of the job's status. `workload.read_steps` has the times."""
    workload.prepare_volume()
    with ExitStack() as cleanup:
        job = Job(cleanup)
        job.start(row, schedule)
        try:
            for fault, step in schedule.fault_steps.items() if has_faults else ():
                job.train_until(step)
                job.inject(fault)
                print(f"{time.strftime('%H:%M:%S')}   {fault} after step {step}", flush=True)
            job.train_until(schedule.steps)
            return job.summarize_status()
        finally:
            log.write_text(job.describe())
