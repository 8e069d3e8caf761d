"""Tests that a failed job can be corrected by editing the field that a message names and applying the file again."""

import ast
import asyncio
import copy
import json
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.signatures import SIGNATURES
from ciuic_api.spec.job import JobSpec
from ciuic_api.status.job import JobStatus, State
from ciuic_api.stored_status import pack_status
from ciuic_operator import planner
from ciuic_operator.controller.parse_job import parse
from tests.support import ROOT
from tests.support.builders import world
from tests.support.chat_models import get_template, write_tokenizer
from tests.support.processes.live_job import LiveJob
from tools.crd import model_schema
from tools.processes.api_server import ApiServer, get_jobs_path
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server

Json = dict[str, Any]
SOURCES = (
    "trainer_image/ciuic_trainer",
    "agent/ciuic_agent",
    "store/ciuic_store",
    "operator/ciuic_operator/planner",
    "operator/ciuic_operator/watchdog",
)
COMMON = {"nodes": 2, "accelerator": "cpu", "checkpoint": {"path": "s3://ckpt/a"}}
FINE_TUNING = {"model": {"pretrained": "org/a"}, "data": {"path": "org/a"}, "learningRate": {"peak": 1e-5}}
JOBS: dict[str, Json] = {
    "fine-tuning": {
        "training": {
            "epochs": 1,
            "sequenceLength": 64,
            "lora": {},
            "export": {"path": "s3://ckpt/model"},
            **FINE_TUNING,
        }
    },
    "script": {
        "command": ["python", "train.py"],
        "checkpoint": {"path": "s3://ckpt/a", "directory": "/output"},
        "code": {"digest": f"sha256:{'0' * 64}"},
        "packageIndex": {"url": "https://mirror/simple"},
        "cache": {"medium": "HostPath", "path": "/cache"},
    },
    "pretraining": {
        "training": {"steps": 1000, "accumulation": {"mode": "Dynamic"}},
        "accelerator": "nvidia",
        "network": {"rdma": {"mode": "SharedDevice", "resourceName": "rdma/a"}},
    },
}
VALUES: Json = {
    "boolean": [True, False],
    "integer": [2, 4, 200, 10**9],
    "number": [1e-4, 2],
    "string": ["other", "/other", "s3://ckpt/other", "http://other", "8Gi"],
    "array": [["other"]],
    "object": [{}],
    "training.data.encoding": ["cp1250"],
    "alerts": [[{"receiver": "oncall"}]],
    "datasets": [[{"source": "s3://ckpt/data", "path": "/data/"}]],
    "elastic.minNodes": [1],
    "env": [[{"name": "A", "value": "b"}]],
    "resources": [{"requests": {"cpu": "2"}}],
    "resources.requests": [{"cpu": "2"}],
    "training.accumulation.prometheus": [{"url": "http://other", "utilization": "a", "freeMemory": "b"}],
    "training.data.sources": [[{"path": "/other"}]],
    "training.linearPrecision": [{"fp32": ["lm_head"]}],
    "training.model.config.vocab_size": [8192],
    "training.rankWeights.values": [[1, 2]],
    "training.trackers": [["JsonLines"]],
    "watchdog.exitCodeRules": [[{"codes": [3], "action": "Fail"}]],
    "watchdog.notifyOnly": [["Hang"]],
}
"""The values to try, by type. A field that accepts none of them has its own entry."""
LIVE_FIELDS = ("alerts", "checkpoint.keep", "preflight", "runPolicy", "scheduling")
"""These fields apply without new pods, so a failed job also needs `kubectl deepseek restart`."""


def list_messages() -> Iterator[str]:
    remedies = (*(reason.entry.remedy for reason in Reason), *(signature.remedy for signature in SIGNATURES))
    yield from (remedy.en for remedy in remedies if remedy)
    for file in (file for source in SOURCES for file in (ROOT / source).rglob("*.py")):
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        yield from (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)


def find_named_fields() -> dict[str, Json]:
    """Return the schema of each field that a message names. Messages may leave out `spec.` and `training.`."""
    schema = model_schema(JobSpec)
    fields = {}
    words = set(re.findall(r"\b[a-z]+(?:[A-Z]\w*|\.\w+)+", " ".join(list_messages())))
    for word in sorted({"nodes", "accelerator", *words}):
        for dotted in (word.removeprefix("spec."), f"training.{word}"):
            node = schema
            for name in dotted.split("."):
                node = node.get("properties", {}).get(name, {})
            if node:
                fields[dotted] = node
    return {name: node for name, node in fields.items() if not any(other.startswith(f"{name}.") for other in fields)}


