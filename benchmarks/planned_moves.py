"""Compare how long an in-place restart, a planned move and a pod deletion stop training, and publish the result."""

import asyncio
import json
import os
import signal
import statistics
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from ciuic_api.names import ANNOTATION_AVOID, LABEL_SLOT
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.metrics.log import JSON_LOG_DIR
from tests.support import benchmark_report
from tests.support.processes import api_server, operator_process
from tests.support.processes.kubelet import Pods
from tests.support.processes.live_job import LiveJob
from tests.support.processes.s3_server import S3Server
from tests.support.waiting import eventually

ROUNDS = 3
RESTART, MOVE, DELETION = "in-place restart", "planned move", "pod deletion"


async def wait_for_steps(logs: Path, attempt: int, count: int) -> list[dict[str, Any]]:
    """Wait until rank 0 has logged this many steps of an attempt, and return their records."""

    def read() -> list[dict[str, Any]]:
        lines = (line for file in logs.glob("*") for line in file.read_text().split("\n")[:-1])
        steps = [
            item
            for item in map(json.loads, lines)
            if (item["kind"], item["rank"], item["attempt"]) == ("step", 0, attempt)
        ]
        return steps if len(steps) >= count else []

    return await eventually(f"{count} steps of attempt {attempt}", read, pause=0.5)


async def interrupt(job: LiveJob, pods: Pods, logs: Path, kind: str, attempt: int) -> tuple[float, int]:
    """Interrupt slot 1. Return the seconds between the last old step and the first new one, and the repeated steps."""
    await wait_for_steps(logs, attempt, 12)
    await eventually("the old pod is gone", lambda: len(job.pods()) == 2, pause=0.5)
    (name,) = (name for name, pod in job.pods().items() if pod["metadata"]["labels"][LABEL_SLOT] == "1")
    if kind == RESTART:
        for pid in pods.agents[name].ranks():
            os.kill(pid, signal.SIGKILL)
    elif kind == MOVE:
        job.kubectl("annotate", "--overwrite", "dsj", job.name, f"{ANNOTATION_AVOID}={name}")
    else:
        job.kubectl("delete", "pod", name, "--wait=false")
    first = (await wait_for_steps(logs, attempt + 1, 1))[0]
    last = (await wait_for_steps(logs, attempt, 1))[-1]
    return first["time"] - last["time"], last["step"] + 1 - first["step"]


async def measure(api: api_server.ApiServer, directory: Path) -> dict[str, list[tuple[float, int]]]:
    (directory / "text").write_text("The quick brown fox jumps over the lazy dog.\n" * 6000)
    tokenize([directory / "text"], directory / "tokens", Options(held_out_every=10, document_lines=20))
    job, s3, logs = LiveJob(api, "moves"), S3Server(directory / "s3"), directory / "logs"
    api.kubectl("create", "namespace", job.namespace)
    job.kubectl("create", "serviceaccount", "default")
    s3.start()
    pods = Pods(job, directory, s3.environment() | {"OMP_NUM_THREADS": "1", JSON_LOG_DIR: str(logs)}, None)
    kubelet = asyncio.create_task(pods.run())
    results: dict[str, list[tuple[float, int]]] = {RESTART: [], MOVE: [], DELETION: []}
    try:
        with operator_process.operator_process(operator_process.grant(api), directory / "operator") as operator:
            await operator.start()
            job.apply(
                training={"steps": 1_000_000, "data": {"path": str(directory / "tokens")}, "eval": {"everySteps": 0}},
                checkpoint={"path": f"s3://{s3.bucket}/run", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}},
            )
            for attempt, kind in enumerate([*[RESTART, MOVE] * ROUNDS, DELETION], start=1):
                results[kind].append(await interrupt(job, pods, logs, kind, attempt))
                print(kind, results[kind][-1], job.status()["failureHistory"][-1], flush=True)
    except AssertionError:
        print(job.status(), pods.log())
        raise
    finally:
        kubelet.cancel()
        pods.stop()
        s3.stop()
    return results


def format_report(results: dict[str, list[tuple[float, int]]]) -> str:
    medians = {kind: statistics.median(seconds for seconds, _ in samples) for kind, samples in results.items()}
    rows = "\n".join(
        f"| {kind} | {len(samples)} | {medians[kind]:.2f} | {min(samples)[0]:.2f} | {max(samples)[0]:.2f} |"
        f" {sum(lost for _, lost in samples)} |"
        for kind, samples in results.items()
    )
    return f"""## Planned moves

Measured with `make bench NAME=planned-moves` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
The load average, including other work, was {os.getloadavg()[1]:.0f}. The tiny model trains in two pods with a real API server,
operator and S3 server. Pods are local processes, so a deletion includes no scheduling, image pull or container start.
The table shows the seconds from the last step of one attempt to the first step of the next.

| interruption | n | p50 | min | max | lost steps, total |
| --- | --- | --- | --- | --- | --- |
{rows}

A planned move stops training for {medians[MOVE] / medians[RESTART]:.1f} times as long as an in-place restart.
The target is at most 2.
A large model also needs the time to copy one pod's snapshot over the network, which was not measured.
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as name, api_server.running(Path(name)) as api:
        report = format_report(asyncio.run(measure(api, Path(name))))
    benchmark_report.write(report)
    print(report)
