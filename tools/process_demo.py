"""Run the demo with processes in place of pods. `tools.demo` installs the packages and then starts this module.

Everything lives in a temporary directory and ends with this process.
"""

import asyncio
import os
import secrets
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import yaml

from ciuic.ipc.progress import ProgressReader
from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from ciuic_api.stored_status import unpack_status
from tools import demo
from tools.localcluster.layout import S3_BUCKET
from tools.localcluster.output import Failure, report
from tools.processes import api_server, operator_process
from tools.processes.jobs import Job
from tools.processes.kubelet import Pods
from tools.processes.minio_server import serve_minio
from tools.processes.s3_server import S3Server
from tools.processes.waiting import POLL_SECONDS, until

RANK_VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
UNGUARDED = {REPORT_FILE_ENV: ""}
"""Tests fail if an event loop is slow. The demo must also pass on a busy host."""
LEFT_OUT = """\
  The API server, the operator, the agents, the S3 server and ZeRO-3 were real. They have now stopped.
  There were no images, containers, Helm chart, scheduler, kubelet, pod network or resource limits.
  To fine-tune a model and then try real pods, continue with docs/quick-start.md."""


def submit_job(job: Job, store_endpoint: str) -> None:
    body = yaml.safe_load((demo.ROOT / "deploy/examples/tiny.yaml").read_text())
    body["spec"]["checkpoint"]["s3"]["endpoint"] = store_endpoint
    job.api.create_namespace(job.namespace)
    job.api.write("POST", api_server.get_jobs_path(job.namespace), body)


async def kill_rank(pods: Pods) -> None:
    """Send SIGKILL to rank 1 when it reaches `KILL_AT_STEP`."""
    while True:
        await asyncio.sleep(POLL_SECONDS)
        for agent in pods.agents.values():
            for record in agent.scratch.glob("attempt-*/progress-00001"):
                rank = ProgressReader(record).read()
                if rank is not None and rank.step >= demo.KILL_AT_STEP:
                    os.kill(rank.pid, signal.SIGKILL)
                    demo.announce_kill()
                    return


async def watch_job(job: Job, pods: Pods) -> None:
    """Run the job's pods and show its status until it finishes, and kill one rank along the way."""
    command = (sys.executable, "-m", "ciuic_cli", "status", job.name, "-n", job.namespace, "--watch")
    environment = os.environ | {"KUBECONFIG": str(job.api.kubeconfig)}
    watch = await asyncio.create_subprocess_exec(*command, env=environment, preexec_fn=api_server.die_with_parent)
    try:
        async with asyncio.timeout(demo.TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
            tasks = [group.create_task(pods.run(poll_seconds=1.0)), group.create_task(kill_rank(pods))]
            await watch.wait()
            for task in tasks:
                task.cancel()
    except TimeoutError:
        raise Failure(f"The job did not complete within {demo.TIMEOUT_SECONDS:.0f} s. See the output above.") from None


def run_demo(directory: Path) -> None:
    with ExitStack() as stack:
        demo.print_heading("Starting the Kubernetes API server, an S3 server and the operator")
        api = stack.enter_context(api_server.running(directory))
        secret_key = secrets.token_hex(16)  # Other users of the host can reach the server.
        store_endpoint = stack.enter_context(serve_minio(directory / "s3", S3_BUCKET, secret_key=secret_key))
        account = operator_process.grant(api)
        operator = stack.enter_context(operator_process.operator_process(account, directory / "operator"))
        operator.launch(**UNGUARDED)
        until(operator.is_ready)

        demo.print_heading(f"Running deploy/examples/tiny.yaml. Killing rank 1 after step {demo.KILL_AT_STEP}")
        job = Job(api, demo.NAMESPACE, demo.JOB)
        submit_job(job, store_endpoint)
        keys = S3Server.environment() | {"AWS_SECRET_ACCESS_KEY": secret_key}
        pods = Pods(job, directory, keys | RANK_VARIABLES | UNGUARDED, None)
        stack.callback(pods.stop)
        try:
            asyncio.run(watch_job(job, pods))
            demo.print_result(unpack_status(job.body().get("status", {})))
        except Failure as failure:
            raise Failure(f"{failure}\nThe logs of the pods end with:\n{pods.log()}") from None
    demo.print_heading("What this demo left out")
    print(LEFT_OUT)


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="deepseekjob-demo-") as directory:
            run_demo(Path(directory))
    except Failure as failure:
        report(failure)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