def list_edits(body: Json, dotted: str, schema: Json) -> Iterator[Json]:
    *owners, name = dotted.split(".")
    for value in VALUES.get(dotted) or schema.get("enum") or VALUES[schema.get("type", "integer")]:
        edited = copy.deepcopy(body)
        node = edited["spec"]
        for owner in owners:
            node = node.setdefault(owner, {})
        if node.get(name) != value:
            node[name] = value
            yield edited


def can_correct(api: ApiServer, failed: Json, dotted: str, schema: Json) -> bool:
    """Return whether the API server accepts a new value, and the planner then starts the job again."""
    path = f"{get_jobs_path(failed['metadata']['namespace'])}/{failed['metadata']['name']}"
    for edited in list_edits(failed, dotted, schema):
        response = api.send("PUT", path, edited, dry_run=True)
        if response.error:
            continue
        plan = planner.plan(world(parse(response.body, "image").job, (), {}))
        if plan.status.state is State.PENDING or dotted.startswith(LIVE_FIELDS):
            return True
    return False


def test_every_field_that_a_message_names_can_be_corrected(job: LiveJob) -> None:
    fields = find_named_fields()
    assert {"training.data.columns", "training.sequenceLength", "checkpoint.run"} <= fields.keys()
    for name, spec in JOBS.items():  # Each field is valid in at least one of these jobs.
        job.name = name
        job.apply(**COMMON | spec)
        revision = parse(job.body(), "image").job.revision
        status = JobStatus(state=State.FAILED, attempt=1, ranks_started=True, revision=revision)
        failed = job.api.write(
            "PATCH", f"{get_jobs_path(job.namespace)}/{name}/status", {"status": pack_status(status.to_json())}
        )
        fields = {field: schema for field, schema in fields.items() if not can_correct(job.api, failed, field, schema)}
    assert not fields, " ".join(fields)


@pytest.fixture
async def s3(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[S3Server]:
    """Run a store, the operator and the job's pods."""
    server = S3Server(tmp_path / "s3")
    server.start()
    pods = Pods(job, tmp_path, server.environment() | {"OMP_NUM_THREADS": "1"}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield server
    kubelet.cancel()
    pods.stop()
    server.stop()


@pytest.mark.suite("components")
@pytest.mark.timeout(900)
async def test_corrected_job_trains_and_loses_no_checkpoint(s3: S3Server, job: LiveJob, tmp_path: Path) -> None:
    records = (json.dumps({"prompt": "Who?", "completion": "A whale."}) + "\n") * 40
    (tmp_path / "first.jsonl").write_text(records)
    (tmp_path / "second.jsonl").write_text(f"{records * 2}invalid\n")
    tokenizer = write_tokenizer(tmp_path / "tokenizer", get_template("qwen2"))

    def apply(bucket: str, file: str, nodes: int = 1, steps: int = 10**6) -> None:
        data = {"path": str(tmp_path / file), "tokenizer": str(tokenizer), "onInvalid": "Skip"}
        training = {
            "steps": steps,
            "sequenceLength": 128,
            "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
            "data": data,
        }
        store = {"path": f"s3://{bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
        training |= {"checkpointEverySteps": 10**6, "snapshots": {"everySteps": 10**6}}
        job.apply(
            nodes=nodes, hook={"prefork": "Disabled"}, training=training, checkpoint=store | {"keep": {"last": 2}}
        )

    apply("typo", "typo.jsonl", nodes=2)
    await job.wait_for_status("the bucket is missing", reason="StoreRefused")
    apply(s3.bucket, "typo.jsonl")
    status = await job.wait_for_status("the data is missing", state="Failed", attempt=1)
    assert "correct the path" in status["message"]
    apply(s3.bucket, "first.jsonl")
    await job.wait_for_status("it trains", state="Running", attempt=2, hasTrained=True)

    apply(s3.bucket, "second.jsonl", steps=1)  # The old ranks save their first checkpoint after this edit.
    status = await job.wait_for_status("its pod exits", state="Complete", attempt=3, step=1, readyPods=0)
    assert status["checkpoints"]["runStart"] == 3 and "restored" not in status["checkpoints"]
    assert {"DataUnused", "RunNotContinued"} <= {warning["reason"] for warning in status["warnings"]}
    assert list(s3.bucket_path.glob("runs/*/*/steps/*.a2*/*"))
