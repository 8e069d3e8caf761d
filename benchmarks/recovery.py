"""Measure recovery, startup and planner times, and update docs/measurements/benchmarks.md.

This needs the operator from `make test` or `make demo`. KILLS sets the number of recoveries per tier (default 20).
"""

import json
import os
import statistics
import subprocess
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from rich.progress import Progress

from ciuic_operator import planner
from ciuic_operator.process import tune_garbage_collector
from tests.support import benchmark_report, builders
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.cluster import jobs
from tools.python_environment import cache_directory

CACHE = cache_directory()
KILLS = int(os.environ.get("KILLS", "20"))
STARTS = 3
PODS = 4096
KILL = """
import os, signal, time
pids = []
for name in os.listdir('/proc'):
    if name.isdigit():
        try:
            parent = open(f'/proc/{name}/stat').read().rpartition(')')[2].split()[1]
            if open(f'/proc/{parent}/comm').read().strip() == 'fork-parent':
                pids.append(int(name))
        except OSError:
            continue
WIPE
print(time.time())
for pid in pids:
    os.kill(pid, signal.SIGKILL)
"""
WIPE = "import glob; [open(p, 'r+b').truncate(0) for p in glob.glob('/ciuic/memory/rank-*/buffer-*')]"


def kubectl(*args: str, stdin: str | dict[str, Any] | None = None, check: bool = True) -> Any:
    text = json.dumps(stdin) if isinstance(stdin, dict) else stdin
    env = os.environ | {"KUBECONFIG": os.environ.get("KUBECONFIG") or str(CACHE / "run" / "admin.conf")}
    command = [str(CACHE / "bin" / "current" / "kubectl"), *args]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=check, env=env)


def measure_planner() -> list[float]:
    tune_garbage_collector()  # The operator also does this before it loads any pods.
    pods = tuple(builders.pod(slot) for slot in range(PODS))
    reports = {slot: builders.training_report(slot) for slot in range(PODS)}
    samples = []
    for _ in range(30):
        world = builders.world(builders.job(builders.status(), nodes=PODS), pods, reports)
        started_at = time.perf_counter()
        planner.plan(world)
        samples.append(time.perf_counter() - started_at)
    return samples


def records(job: jobs.TrainingJob, kind: str, attempt: int) -> list[dict[str, Any]]:
    """Return rank 0's log records of one kind and attempt, oldest first."""
    text = kubectl("logs", job.pod_name(0), "-n", job.namespace, "-c", "trainer", check=False).stdout
    matches = []
    for line in text.splitlines():
        if '"kind"' in line and f'"{kind}"' in line:
            record = json.loads(line[line.index("{") :])
            if record["kind"] == kind and record["attempt"] == attempt:
                matches.append(record)
    return matches


