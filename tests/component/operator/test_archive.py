"""A run's log, curves and summary outlive its pods and its job, with the real operator, real agents and a real
store."""

import asyncio
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_cli.dashboard import logs, queries
from ciuic_cli.dashboard.runs import Stores
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.s3 import S3Store
from ciuic_store.run_archive import RunArchive, list_runs
from deepseekjob.cluster import kube
from tests.support.cluster.commands import bind_command
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = """
import os, signal, sys, time
from ciuic import progress

attempt = int(os.environ["CIUIC_ATTEMPT"])
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("last words")))
print("attempt", attempt, "uses", os.environ["AWS_SECRET_ACCESS_KEY"])
progress.step(attempt, loss=1 / attempt, accuracy=attempt / 4)
if attempt == 1:
    print("\\r45%", end="", flush=True)
    time.sleep(3600)
"""


async def test_log_and_curves_outlive_the_pod_and_the_job(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", s3.endpoint)
    pods = Pods(job, tmp_path, s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    path = f"s3://{s3.bucket}/runs"
    store = S3Store(s3.config())
    archive = RunArchive(store, f"runs/{job.namespace}/tiny")
    try:
        job.apply(
            nodes=1,
            command=[sys.executable, "-u", "-c", SCRIPT, "--api-key", "first-secret"],
            env=[{"name": "SETTING", "value": "second-secret"}],
            checkpoint={"path": path, "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}},
        )
        await eventually("the bar is logged", lambda: "[rank 0] 45% (updating)" in pods.log())
        await job.wait_for_status("the step is reported", step=1)
        job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
        await job.wait_for_status("the job completes", state="Complete")
        await eventually(
            "the agents exit", lambda: all(a.process and a.process.poll() is not None for a in pods.agents.values())
        )
        kubelet.cancel()
        job.kubectl("delete", "dsj", job.name)

        command = ("-m", "ciuic_cli", "logs", "tiny", "-n", job.namespace, "--store", path)
        printed = bind_command(sys.executable, job.api.kubeconfig)(*command, "--store-endpoint", s3.endpoint)
        first, last_words, boundary, second = printed.stdout.splitlines()
        assert (first, second) == ("[rank 0] attempt 1 uses ***", "[rank 0] attempt 2 uses ***")
        assert last_words == "[rank 0] 45%last words" and boundary.startswith("--- Attempt 2, ")
        samples = {(each.attempt, each.step, each.loss) for each in archive.read_history().samples}
        assert samples == {(1, 1, 1.0), (2, 2, 0.5)}
        assert {"accuracy": 0.5} in [each.values for each in archive.read_history().samples]
        assert store.get(f"runs/{job.namespace}/tiny/archive/failed.json")[0] == b"[[1,0]]"
        ((summary,),) = list_runs(store, f"runs/{job.namespace}").values()
        assert (summary.name, summary.state, summary.attempt, summary.step) == ("tiny", "Complete", 2, 2)
        assert summary.command[-2] == "--api-key" and "-secret" not in repr(summary)

        cluster = kube.connect(job.api.kubeconfig, None, job.namespace)
        with closing(Stores({"path": path, "s3": {"endpoint": s3.endpoint}})) as stores:
            (listed,) = queries.list_deleted_jobs(stores, cluster)["runs"]
            shown = queries.get_run_history(stores, cluster, listed["id"])["samples"]
            lines = logs.read_run_log(stores, cluster, listed["id"], "0", "1")["lines"]
        assert 0.5 in [sample.get("values.accuracy") for sample in shown]
        assert [line["attempt"] for line in lines if not line["agent"]] == [1, 1, 2]
    finally:
        kubelet.cancel()
        pods.stop()
        s3.stop()
        print(pods.log())


@pytest.mark.suite("components")
async def test_drained_pod_stores_the_results_and_the_completion_before_the_job_is_complete(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    pods = Pods(job, tmp_path, {}, None)
    pods.store_volume = volume = tmp_path / "volume"
    volume.mkdir()
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    output = tmp_path / "output"
    script = (
        f"echo started; until [ -e {tmp_path}/finish ]; do sleep 0.1; done; mkdir -p {output}; echo 42 > {output}/model"
    )
    checkpoint = {"path": "pvc://shared/runs", "directory": str(output)}
    try:
        job.apply(
            nodes=1,
            hook={"prefork": "Disabled"},
            launchMode="PerRank",
            command=["sh", "-c", script],
            checkpoint=checkpoint,
        )
        await eventually("the script runs", lambda: "] started" in pods.log())
        unmounted = volume.rename(tmp_path / "unmounted")
        volume.touch()  # Every write to the store fails now.
        (tmp_path / "finish").touch()
        await eventually("the success is recorded", lambda: "success" in job.status()["internal"], pause=0.2)
        job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
        await eventually("the pod terminates", lambda: "received SIGTERM" in pods.log())
        volume.unlink()
        unmounted.rename(volume)
        status = await job.wait_for_status("the job completes", state="Complete")
        pods.stop()
        assert status["attempt"] == 1
        assert "did not record" not in status["message"]
        store = open_store(StoreConfig(bucket="shared", prefix="runs", directory=str(volume)))
        ((summary,),) = list_runs(store, f"runs/{job.namespace}").values()
        assert summary.state == "Complete"
    finally:
        kubelet.cancel()
        pods.stop()
        print(pods.log())
