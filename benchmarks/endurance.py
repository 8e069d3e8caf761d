"""Train an unmodified script under torchrun through a seeded mix of faults, and update docs/soak.md.

The job has two pods on a cluster of three nodes, and default timeouts. A plain pod first trains the same steps without faults.
MINUTES (default 60) sets the planned training time, GAP_SECONDS (default 120) the mean time between two faults, and SEED their
order. A run of less than an hour only prints its report.
"""

import json
import os
import random
import re
import statistics
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from benchmarks.fault_matrix.__main__ import install
from benchmarks.fault_matrix.cases import node_lost, restart_nodes
from benchmarks.fault_matrix.environments import OPERATOR, restart_operator, wait_for_operator
from benchmarks.recovery import kubectl
from ciuic.protocol.units import format_bytes
from tests.support import ROOT, WORKLOADS, benchmark_report
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import operator_pid
from tests.support.cluster.jobs import TrainingJob
from tests.support.cluster.training_nodes import FIRST_NODE, training_nodes
from tools.localcluster.builds import IMAGES

MINUTES = float(os.environ.get("MINUTES", "60"))
GAP_SECONDS = float(os.environ.get("GAP_SECONDS", "120"))
SEED = int(os.environ.get("SEED", "0"))
SLEEP_SECONDS = 1.0
STEPS = round(MINUTES * 60 / SLEEP_SECONDS)
LAST_STEPS = 45
"""No fault starts this close to the end, so that the job does not complete during a fault."""
OUTAGE_SECONDS = 30
RECOVERY_SECONDS = 900
SLOTS = (0, 1)
SCRIPT = "/scripts/train.py"
SCRIPT_VOLUME = {"name": "scripts", "configMap": {"name": "train"}}
SCRIPT_MOUNT = {"name": "scripts", "mountPath": "/scripts"}
ONE_THREAD = {"name": "OMP_NUM_THREADS", "value": "1"}


# --- Faults ---


@dataclass(frozen=True)
class Fault:
    name: str
    inject: Callable[[TrainingJob, int], object]
    """Receives the job and the slot to disturb."""
    restarts: int = 1
    replaced_pods: int = 0
    repair: Callable[[], object] = lambda: None


def drain_node(job: TrainingJob, slot: int) -> None:
    node = job.pods()[slot]["spec"]["nodeName"]
    kubectl("drain", node, f"--pod-selector=ciuic.io/job={job.name}", "--delete-emptydir-data", "--timeout=600s")


def stop_store(job: TrainingJob, slot: int) -> None:
    localcluster("stop", "s3")
    try:
        time.sleep(OUTAGE_SECONDS)
    finally:
        localcluster("start", "s3")


FAULTS = (
    Fault("Crash", lambda job, slot: job.reach(0, slot, "SIGKILL")),
    Fault("Hang", lambda job, slot: job.reach(0, slot, "SIGSTOP")),
    Fault(
        "Drain", drain_node, replaced_pods=1, repair=lambda: kubectl("uncordon", "--selector=kubernetes.io/hostname")
    ),
    Fault("Lost node", lambda job, slot: node_lost(job), replaced_pods=1, repair=restart_nodes),
    Fault(f"Store outage of {OUTAGE_SECONDS} s", stop_store, restarts=0),
    Fault("Operator restart", lambda job, slot: restart_operator(), restarts=0),
)


def plan_faults(seed: int) -> Iterator[tuple[float, Fault, int]]:
    """Yield the seconds before each fault, the fault and its slot. Each round has every fault once."""
    generator = random.Random(seed)
    while True:
        for fault in generator.sample(FAULTS, len(FAULTS)):
            yield generator.uniform(0.5, 1.5) * GAP_SECONDS, fault, generator.choice(SLOTS)


# --- Observations ---


