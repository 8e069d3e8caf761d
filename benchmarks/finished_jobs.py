"""Measure what finished jobs cost a real operator after its restart, and update docs/measurements/benchmarks.md.

Usage: `make bench NAME=finished-jobs [ARGS=jobs]` (default 10,000). It starts its own API server.
"""

import asyncio
import json
import re
import ssl
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from ciuic_api.wire.messages import AgentState
from tests.support import benchmark_report
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.processes import api_server, operator_process
from tests.support.processes.api_server import ApiServer, get_jobs_path
from tests.support.processes.live_job import LiveJob
from tests.support.processes.operator_process import OperatorProcess
from tests.support.waiting import eventually

MEMORY_LIMIT_MIB = 1024
WRITERS = 8


async def restart_and_recover(operator: OperatorProcess, job: LiveJob, finished: int) -> tuple[float, int, int]:
    """Lose a rank while the operator is down. Return the seconds until the restart, the peak MiB and the metric series."""
    attempt = job.status()["attempt"]
    next(iter(job.agents.values())).lose_rank()
    started_at = time.monotonic()
    await operator.start()
    await eventually("the job restarts", lambda: job.status()["attempt"] > attempt, pause=0.05)
    seconds = time.monotonic() - started_at
    loaded = f'deepseekjob_jobs{{state="Complete"}} {finished}.0'
    await eventually("all jobs are loaded", lambda: loaded in operator.fetch("/metrics")[1], pause=1.0)
    await job.wait_for_status("it runs again", state="Running")
    series = len(re.findall(r"^\w", operator.fetch("/metrics")[1], re.MULTILINE))
    mib = operator.read_peak_memory_mib()
    await operator.stop()
    return seconds, mib, series


def copy_job(api: ApiServer, model: LiveJob, count: int) -> None:
    body, path = model.body(), get_jobs_path(model.namespace)

    def copy(numbers: range) -> None:
        connection = HTTPSConnection(api.url.removeprefix("https://"), context=ssl._create_unverified_context())

        def write(method: str, url: str, content: dict[str, Any]) -> dict[str, Any]:
            headers = {"Authorization": f"Bearer {api_server.TOKEN}", "Content-Type": "application/json"}
            connection.request(method, url, json.dumps(content).encode(), headers)
            result: dict[str, Any] = json.load(connection.getresponse())
            assert result["kind"] == body["kind"], result
            return result

        for number in numbers:
            metadata = {"name": f"run-{number}", "labels": model.labels}
            job = write(
                "POST", path, {key: body[key] for key in ("apiVersion", "kind", "spec")} | {"metadata": metadata}
            )
            write("PUT", f"{path}/run-{number}/status", job | {"status": body["status"]})
        connection.close()

    with ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(copy, (range(first, count, WRITERS) for first in range(WRITERS))))


async def measure(api: ApiServer, operator: OperatorProcess, count: int) -> str:
    # The namespace of the running jobs is listed last. Each fails once, because a second failure would add a backoff.
    model, first, second = LiveJob(api, "sweeps"), LiveJob(api, "team-1"), LiveJob(api, "team-2")
    await operator.start()
    for job in (model, first, second):
        api.create_namespace(job.namespace)
        await job.start(env=[{"name": "LR", "value": "0.1"}], resources={"limits": {"memory": "64Gi"}})
    for agent in model.agents.values():
        agent.state, agent.exit_code = AgentState.EXITED, 0
    await model.wait_for_status("it ends", state="Complete")
    await model.stop_agents()
    for name in model.pods():
        model.set_phase(name, "Succeeded")
    await model.wait_for_status("its status is final", ready="0/2")
    await operator.stop()
    before = await restart_and_recover(operator, first, 1)
    await asyncio.to_thread(copy_job, api, model, count)
    after = await restart_and_recover(operator, second, count + 1)
    for job in (first, second):
        await job.stop_agents()
    return f"""## Finished jobs

Measured with `make bench NAME=finished-jobs ARGS={count}` on {datetime.now(UTC):%Y-%m-%d}, commit {get_commit()},
on {describe_machine()}. A real operator restarts against a real API server, while a running job has lost a rank.
The pods of the finished jobs have been deleted.

| measurement | 1 finished job | {count} more |
| --- | --- | --- |
| from the operator's start to the job's restart | {before[0]:.1f} s | {after[0]:.1f} s |
| peak memory | {before[1]} MiB | {after[1]} MiB |
| metric series | {before[2]} | {after[2]} |

This {"fits" if after[1] < MEMORY_LIMIT_MIB else "exceeds"} the default memory limit of {MEMORY_LIMIT_MIB} MiB.
"""


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        api_server.running(Path(directory)) as api,
        operator_process.operator_process(operator_process.grant(api), Path(directory) / "operator") as operator,
    ):
        markdown = asyncio.run(measure(api, operator, int(sys.argv[1]) if len(sys.argv) > 1 else 10_000))
    print(markdown)
    benchmark_report.write(markdown)
