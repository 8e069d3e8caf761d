"""A run of the built-in trainer moves from one machine to a cluster with a real API server and operator."""

import asyncio
import json
import shutil
import signal
from pathlib import Path
from typing import Any

from tests.component.operator.checkpoint_steps import get_committed_step
from tests.component.operator.conftest import account, api, job, operator
from tests.component.train.published_configs import SUPPORTED, write_model
from tests.support.chat_models import get_template, write_tokenizer
from tests.support.local_runs import start_run
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

__all__ = ["account", "api", "job", "operator"]
RUN_SECONDS = 300.0


def build_spec(inputs: str, s3: S3Server) -> dict[str, Any]:
    training = {
        "steps": 100_000,
        "model": {"pretrained": f"{inputs}/model"},
        "data": {"path": f"{inputs}/chat.jsonl"},
        "checkpointEverySteps": 20,
        "lora": {"rank": 8},
        "sequenceLength": 64,
        "learningRate": {"peak": 1e-4},
    }
    store = {"path": f"s3://{s3.bucket}/runs", "run": "moving", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
    return {"nodes": 1, "accelerator": "cpu", "training": training, "checkpoint": store}


def write_inputs(directory: Path, spec: dict[str, Any]) -> None:
    directory.mkdir()
    write_model(directory / "model", SUPPORTED["DeepSeek-R1-Distill-Qwen"])
    write_tokenizer(directory / "model", get_template("deepseek"))
    records = [json.dumps({"prompt": f"{n}+1?", "completion": str(n + 1)}) for n in range(100)]
    (directory / "chat.jsonl").write_text("\n".join(records))
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "job"}, "spec": spec}
    (directory / "job.yaml").write_text(json.dumps(body))


async def test_a_cluster_continues_a_run_only_after_it_has_stopped_locally(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    environ = s3.environment() | {"OMP_NUM_THREADS": "1"}
    pods = Pods(job, tmp_path, environ, None)
    kubelet = asyncio.create_task(pods.run())
    try:
        home = tmp_path / "home"
        write_inputs(home, build_spec(".", s3))
        volume = shutil.copytree(home, tmp_path / "volume")
        await operator.start()
        with start_run(home, "-f", "job.yaml", env=environ) as local:
            await asyncio.to_thread(local.wait_until, lambda summary: summary.step)
            job.apply(**build_spec(str(volume), s3))
            await job.wait_for_status("the job waits for the local run", RUN_SECONDS, reason="RunOwned")
            local.process.send_signal(signal.SIGINT)
            assert await asyncio.to_thread(local.wait) == -signal.SIGINT, local.output
            saved = local.job.last_committed

        status = await job.wait_for_status("the job trains", RUN_SECONDS, state="Running")
        assert saved is not None and status["checkpoints"]["restored"]["step"] == saved.step

        with start_run(home, "-f", "job.yaml", env=environ) as local:
            assert await asyncio.to_thread(local.wait) == 1, local.output
            assert f"{job.namespace}/{job.name}" in local.output and "continues after step" not in local.output
        await eventually("the job saves", lambda: get_committed_step(job) > saved.step, RUN_SECONDS)
        assert job.status()["attempt"] == status["attempt"]
    finally:
        kubelet.cancel()
        print(pods.log()[-4000:], *job.events(), sep="\n")
        pods.stop()
        s3.stop()
