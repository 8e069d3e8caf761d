"""Tests that no default of the built-in trainer can change for the runs that earlier versions have stored."""

import json

import pytest

from ciuic_api.spec.fingerprint import build_fingerprint, build_former_fingerprint
from ciuic_api.spec.job import JobSpec
from ciuic_api.training.defaults import DEFAULTS, FORMER_DEFAULTS, SOURCE_WEIGHT
from ciuic_api.training.spec import Training
from ciuic_api.wire.fingerprint import describe_differences
from ciuic_store.snapshots.shard_format import parse_header
from tests.support.golden_runs import get_run, select_runs


@pytest.mark.parametrize("run", select_runs("finetune", "job-file", "mixture"), ids=str)
def test_stored_fingerprint_matches_the_same_job(tmp_path, run):
    runs = run.unpack(tmp_path) / "deepseekjob-runs"
    written = json.loads((runs / "state" / run.name / "job.json").read_text())["spec"]
    spec = JobSpec.model_validate({"nodes": 1, "training": written["training"]})
    stored = json.loads((runs / "local" / run.name / "fingerprint.json").read_text())
    stored = {field: tuple(items) for field, items in stored.items() if field.startswith("training")}
    assert describe_differences(stored, build_fingerprint(spec, None), build_former_fingerprint(spec)) == ()


def test_default_that_older_checkpoints_lack_has_a_former_value(tmp_path):
    project = get_run("1429caf1", "finetune").unpack(tmp_path)
    shard = next(project.glob("deepseekjob-runs/local/*/steps/*/rank-00000"))
    recorded = parse_header(memoryview(shard.read_bytes())).state["run"]["defaults"]
    for defaults in DEFAULTS.values():
        assert defaults.keys() - recorded.keys() == {*FORMER_DEFAULTS, SOURCE_WEIGHT}


def test_defaults_outside_the_table_stay():
    """A checkpoint does not keep these. To change one, move it into the table of `defaults.py`."""
    training = Training.model_validate({"model": {"pretrained": "org/model"}, "lora": {}})
    assert (training.lora.get_rank(), training.lora.get_alpha()) == (16, 32)
    assert training.to_json() == {
        "model": {"pretrained": "org/model", "trustRemoteCode": False},
        "lora": {"dropout": 0.0},
        "data": {"path": "/opt/ciuic/data/kjv", "promptFormat": "Chat", "heldOutEvery": 20},
        "documentMasking": True,
        "accumulation": {
            "mode": "Fixed",
            "stages": [{"fromStep": 1000, "factor": 1.5}, {"fromStep": 5000, "factor": 2.0}],
            "rateScaling": "Disabled",
        },
        "precision": "Auto",
        "linearPrecision": {"fp32": [], "bf16": []},
        "learningRate": {"warmup": "Uniform"},
        "adam": {},
        "expertParallel": 1,
        "guards": {"spikeWindowSteps": 128},
        "seed": 42,
        "deterministic": False,
        "eval": {},
        "snapshots": {"peers": 0},
        "trackers": [],
    }


@pytest.mark.parametrize(
    ("evaluation", "saved", "is_whole"),
    [
        ({"path": "/valid.jsonl"}, {}, True),
        ({"path": "/valid.jsonl"}, FORMER_DEFAULTS, False),
        ({"path": "/valid.jsonl", "batches": 4}, {}, False),
        ({"path": "/valid.jsonl", "full": False}, {}, False),
        ({}, {}, False),
    ],
    ids=["new run", "stored run", "batches", "not full", "held-out records"],
)
def test_only_a_new_fine_tune_reads_its_evaluation_file_whole(evaluation, saved, is_whole):
    training = Training.model_validate({"model": {"pretrained": "org/model"}, "eval": evaluation})
    resolved = training.resolve(1, training.get_defaults() | saved).eval
    assert (bool(resolved.full), resolved.get_batches()) == (is_whole, 4)