def measure_startup(namespace: str) -> dict[str, float]:
    """Measure each stage from `kubectl apply` to the first completed step, in seconds."""
    job = jobs.TrainingJob(kubectl, namespace, "start", {})
    applied = time.time()
    kubectl(
        "apply", "-n", namespace, "-f", "-", stdin=jobs.tiny("start", f"bench-{uuid.uuid4().hex[:8]}", steps=1_000_000)
    )
    job.wait_step(1)
    jobs.wait_until("the first step's line", lambda: records(job, "step", 1))
    pod = job.pods()[0]
    conditions = {c["type"]: c for c in pod["status"]["conditions"]}
    scheduled = parse_timestamp(conditions["PodScheduled"]["lastTransitionTime"])
    container = parse_timestamp(pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"])
    (begun,) = records(job, "start", 1)
    first = records(job, "step", 1)[0]
    imported = begun["time"] - begun["seconds"]
    job.delete()
    jobs.wait_until("the pods are gone", lambda: not job.pods())
    return {
        "schedule": scheduled - applied,
        "container": container - scheduled,
        "agent, directive, import": imported - container,
        "init (process group, engine)": begun["time"] - imported,
        "first step": first["time"] - begun["time"],
        "total": first["time"] - applied,
    }


def parse_timestamp(text: str) -> float:
    return datetime.strptime(text, "%Y-%m-%dT%H:%M:%SZ").replace(tzinfo=UTC).timestamp()


def measure_recoveries(job: jobs.TrainingJob, tier: str, on_progress: Callable[[], None]) -> list[float]:
    """Repeatedly kill slot 1's rank and return the seconds until the next completed step."""
    wipe = tier == "the store"
    samples = []
    for _ in range(KILLS):
        attempt = int(job.status()["attempt"])
        wait_for_steps(job, attempt, 12)
        if wipe:
            job.execute(0, "python", "-c", WIPE)
        killed = float(job.execute(1, "python", "-c", KILL.replace("WIPE", WIPE if wipe else "")))
        samples.append(wait_for_steps(job, attempt + 1, 1)[0]["time"] - killed)
        assert_restored_from(job, tier)
        on_progress()
    return samples


def assert_restored_from(job: jobs.TrainingJob, tier: str) -> None:
    """Verify that the job restored from the tier that is being measured."""
    restored = job.status()["checkpoints"]["restored"]
    message = f"Resuming from step {restored['step']} (from {tier})"
    jobs.wait_until(
        f"an event that says {message}", lambda: any(message in note for _, note in job.events()), job.describe
    )


def wait_for_steps(job: jobs.TrainingJob, attempt: int, count: int) -> list[dict[str, Any]]:
    def poll() -> list[dict[str, Any]]:
        matches = records(job, "step", attempt)
        return matches if len(matches) >= count else []

    return jobs.wait_until(f"{count} steps of attempt {attempt}", poll, job.describe)


def row(name: str, samples: list[float], unit: float = 1.0) -> str:
    ordered = sorted(samples)
    p95 = ordered[min(len(ordered) - 1, round(0.95 * (len(ordered) - 1)))]
    figures = (statistics.median(ordered), p95, ordered[0], ordered[-1])
    return f"| {name} | {len(samples)} | " + " | ".join(f"{figure * unit:.2f}" for figure in figures) + " |"


def report(plans: list[float], starts: list[dict[str, float]], memory: list[float], s3: list[float]) -> str:
    parts = "\n".join(
        f"| {part} | " + " | ".join(f"{start[part]:.2f}" for start in starts) + " |" for part in starts[0]
    )
    head = "| measurement | n | p50 | p95 | min | max |\n| --- | --- | --- | --- | --- | --- |"
    source = (
        f"Measured with `make bench NAME=recovery` on {datetime.now(UTC):%Y-%m-%d}, commit {get_commit()}:\n"
        f"{describe_machine()}."
    )
    return f"""## From a fault to the next completed step

{source}
The tiny model trains on two pods with ZeRO-3 over Gloo, and one rank receives SIGKILL. The table shows the seconds
from the signal until rank 0 logs the first step of the next attempt. No pod is replaced. For the S3 row, the snapshots
of both pods are erased just before the signal.

{head}
{row("restore from memory", memory)}
{row("restore from S3", s3)}

## From `kubectl apply` to the first completed step

{source}
The table shows {STARTS} starts in seconds, with the images already on the node. Kubernetes reports scheduling and
container start times in whole seconds, so a stage can appear negative.

| stage | {" | ".join(str(number + 1) for number in range(STARTS))} |
| --- | {" | ".join("---" for _ in starts)} |
{parts}

## One pass of the planner

{source}
The table shows the milliseconds to plan a healthy job with {PODS} pods, including directives.

{head}
{row("planner.plan", plans, 1000)}
"""


def main() -> None:
    namespace = f"bench-{uuid.uuid4().hex[:8]}"
    kubectl("create", "namespace", namespace)
    try:
        with Progress() as progress:
            task = progress.add_task("planner", total=1 + STARTS + 2 * KILLS)

            def on_progress() -> None:
                progress.advance(task)

            plans = measure_planner()
            on_progress()
            progress.update(task, description="starts")
            kubectl("apply", "-n", namespace, "-f", "-", stdin=jobs.SECRET)
            starts = []
            for _ in range(STARTS):
                starts.append(measure_startup(namespace))
                on_progress()
            progress.update(task, description="recoveries")
            body = jobs.tiny(
                "kills", f"bench-{uuid.uuid4().hex[:8]}", steps=1_000_000, watchdog={"restarts": {"max": 1000}}
            )
            kubectl("apply", "-n", namespace, "-f", "-", stdin=body)
            job = jobs.TrainingJob(kubectl, namespace, "kills", {})
            job.wait_step(1)
            memory = measure_recoveries(job, "memory", on_progress)
            s3 = measure_recoveries(job, "the store", on_progress)
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false", check=False)
    markdown = report(plans, starts, memory, s3)
    benchmark_report.write(markdown)
    print(markdown)
