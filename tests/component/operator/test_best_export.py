"""A job that overfits exports its best checkpoint. The test uses real ranks, agents, operator and S3 server."""

import asyncio
import json
import random
import string
from pathlib import Path

import pytest

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server


@pytest.mark.suite("components")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("memory", [{}, {"sizeLimit": "1Ki"}], ids=["with_snapshots", "without_snapshots"])
async def test_best_checkpoint_is_saved_and_exported(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory: dict[str, str]
) -> None:
    (tmp_path / "train.txt").write_text("In the beginning was the step, and the step was with the rank.\n" * 200)
    tokenize([tmp_path / "train.txt"], tmp_path / "tokens", Options(held_out_every=0, document_lines=20))
    # The loss on random digits rises while the model learns the sentence.
    (tmp_path / "validation.txt").write_text("".join(random.Random(0).choices(string.digits, k=300)))
    options = Options(held_out_every=0, tokenizer=tmp_path / "tokens" / "tokenizer.json")
    tokenize([tmp_path / "validation.txt"], tmp_path / "validation", options)
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment() | {"OMP_NUM_THREADS": "1"}, None)
    training = {
        "epochs": 1,
        "sequenceLength": 32,
        "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
        "trackers": ["JsonStdout"],
        "data": {"path": str(tmp_path / "tokens")},
        "learningRate": {"warmupRatio": 0.1},
        "eval": {"path": str(tmp_path / "validation"), "everyEpochs": 0.25, "full": True},
        "snapshots": memory,
        "export": {"path": f"s3://{s3.bucket}/model", "checkpoint": "Best"},
    }
    store = {"endpoint": s3.endpoint, "region": "us-east-1", "pathStyle": True}
    try:
        await operator.start()
        job.apply(
            training=training,
            checkpoint={"path": f"s3://{s3.bucket}/run", "secretName": "s3", "s3": store},
        )
        await job.wait_for_pods("tiny-0-0", "tiny-1-1")
        pods.start()
        status = await job.wait_for_status("it completes", 900, state="Complete")
        assert ("takes no snapshots" in pods.agents["tiny-0-0"].log) is bool(memory)
        assert status["checkpoints"]["lastCommitted"]["step"] == status["progress"]["step"]
        lines = [line for line in pods.agents["tiny-0-0"].log.splitlines() if '"kind": "eval"' in line]
        losses = {record["step"]: record["loss"] for record in (json.loads(line[line.index("{") :]) for line in lines)}
        best = min(losses.keys() - {0}, key=losses.__getitem__)
        assert len(losses) == 5
        assert best < status["progress"]["step"]
        assert json.loads((s3.bucket_path / "model/ciuic_export.json").read_text())["step"] == best

        from ciuic_trainer.commands import export

        for name, value in s3.environment().items():
            monkeypatch.setenv(name, value)
        run = f"s3://{s3.bucket}/run/{job.namespace}/tiny"
        offline = tmp_path / "offline"
        location = [f"--endpoint={s3.endpoint}", "--region=us-east-1", "--path-style"]
        await asyncio.to_thread(export.main, [run, str(offline), "--checkpoint=best", *location])
        assert (offline / "model.safetensors").read_bytes() == (s3.bucket_path / "model/model.safetensors").read_bytes()
    finally:
        pods.stop()
        s3.stop()