@dataclass
class Observations:
    faults: list[Fault] = field(default_factory=list)
    pod_uids: set[str] = field(default_factory=set)
    sizes_bytes: dict[str, list[int]] = field(default_factory=dict)

    def sample(self, job: TrainingJob) -> None:
        """Record the sizes of everything that could grow. The job must be training."""
        pods = [job.ranks(slot) for slot in SLOTS]
        pages = S3().client.get_paginator("list_objects_v2")
        listing = pages.paginate(Bucket=jobs.S3_BUCKET, Prefix=f"e2e/{job.namespace}/")
        sizes = {
            "Operator memory": measure_memory(operator_pid()),
            "Agent memory": max(measure_memory(pod.agent()) for pod in pods),
            "Rank memory": max(measure_memory(pid) for pod in pods for pid in pod.pids()),
            "Files in a pod's `/tmp`": max(measure_files(Path(f"/proc/{pod.agent()}/root/tmp")) for pod in pods),
            "Stored bytes": sum(entry["Size"] for page in listing for entry in page.get("Contents", ())),
        }
        for name, size in sizes.items():
            self.sizes_bytes.setdefault(name, []).append(size)


def measure_memory(pid: int) -> int:
    return int(psutil.Process(pid).memory_info().rss)


def measure_files(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                total += Path(parent, name).lstat().st_blocks * 512
            except FileNotFoundError:  # The job deletes old checkpoints meanwhile.
                continue
    return total


def get_step(status: dict[str, Any]) -> int:
    return int(status.get("internal", {}).get("highestStep") or 0)


def find_weights(log: str) -> str | None:
    match = re.search(r"weights ([0-9a-f]{64})", log)
    return match[1] if match else None


# --- The two runs ---


def train_without_faults(namespace: str) -> str:
    """Train in a plain pod, without sleeping, and return the hash of the final weights."""
    container = {
        "name": "trainer",
        "image": IMAGES["stock"].name,
        "imagePullPolicy": "Never",
        "command": ["torchrun", "--nproc-per-node=2", SCRIPT, str(STEPS), "0"],
        "env": [ONE_THREAD],
        "volumeMounts": [SCRIPT_MOUNT],
    }
    spec = {"restartPolicy": "Never", "volumes": [SCRIPT_VOLUME], "containers": [container]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reference"}, "spec": spec}
    kubectl("apply", "-n", namespace, "-f", "-", stdin=pod)
    get_phase = ("get", "pod", "reference", "-n", namespace, "-o", "jsonpath={.status.phase}")
    jobs.wait_until(
        "the reference pod finishes", lambda: kubectl(*get_phase).stdout in ("Succeeded", "Failed"), seconds=STEPS + 300
    )
    log = kubectl("logs", "reference", "-n", namespace).stdout
    weights = find_weights(log)
    assert weights is not None, log
    return weights


def start_job(namespace: str, node_fields: dict[str, Any]) -> TrainingJob:
    pod = node_fields["podTemplate"]["spec"]
    pod["volumes"].append(SCRIPT_VOLUME)
    pod["containers"][0]["volumeMounts"].append(SCRIPT_MOUNT)
    pod["containers"][0]["env"].append(ONE_THREAD)
    spec = {
        "nodes": len(SLOTS),
        "accelerator": "cpu",
        "command": ["torchrun", SCRIPT, str(STEPS), str(SLEEP_SECONDS)],
        "checkpoint": jobs.STORE | {"run": namespace},
        "watchdog": {"restarts": {"max": 1000}},
    }
    kubectl("apply", "-n", namespace, "-f", "-", stdin=jobs.job("endurance", spec | node_fields))
    return TrainingJob(kubectl, namespace, "endurance", {})


def wait_for_step(job: TrainingJob, step: int) -> None:
    job.wait(f"step {step}", lambda status: get_step(status) >= step, RECOVERY_SECONDS)


def wait_for_restarts(job: TrainingJob, count: int) -> None:
    job.wait(f"{count} restarts", lambda status: status["restarts"]["total"] >= count, RECOVERY_SECONDS)


def inject_faults(job: TrainingJob) -> Observations:
    observations = Observations()
    for gap_seconds, fault, slot in plan_faults(SEED):
        observations.pod_uids.update(job.uids().values())
        step = get_step(job.status()) + round(gap_seconds / SLEEP_SECONDS)
        if step > STEPS - LAST_STEPS:
            break
        wait_for_step(job, step)
        observations.sample(job)
        print(f"{datetime.now(UTC):%H:%M:%S} step {step}: {fault.name}", flush=True)
        restarts = job.status()["restarts"]["total"] + fault.restarts
        try:
            fault.inject(job, slot)
            wait_for_restarts(job, restarts)
            wait_for_step(job, get_step(job.status()) + 3)
        finally:
            fault.repair()
        observations.faults.append(fault)
    return observations


def render_report(status: dict[str, Any], observations: Observations, has_equal_weights: bool) -> str:
    faults, mark = observations.faults, status["internal"]["goodput"]["marks"][-1]
    elapsed_seconds = mark["elapsedMilliseconds"] / 1000
    extra_restarts = status["restarts"]["total"] - sum(fault.restarts for fault in faults)
    extra_pods = len(observations.pod_uids) - len(SLOTS) - sum(fault.replaced_pods for fault in faults)
    counts = ", ".join(f"{fault.name}: {faults.count(fault)}" for fault in FAULTS)
    lines = [
        "## Endurance of an unmodified script",
        "",
        f"`make bench NAME=endurance SEED={SEED}` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()},",
        f"{benchmark_report.describe_machine()}; one run. A Trainer script trains a tiny GPT-2 under `torchrun` in two",
        f"pods. It saves every 600 steps, and each step sleeps for {SLEEP_SECONDS:g} s in place of a large model's computation.",
        "",
        "| Result | Value |",
        "| --- | --- |",
        f"| Duration | {STEPS:,} steps in {elapsed_seconds / 60:.1f} minutes |",
        f"| Faults | {counts} |",
        f"| ETTR in the job's status | {float(status['progress']['ettr']):.1%} |",
        f"| Restarts without a fault that needs one | {extra_restarts} |",
        f"| Pods replaced without a drain or a lost node | {extra_pods} |",
        f"| Final weights, compared with an uninterrupted run | {'Equal' if has_equal_weights else '**Different**'} |",
        "",
        "These sizes were sampled before each fault. Faults replace the processes, so none of them ran for the whole time.",
        "",
        "| Size | First | Median | Last | Largest |",
        "| --- | --- | --- | --- | --- |",
    ]
    for name, sizes in observations.sizes_bytes.items():
        cells = (sizes[0], int(statistics.median(sizes)), sizes[-1], max(sizes))
        lines.append(f"| {name} | {' | '.join(map(format_bytes, cells))} |")
    return "\n".join(lines)


def pin_operator() -> None:
    """Keep the operator on the first node, which is never lost and is the only one that has its image."""
    pod = {"nodeSelector": {"kubernetes.io/hostname": FIRST_NODE}}
    kubectl("patch", *OPERATOR, "--patch", json.dumps({"spec": {"template": {"spec": pod}}}))
    wait_for_operator()


def main() -> None:
    install()
    pin_operator()
    namespace = f"endurance-{uuid.uuid4().hex[:8]}"
    kubectl("create", "namespace", namespace)
    kubectl("apply", "-n", namespace, "-f", "-", stdin=jobs.SECRET)
    kubectl("create", "configmap", "train", "-n", namespace, f"--from-file=train.py={WORKLOADS / 'hf_paced.py'}")
    expected_weights = train_without_faults(namespace)
    with training_nodes() as node_fields:
        job = start_job(namespace, node_fields)
        print(f"To watch the job or inspect it afterward, run: kubectl deepseek dashboard {job.name} -n {namespace}")
        observations = inject_faults(job)
        status = job.wait("completion", lambda status: status["state"] == "Complete", RECOVERY_SECONDS)
        observations.pod_uids.update(job.uids().values())
        weights = find_weights(job.log())
    report = render_report(status, observations, weights == expected_weights)
    print(report)
    if MINUTES >= 60:
        benchmark_report.write(report, ROOT / "docs/soak.md")
