"""Takes the job through a seeded mix of faults.

MINUTES (default 60) sets the planned training time, GAP_SECONDS (default 120) the mean time between two faults, and
SEED their order. A run of less than an hour only prints its report, and leaves the picture in the documentation as it
is.

A shared host is rarely idle for a whole hour. The report therefore leaves out the time of each recovery that other work
has disturbed, and the totals if any part of the run was disturbed. It always has the counts and the sizes.
"""

import os
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from benchmarks.cluster import kubectl
from benchmarks.endurance import training
from benchmarks.endurance.training import SLOTS
from benchmarks.fault_matrix.cases import node_lost, restart_nodes
from benchmarks.fault_matrix.environments import restart_operator
from ciuic.protocol.units import format_bytes
from tests.support import ROOT, host_load
from tests.support.browsers import launch_browser, run_dashboard
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import operator_pid
from tests.support.cluster.jobs import TrainingJob

MINUTES = float(os.environ.get("MINUTES", "60"))
IS_FULL_RUN = MINUTES >= 60
GAP_SECONDS = float(os.environ.get("GAP_SECONDS", "120"))
SEED = int(os.environ.get("SEED", "0"))
SLEEP_SECONDS = 3.5
STEP_SECONDS = SLEEP_SECONDS + 0.5
"""The sleep and about the time in which the ranks exchange their gradients and update the weights."""
STEPS = round(MINUTES * 60 / STEP_SECONDS)
SAVE_STEPS = STEPS // 6
LAST_STEPS = 15
"""No fault starts this close to the end, so that the job does not complete during a fault."""
OUTAGE_SECONDS = 30
CHECKPOINT_MEGABYTES = 539
"""The model of `train.py` has 44.9 million parameters, and a checkpoint has 12 bytes for each."""
PICTURE = ROOT / "docs/images/dashboard-script.png"
DISTURBED = "Not measured: the host was busy"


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


@dataclass(frozen=True)
class Recovery:
    fault: Fault
    seconds: float | None
    """None if other work on the host has disturbed the recovery."""
    outcome: str
    lost_steps: int


@dataclass
class Observations:
    faults: list[Fault] = field(default_factory=list)
    recoveries: list[Recovery] = field(default_factory=list)
    pod_uids: set[str] = field(default_factory=set)
    sizes_bytes: dict[str, list[int]] = field(default_factory=dict)
    was_disturbed: bool = False

    def check_host(self) -> bool:
        """Return whether the host was free of other work since the last call."""
        load = host_load.take_disturbance()
        if load is not None:
            self.was_disturbed = True
            print(f"  The host was busy: {load}.", flush=True)
        return load is None

    def record_recovery(self, fault: Fault, seconds: float, status: dict[str, Any]) -> None:
        resume = status["resume"]
        failure = status["failureHistory"][-1]
        valid_seconds = seconds if self.check_host() else None
        self.recoveries.append(Recovery(fault, valid_seconds, resume["outcome"], failure.get("lostSteps", 0)))
        print(
            f"  {failure['reason']}, then {resume['outcome']} after {seconds:.0f} s. {resume.get('cause', '')}",
            flush=True,
        )

    def sample(self, job: TrainingJob) -> None:
        """Record the pods, and the sizes of everything that could grow. The job must be training."""
        self.pod_uids.update(job.uids().values())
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


# --- The run ---


def inject_faults(job: TrainingJob) -> Observations:
    observations = Observations()
    for gap_seconds, fault, slot in plan_faults(SEED):
        step = training.get_step(job.status()) + round(gap_seconds / STEP_SECONDS)
        if step > STEPS - LAST_STEPS:
            break
        training.wait_for_step(job, step)
        observations.sample(job)
        print(f"{datetime.now(UTC):%H:%M:%S} step {step}: {fault.name}", flush=True)
        restarts = job.status()["restarts"]["total"] + fault.restarts
        observations.check_host()
        try:
            started = time.monotonic()
            fault.inject(job, slot)
            if fault.restarts:
                status = training.wait_for_resume(job, restarts)
                observations.record_recovery(fault, time.monotonic() - started, status)
            training.wait_for_step(job, training.get_step(job.status()) + 2)
        finally:
            fault.repair()
        observations.faults.append(fault)
    return observations


def save_picture(job: TrainingJob) -> None:
    """Save the dashboard's page of the job for the documentation."""
    with run_dashboard(jobs.kubeconfig(), job.name, "-n", job.namespace) as link, launch_browser() as browser:
        page = browser.new_page(viewport={"width": 1280, "height": 860}, locale="en-US")
        page.goto(link)
        page.locator("#chart-loss canvas").wait_for()
        page.screenshot(path=PICTURE if IS_FULL_RUN else ROOT / "reports" / PICTURE.name, full_page=True)


