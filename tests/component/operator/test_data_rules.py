"""Tests for the API server's validation of `spec.training.data`."""

from typing import Any

import pytest

from tests.component.operator.job_bodies import dry_run
from tools.processes.api_server import ApiServer, get_jobs_path

Json = dict[str, Any]
SAVED = {"step": 1, "attempt": 1, "tier": "Store", "at": "2026-01-01T00:00:00Z"}
WEB = {"path": "s3://tokens/web", "weight": 3}
CODE = {"path": "/tokens/code", "weight": 1}


def job(training: Json, **spec: Any) -> Json:
    fields = {
        "nodes": 2,
        "accelerator": "cpu",
        "training": {"steps": 9, **training},
        "checkpoint": {"path": "s3://ckpt/x"},
    }
    return {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": "data-rules"},
        "spec": fields | spec,
    }


@pytest.mark.parametrize(
    ("training", "message"),
    [
        ({"data": {"path": "/elsewhere", "sources": [CODE]}}, "training.data.path has no effect when sources is set"),
        ({"data": {"sources": [{**CODE, "weight": 0}]}}, "training.data.sources needs a weight above 0"),
        ({"data": {"heldOutEvery": 1}}, "training.data.heldOutEvery 1 leaves no records for training"),
        ({"data": {"path": "/data", "split": "test"}}, "apply only if the path next to them is a dataset ID"),
        ({"data": {"sources": [{**CODE, "subset": "a"}]}}, "apply only if the path next to them is a dataset ID"),
        ({"data": {"columns": {"text": "a", "response": "b"}}}, "columns.text is for plain text"),
        ({"data": {"columns": {"messages": "a", "prompt": "b"}}}, "columns.messages is the whole conversation"),
        ({"epochs": 2}, "training needs exactly one of steps and epochs"),
        ({"steps": None, "epochs": 2, "accumulation": {"mode": "Dynamic"}}, "training.epochs needs a known number"),
        ({"rankWeights": {"values": [1, 2, 3]}}, "training.rankWeights.values must have a number for each rank"),
        ({"rankWeights": {"mode": "Auto", "values": [1, 2]}}, "training.rankWeights needs either values or mode: Auto"),
    ],
)
def test_invalid_data_is_rejected_with_a_message(api: ApiServer, training: Json, message: str) -> None:
    assert message in dry_run(api, job(training)).error


def test_ids_on_both_hubs_are_accepted(api: ApiServer) -> None:
    sources = [{"path": "org/a", "subset": "b", "split": "c"}, {"path": "modelscope://org/a", "revision": "v1"}]
    training = {"data": {"sources": sources, "tokenizer": "modelscope://org/b", "onInvalid": "Skip"}}
    assert not dry_run(api, job(training)).error


def test_only_weights_can_change_after_a_checkpoint(api: ApiServer) -> None:
    def changed(*sources: Json, **settings: Any) -> str:
        body = job({"data": {"sources": list(sources), **settings}, "rankWeights": {"values": [1, 2]}}, cache={})
        return api.run("apply", "--dry-run=server", "-f", "-", stdin=body).stderr

    first = job({"data": {"sources": [WEB, CODE]}, "rankWeights": {"values": [1, 2]}}, cache={})
    assert (result := api.run("apply", "-f", "-", stdin=first)).returncode == 0, result.stderr
    api.write(
        "PATCH", f"{get_jobs_path('default')}/data-rules/status", {"status": {"checkpoints": {"lastCommitted": SAVED}}}
    )
    assert changed({**WEB, "weight": 5}, CODE) == ""
    assert "training.data cannot be changed" in changed({**WEB, "path": "s3://tokens/other"}, CODE)
    assert "sources[].columns cannot be changed" in changed(WEB, {**CODE, "columns": {"text": "a"}})
    assert "training.data.chatTemplate cannot be changed" in changed(WEB, CODE, chatTemplate="x")
    assert "training.data.overlongRecords cannot be changed" in changed(WEB, CODE, overlongRecords="Skip")
    assert changed(WEB, CODE, overlongRecords="Truncate") == "", "an earlier CRD has stored this value unasked"
    api.kubectl("delete", "dsj", "data-rules")


def test_stored_default_of_quantize_may_be_left_out_after_a_checkpoint(api: ApiServer) -> None:
    def apply(lora: Json | None, *options: str) -> str:
        body = job({"model": {"pretrained": "org/model"}, "data": {"path": "/data"}, "lora": lora})
        return api.run("apply", *options, "-f", "-", stdin=body).stderr

    assert apply({"rank": 8, "quantize": False}) == ""
    api.write(
        "PATCH", f"{get_jobs_path('default')}/data-rules/status", {"status": {"checkpoints": {"lastCommitted": SAVED}}}
    )
    assert apply({"rank": 8}, "--dry-run=server") == ""
    for lora in ({"rank": 8, "quantize": True}, {"rank": 4}, {"rank": 8, "targetModules": ["q_proj"]}, {}, None):
        assert "training.lora cannot be changed" in apply(lora, "--dry-run=server")
    api.kubectl("delete", "dsj", "data-rules")
