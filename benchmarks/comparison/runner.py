"""Takes one job through the schedule's faults, or two jobs through the paired run.

Every row is treated alike. The faults hit the second pod, because the first one hosts torchrun's rendezvous. This
module times nothing: all figures come from the script's log of steps.
"""

import json
import re
import signal
import subprocess
import threading
import time
import uuid
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from benchmarks.cluster import kubectl
from benchmarks.comparison import workload
from benchmarks.comparison.results import Fault, Run, Schedule
from benchmarks.comparison.rows import NAME, Pair, Resource, Row, Settings
from benchmarks.comparison.turns import Kind, Rounds
from ciuic_api.names import LABEL_SLOT
from ciuic_api.stored_status import unpack_status
from tests.support.benchmark_report import describe_machine, get_commit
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
NEVER_STEPS = 10**6


class Job:
    """A job in a namespace of its own. `cleanup` removes it and repairs the cluster."""

    def __init__(self, cleanup: ExitStack, row: Row) -> None:
        self._cleanup = cleanup
        self._row = row
        self._namespace = f"comparison-{uuid.uuid4().hex[:8]}"
        self._step_log = workload.STEP_LOGS / f"{row.name}.txt"
        self._commit = get_commit()

    def start(self, log: Path, **settings: object) -> None:
        """Create the job with these arguments for the script. `log` gets its description before it is removed."""
        self._step_log.write_text("")
        kubectl("create", "namespace", self._namespace)
        self._cleanup.callback(self._delete)
        self._cleanup.callback(lambda: log.write_text(self._describe()))
        for resource in self._row.build({**settings, "step_log": self._step_log}, self._namespace):
            kubectl("create", "-n", self._namespace, "-f", "-", stdin=resource)

    def record(self, fault_steps: dict[Fault, int]) -> Run:
        return Run(
            row=self._row.name,
            fault_steps=fault_steps,
            date=f"{datetime.now(UTC):%Y-%m-%d}",
            commit=self._commit,
            machine=describe_machine(),
            status=self._summarize_status(),
            steps=workload.read_steps(self._step_log),
        )

    def train_until(self, step: int) -> None:
        """Wait until the step has been completed. Raises TimeoutError if the job stalls."""
        status_read_at = 0.0
        while True:
            lines = self._step_log.read_text().splitlines()
            if lines and int(lines[-1].split()[0]) >= step:
                return
            if time.time() - self._step_log.stat().st_mtime > MAX_STALL_SECONDS:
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
        drained_at = workload.read_steps(self._step_log)[-1].number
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

    def _summarize_status(self) -> dict[str, Any]:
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

    def _describe(self) -> str:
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


def run_with_faults(row: Row, schedule: Schedule, logs: Path) -> Run:
    """Train to the last step. Where a bare script saves, a DeepSeekJob makes an automatic save."""
    workload.prepare_volume()
    saves: Settings = {"save_steps": schedule.save_steps}
    if not row.is_bare:
        saves = _place_saves(list(range(schedule.save_steps, schedule.steps, schedule.save_steps)))
    with ExitStack() as cleanup:
        job = Job(cleanup, row)
        job.start(logs / f"{row.name}.log", max_steps=schedule.steps, **saves)
        for fault, step in schedule.fault_steps.items():
            job.train_until(step)
            job.inject(fault)
            print(f"{time.strftime('%H:%M:%S')}   {fault} after step {step}", flush=True)
        job.train_until(schedule.steps)
        return job.record(schedule.fault_steps)


def run_paired(pair: Pair, rounds: Rounds, logs: Path) -> list[Run]:
    """Let a pair's two jobs take their turns. Raises RuntimeError if one of them has restarted."""
    workload.prepare_volume()
    with ExitStack() as cleanup:
        last_steps = {}
        for row in (pair.peer, pair.ours):
            turns = rounds.list_turns(is_bare=row.is_bare)
            automatic_steps = [turn.steps[0] for turn in turns if turn.kind is Kind.AUTOMATIC_SAVE and turn.steps]
            job = Job(cleanup, row)
            settings = {"max_steps": NEVER_STEPS, "rounds": json.dumps(rounds), **_place_saves(automatic_steps)}
            job.start(logs / f"{row.name}-paired.log", **settings)
            last_steps[job] = turns[-1].steps[-1]
        for job, step in last_steps.items():
            job.train_until(step)
        runs = [job.record({}) for job in last_steps]
    if [len(run.steps) for run in runs] != list(last_steps.values()):
        raise RuntimeError(f"A job of the paired run has repeated steps. Its log is in {logs}.")
    return runs


def _place_saves(automatic_steps: list[int]) -> Settings:
    return {"save_steps": NEVER_STEPS, "automatic_steps": json.dumps(automatic_steps)}