def render_results(status: dict[str, Any], observations: Observations) -> list[str]:
    faults = observations.faults
    elapsed_seconds = status["internal"]["goodput"]["marks"][-1]["elapsedMilliseconds"] / 1000
    extra_restarts = status["restarts"]["total"] - sum(fault.restarts for fault in faults)
    extra_pods = len(observations.pod_uids) - len(SLOTS) - sum(fault.replaced_pods for fault in faults)
    outcomes = Counter(recovery.outcome for recovery in observations.recoveries)
    duration = f"{elapsed_seconds / 60:.1f} minutes"
    ettr = f"{float(status['progress']['ettr']):.1%}"
    if observations.was_disturbed:
        duration = ettr = DISTURBED
    return [
        "| Result | Value |",
        "| --- | --- |",
        f"| Steps | {STEPS:,} |",
        f"| Duration | {duration} |",
        f"| Faults | {', '.join(f'{fault.name}: {faults.count(fault)}' for fault in FAULTS)} |",
        f"| Resumes | {', '.join(f'`{outcome}`: {count}' for outcome, count in outcomes.items())} |",
        f"| Repeated steps | {status['progress'].get('lostSteps', 0)} |",
        f"| ETTR in the job's status | {ettr} |",
        f"| Restarts without a fault that needs one | {extra_restarts} |",
        f"| Pods replaced without a drain or a lost node | {extra_pods} |",
    ]


def render_recoveries(observations: Observations) -> list[str]:
    lines = [
        "| Fault | Timed on an idle host | Median recovery | Longest recovery | Most repeated steps |",
        "| --- | --- | --- | --- | --- |",
    ]
    for fault in FAULTS:
        recoveries = [recovery for recovery in observations.recoveries if recovery.fault is fault]
        if not recoveries:
            continue
        seconds = [recovery.seconds for recovery in recoveries if recovery.seconds is not None]
        median = f"{statistics.median(seconds):.0f} s" if seconds else "none"
        longest = f"{max(seconds):.0f} s" if seconds else "none"
        lost_steps = max(recovery.lost_steps for recovery in recoveries)
        lines.append(f"| {fault.name} | {len(seconds)} of {len(recoveries)} | {median} | {longest} | {lost_steps} |")
    return lines


def render_sizes(observations: Observations) -> list[str]:
    lines = ["| Size | First | Median | Last | Largest |", "| --- | --- | --- | --- | --- |"]
    for name, sizes in observations.sizes_bytes.items():
        cells = (sizes[0], int(statistics.median(sizes)), sizes[-1], max(sizes))
        lines.append(f"| {name} | {' | '.join(map(format_bytes, cells))} |")
    return lines


def measure() -> str:
    """Run the job through its faults, and return the report."""
    with host_load.ignore_load():
        expected_weights = training.train_without_faults(STEPS)
    command = training.build_command(steps=STEPS, save_steps=SAVE_STEPS, sleep_seconds=SLEEP_SECONDS)
    with training.run_job(command) as job:
        observations = inject_faults(job)
        status = training.wait_for_completion(job)
        observations.pod_uids.update(job.uids().values())
        weights = training.find_weights(job.log())
        observations.check_host()
        save_picture(job)
    host_load.take_disturbance()  # The picture and the cleanup are not timed.
    lines = [
        "## Endurance of an unmodified script",
        "",
        training.describe_run(f"SEED={SEED}"),
        "A [Trainer script](../../benchmarks/endurance/train.py) runs under `torchrun` in two pods, with default"
        " settings.",
        "Its namespace has restricted Pod Security, a quota that the job fills, and a sidecar that ignores SIGTERM.",
        f"The script uses DDP, so each pod holds and restores the whole checkpoint of {CHECKPOINT_MEGABYTES} MB.",
        f"It saves every {SAVE_STEPS} steps, and each step sleeps for {SLEEP_SECONDS:g} s in place of a large model's"
        " computation.",
        "",
        *render_results(status, observations),
        training.describe_weights(weights, expected_weights),
        "",
        "After two hangs in a row on one node, the operator"
        " [replaces the pod](../jobs/recovery.md#responses-to-failures), although it is healthy.",
        "That recovery takes longer.",
        "",
        "A recovery lasts from the start of the fault's injection until the status shows the next step.",
        "The hang is a rank that is stopped with SIGSTOP, which has a"
        " [short limit](../scripts/heartbeats.md#hang-limits).",
        "A rank that sleeps is restarted much later, as in the [comparison](comparison.md).",
        "",
        *render_recoveries(observations),
        "",
        "These sizes were sampled before each fault."
        " Faults replace the processes, so none of them ran for the whole time.",
        "",
        *render_sizes(observations),
        "",
        "The stored bytes include the automatic saves and the restored checkpoints that"
        " [retention](../jobs/managing-checkpoints.md#retention) keeps.",
    ]
    return "\n".join(lines)
