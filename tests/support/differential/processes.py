"""Runs both kinds of job as local processes: a restart loop for the plain Job, and a real agent under the real operator."""

import asyncio
import json
import os
import signal
import sys
import uuid
from contextlib import suppress
from pathlib import Path

from tests.support import environments
from tests.support.differential.runs import MAX_PLAIN_RESTARTS, JobEnd, Run
from tests.support.processes.api_server import ApiServer, free_ports, get_jobs_path
from tests.support.processes.kubelet import Pods
from tests.support.processes.live_job import LiveJob
from tests.support.python_versions import install_python
from tests.support.waiting import GUARD_SECONDS, eventually

POLL_SECONDS = 2.0
"""Many jobs run at once, so frequent polls would cost more than the jobs."""


def build_environment(run: Run) -> dict[str, str]:
    programs = Path(sys.executable).parent
    if run.program.packages is not None:
        programs = environments.install(run.program.packages) / "bin"
    elif run.program.python is not None:
        programs = install_python(run.program.python).parent
    return run.environment | {"PATH": f"{programs}:/usr/bin:/bin", "HOME": str(run.directory)}


async def run_plain_job(run: Run) -> JobEnd:
    """Restart the command until it succeeds. As in a container, its end also ends all processes that it has started."""
    torchrun = {"PET_NPROC_PER_NODE": str(run.program.ranks), "PET_MASTER_PORT": str(free_ports(1)[0])}
    log = run.directory / "plain.log"
    exit_codes: list[int] = []
    with log.open("w") as output:
        while 0 not in exit_codes and len(exit_codes) <= MAX_PLAIN_RESTARTS:
            process = await asyncio.create_subprocess_exec(
                *run.program.command,
                cwd=run.volume,
                env=build_environment(run) | torchrun,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                exit_codes.append(await asyncio.wait_for(process.wait(), GUARD_SECONDS))
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return JobEnd(0 in exit_codes, len(exit_codes) - 1, log.read_text())


async def run_deepseek_job(api: ApiServer, run: Run) -> JobEnd:
    """Run the job with a volume as its store. The submissions of one run have the same namespace and name."""
    job = LiveJob(api, f"test-{uuid.uuid5(uuid.NAMESPACE_URL, str(run.directory)).hex[:12]}")
    store = run.directory / "store"
    if not store.exists():
        store.mkdir()
        api.create_namespace(job.namespace)
    disk = run.directory / f"pod-{uuid.uuid4().hex[:8]}"
    disk.mkdir()
    pods = Pods(job, disk, build_environment(run), None)
    pods.store_volume, pods.working_directory = store, run.volume
    body = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": job.name, "labels": job.labels},
        "spec": run.build_spec({"path": "pvc://store/runs"}),
    }
    api.write("POST", get_jobs_path(job.namespace), body)
    try:
        await eventually("the pod exists", job.pods, pause=POLL_SECONDS)
        pods.start()
        await eventually("it ends", lambda: job.status()["state"] in ("Complete", "Failed"), pause=POLL_SECONDS)
    except AssertionError as error:
        error.add_note(f"{run.directory}\n{pods.log()}\n{job.status()}")
        raise
    finally:
        status = job.status()
        pods.stop()
        api.write("DELETE", f"{get_jobs_path(job.namespace)}/{job.name}", {})
        api.write("DELETE", f"/api/v1/namespaces/{job.namespace}/pods", {"gracePeriodSeconds": 0})
    log = "\n".join([*(agent.log for agent in pods.agents.values()), json.dumps(status)])
    stored = {str(path.relative_to(store)): path.read_bytes() for path in store.rglob("*") if path.is_file()}
    return JobEnd(status["state"] == "Complete", status.get("restarts", {}).get("total", 0), log, stored)
