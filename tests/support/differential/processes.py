"""Runs both kinds of job as local processes: a restart loop for the plain Job, and real agents under the real
operator."""

import asyncio
import json
import os
import signal
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from ciuic_agent.saves.attempt import PEER_WAIT_SECONDS
from ciuic_api.names import LABEL_SLOT, SPARE
from tests.support import environments
from tests.support.differential.corpus import Fault, Storage
from tests.support.differential.runs import MAX_PLAIN_RESTARTS, JobEnd, Run
from tests.support.justified_warnings import collect_warnings
from tests.support.processes.live_job import LiveJob
from tests.support.python_versions import install_python
from tests.support.stacks import install_stack
from tools.processes.api_server import ApiServer, free_ports, get_jobs_path
from tools.processes.kubelet import Pods
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS, eventually, until

POLL_SECONDS = 2.0
"""Many jobs run at once, so frequent polls would cost more than the jobs."""
JOB_BACKOFF_SECONDS = 10.0
"""A Kubernetes Job waits this long before its first restart, and twice as long before each further one."""
BUCKET = "checkpoints"
LATE_SECONDS = 40
LATE_AGENT = """
import os, time
from ciuic_agent import bootstrap, main_loop
from ciuic_agent.saves.restore.joint import JointRestore
run = JointRestore.run
def run_slowly(self, **options):
    run(self, **options)
    if self.directive.slot == {slot}:
        print("this pod starts late", flush=True)
        time.sleep({seconds})
JointRestore.run = run_slowly
main_loop.main(bootstrap.set_up_agent(os.environ))
"""
"""Delays a pod as a large restore does. Starting its agent late would not do, because all pods would wait for it."""


def build_environment(run: Run) -> dict[str, str]:
    programs = Path(sys.executable).parent
    if run.program.stack is not None:
        programs = install_stack(run.program.stack).parent
    elif run.program.packages is not None:
        programs = environments.install(run.program.packages) / "bin"
    elif run.program.python is not None:
        programs = install_python(run.program.python).parent
    return run.environment | {"PATH": f"{programs}:/usr/bin:/bin", "HOME": str(run.directory)}


async def run_plain_job(run: Run) -> JobEnd:
    """Restart all pods until they succeed. Their volumes are persistent, so a removed pod equals a killed rank."""
    for slot in range(run.program.pods):
        run.prepare_mount(slot)
    log = run.directory / "plain.log"
    with log.open("w") as output:
        for restarts in range(MAX_PLAIN_RESTARTS + 1):
            if restarts and run.fault is Fault.OUTAGE:  # After other faults, the pause would change nothing.
                await asyncio.sleep(JOB_BACKOFF_SECONDS * 2 ** (restarts - 1))
            if has_succeeded := await _run_plain_pods(run, output):
                break
    return JobEnd(has_succeeded, restarts, log.read_text())


