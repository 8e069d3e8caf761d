"""Measure hang detection for an unmodified script at default settings and update docs/measurements/benchmarks.md.

The API server, the operator and the agents run as local processes. The run takes 16 minutes and is mostly idle.
"""

import asyncio
import re
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.support import benchmark_report
from tests.support.processes import api_server, operator_process
from tests.support.processes.api_server import ApiServer
from tests.support.processes.kubelet import Pods
from tests.support.processes.live_job import LiveJob
from tests.support.waiting import eventually

SCRIPT = Path(__file__).with_name("train.py")
PHASE_SECONDS = 300
TIMEOUT_SECONDS = 1800
SCENARIOS = {
    "stopped": "Rank 1 is stopped with SIGSTOP",
    "blocked": "Rank 1 blocks in Python code while rank 0 waits in a collective",
    "healthy": f"An evaluation on rank 0, a save on rank 0 and an evaluation on both ranks, {PHASE_SECONDS} s each",
}


async def measure(api: ApiServer, directory: Path, scenario: str) -> str:
    """Run a scenario until the job completes or first fails, and return its table row."""
    api.kubectl("create", "namespace", scenario)
    api.kubectl("create", "serviceaccount", "default", "-n", scenario)
    await asyncio.to_thread(directory.mkdir)
    job = LiveJob(api, scenario)
    environment = {"SCENARIO": scenario, "PHASE_SECONDS": str(PHASE_SECONDS), "OMP_NUM_THREADS": "1"}
    pods = Pods(job, directory, environment, SCRIPT)

    def read_final_status() -> dict[str, Any]:
        pods.refresh_tokens()
        status = job.status()
        return status if status.get("failureHistory") or status.get("state") == "Complete" else {}

    job.apply()
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    try:
        pods.start()
        status = await eventually(f"{scenario} ends", read_final_status, TIMEOUT_SECONDS, pause=1.0)
        row = f"| {SCENARIOS[scenario]} | {describe_result(job, status, pods.agents['tiny-1-1'].log)} |"
    finally:
        pods.stop()
        job.kubectl("delete", "dsj", job.name, "--wait=false")
    print(row, flush=True)
    return row


def describe_result(job: LiveJob, status: dict[str, Any], log: str) -> str:
    failure = next(reversed(status.get("failureHistory", [])), None)
    if failure is None:
        stalls = sum(reason == "NoProgress" for reason, _ in job.events())
        return f"Complete with {status['restarts']['total']} restarts and {stalls} NoProgress events"
    hang = re.search(r"hanging at ([\d.]+)", log)
    if hang is None:
        return f"Unexpected restart: {failure['cause']}"
    return (
        f"{failure['reason']} after {time.time() - float(hang[1]):.0f} s, suspect rank {failure.get('rank', 'unknown')}"
    )


async def measure_scenarios() -> None:
    commit = benchmark_report.get_commit()
    with (
        tempfile.TemporaryDirectory() as directory,
        api_server.running(Path(directory)) as api,
        operator_process.operator_process(operator_process.grant(api), Path(directory, "operator")) as operator,
    ):
        await operator.start()
        rows = await asyncio.gather(*(measure(api, Path(directory, scenario), scenario) for scenario in SCENARIOS))
    benchmark_report.write(f"""## Hang detection for an unmodified script

Measured once with `make bench NAME=script-hangs` on {datetime.now(UTC):%Y-%m-%d}, commit {commit}. A
[plain DDP script](../benchmarks/script_hangs/train.py) ran on two CPU ranks with the default watchdog settings. The
operator and the agents were local processes. The target is 120 s for a stopped rank, and 630 s for a blocked one.

| scenario | result |
| --- | --- |
{chr(10).join(rows)}
""")


def main() -> None:
    asyncio.run(measure_scenarios())