async def _run_plain_pods(run: Run, output: TextIO) -> bool:
    """Return whether the command succeeds in all pods. As in a container, the processes that it has started end too."""
    port = str(free_ports(1)[0])
    environment = build_environment(run) | {"PET_NPROC_PER_NODE": str(run.program.ranks), "PET_MASTER_PORT": port}
    processes = []
    try:
        for slot, mount in enumerate(run.mounts):
            if run.program.pods > 1:
                environment |= {"RANK": str(slot), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
            process = await asyncio.create_subprocess_exec(
                *run.program.command, cwd=mount, env=environment, stdout=output, stderr=output, start_new_session=True
            )
            processes.append(process)
        exit_codes = await asyncio.wait_for(asyncio.gather(*(process.wait() for process in processes)), GUARD_SECONDS)
        return not any(exit_codes)
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


async def run_deepseek_job(api: ApiServer, run: Run, s3_endpoint: str | None = None) -> JobEnd:
    """Run the job with a volume as its store, or with `BUCKET`.

    The submissions of a run have one namespace and name.
    """
    job = LiveJob(api, f"test-{uuid.uuid5(uuid.NAMESPACE_URL, str(run.directory)).hex[:12]}")
    store = run.directory / "store"
    if not store.exists():
        store.mkdir()
        api.create_namespace(job.namespace)
    disk = run.directory / f"pod-{uuid.uuid4().hex[:8]}"
    disk.mkdir()
    environment = build_environment(run)
    removes_pod = run.fault in (Fault.EVICTED_POD, Fault.LOST_POD)
    if removes_pod:
        environment["WORKLOAD_FAULT"] = "wait"
    location: dict[str, Any] = {"path": "pvc://store/runs"}
    if s3_endpoint is not None:
        location = {"path": f"s3://{BUCKET}/runs", "secretName": "s3", "s3": {"endpoint": s3_endpoint}}
        environment |= S3Server.environment()
    pods = Pods(job, disk, environment, None)
    pods.store_volume = store if s3_endpoint is None else None
    pods.working_directory = run.volume
    if run.program.late_slot is not None:
        pods.agent_program = LATE_AGENT.format(slot=run.program.late_slot, seconds=LATE_SECONDS)
    if run.program.storage is not Storage.VOLUME:
        pods.prepare_volume = lambda slot: run.prepare_mount(run.program.faulty_slot if slot == SPARE else slot)
    body = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": job.name, "labels": job.labels},
        "spec": run.build_spec(location) | {"podTemplate": {"spec": _mount_colleague(run)}},
    }
    api.write("POST", get_jobs_path(job.namespace), body)
    try:
        await eventually("the pods exist", lambda: len(job.pods()) == run.program.pods, pause=POLL_SECONDS)
        if run.fault in (None, Fault.KILLED_RANK):
            pods.start()
            await _wait_for_end(job)
        else:  # The operator also replaces a pod whose ranks keep failing.
            async with asyncio.TaskGroup() as group:
                kubelet = group.create_task(pods.run(POLL_SECONDS))
                if removes_pod:
                    await _remove_pod(run, job, pods)
                elif run.fault is Fault.SLOW_AGENT:
                    await _pause_agent(run, job, pods)
                await _wait_for_end(job)
                kubelet.cancel()
    except Exception as error:
        error.add_note(f"{run.directory}\n{pods.log()}\n{job.status()}")
        raise
    finally:
        status = job.status()
        events = job.events()
        pods.stop()
        api.write("DELETE", f"{get_jobs_path(job.namespace)}/{job.name}", {})
        api.write("DELETE", f"/api/v1/namespaces/{job.namespace}/pods", {"gracePeriodSeconds": 0})
    logs = [path.read_text(errors="replace") for path in sorted(disk.glob("*/agent.log"))]
    return JobEnd(
        has_succeeded=status["state"] == "Complete",
        restarts=status.get("restarts", {}).get("total", 0),
        log="\n".join([*logs, json.dumps(status)]),
        stored={str(path.relative_to(store)): path.read_bytes() for path in store.rglob("*") if path.is_file()},
        committed_step=_get_committed_step(status),
        warnings=collect_warnings(events, status),
    )


def _mount_colleague(run: Run) -> dict[str, Any]:
    """Declare the colleague's directory as a volume. What changes on the pod's own disk is the job's result."""
    mount = {"name": "colleague", "mountPath": str(run.volume / "colleague")}
    volume = {"name": "colleague", "persistentVolumeClaim": {"claimName": "colleague"}}
    return {"containers": [{"name": "trainer", "volumeMounts": [mount]}], "volumes": [volume]}


def _find_faulty_pod(run: Run, job: LiveJob) -> str:
    names = {int(pod["metadata"]["labels"][LABEL_SLOT]): name for name, pod in job.pods().items()}
    return names[run.program.faulty_slot]


async def _pause_agent(run: Run, job: LiveJob, pods: Pods) -> None:
    """Pause an agent for longer than its peers wait for a lost pod, but not until the operator replaces it."""
    name = _find_faulty_pod(run, job)
    step = run.program.stored_step

    def pause_before_save() -> None:
        until(lambda: run.count_work() >= step - 2)
        pods.agents[name].pause()
        time.sleep(2 * PEER_WAIT_SECONDS)
        pods.agents[name].unpause()

    # Other runs block the event loop, which would move the pause, and extend it until the pod counts as lost.
    await asyncio.to_thread(pause_before_save)


async def _remove_pod(run: Run, job: LiveJob, pods: Pods) -> None:
    """Remove a pod while rank 0 waits at the point of the fault."""
    await eventually("the program reaches the fault", (run.directory / "killed").exists, pause=0.2)
    name = _find_faulty_pod(run, job)
    step = run.program.stored_step
    if run.fault is Fault.EVICTED_POD:
        pods.has_capacity = False  # The successor is created early, as a spare, and would empty the disk.
        job.api.write("DELETE", f"/api/v1/namespaces/{job.namespace}/pods/{name}", {})
        await eventually("the pod has ended", lambda: name not in pods.agents, pause=0.2)
        pods.has_capacity = True
    else:
        await eventually(f"save {step} is stored", lambda: _get_committed_step(job.status()) >= step, pause=1.0)
        pods.lose(name)


async def _wait_for_end(job: LiveJob) -> None:
    await eventually("it ends", lambda: job.status()["state"] in ("Complete", "Failed"), pause=POLL_SECONDS)


def _get_committed_step(status: dict[str, Any]) -> int:
    checkpoint = status.get("checkpoints", {}).get("lastCommitted")
    return int(checkpoint["step"]) if checkpoint else 0
