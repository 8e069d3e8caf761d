"""Tests for parsing a DeepSeekJob object, including defaults and validation errors."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.watchdog.log_rules import get_active_rules
from tests.component.operator.job_bodies import body

ANNOTATION = "ciuic.io/checkpoint-path"
AVOID = "ciuic.io/avoid-nodes"
LABEL = "ciuic.io/watchdog"


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"elastic": {"minNodes": 1}}, "elastic has no effect without automatic restarts"),
        (
            {
                "nodes": 4,
                "elastic": {"minNodes": 2},
                "watchdog": {},
                "training": {"steps": 1, "deepspeed": {"zero_optimization": {"zero_hpz_partition_size": 2}}},
            },
            "with elastic it must divide ranksPerNode",
        ),
    ],
)
def test_capacity_setting_without_effect_is_rejected(spec: dict[str, Any], message: str) -> None:
    ((_, problem),) = parse(body(**spec)).job.problems
    assert message in problem


def test_metadata_and_status_are_parsed() -> None:
    parsed = parse(body(status={"state": "Running", "attempt": 4, "nextIncarnation": 9}))
    job = parsed.job
    assert (job.namespace, job.name, job.uid, job.generation, parsed.version) == ("team", "tiny", "u-1", 3, "12")
    assert job.created_at.isoformat() == "2026-11-30T12:00:00+00:00"
    assert job.status.attempt == 4 and job.status.next_incarnation == 9
    assert not job.deleting and not job.problems and not job.watchdog and job.spec.checkpoint is None
    assert parse(body({"deletionTimestamp": "2026-11-30T12:01:00Z"})).job.deleting
    assert parse(body({"annotations": {"ciuic.io/take-over-run": "u-0"}})).job.take_over == "u-0"
    assert parse(body({"labels": None, "annotations": None})).job == parse(body()).job


@pytest.mark.parametrize(
    "reads", [{"data": {"path": "s3://b/tokens"}}, {"model": {"pretrained": "s3://b/model"}, "data": {"path": "/data"}}]
)
def test_s3_inputs_require_a_checkpoint_path(reads: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"training": {"steps": 10, "sequenceLength": 64, **reads}, "cache": {}}
    ((reason, message),) = parse(body(**fields)).job.problems
    assert reason is Reason.INVALID_SPEC and "set checkpoint.path" in message
    assert not parse(body({"annotations": {ANNOTATION: "s3://my-bucket/x"}}, **fields)).job.problems


def test_unused_devices_are_rejected() -> None:
    def problems(amount: object = 8, **spec: Any) -> tuple[object, ...]:
        limits = {"nvidia.com/gpu": amount} if amount != [] else amount
        template = {"spec": {"containers": [{"name": "trainer", "resources": {"limits": limits}}]}}
        return parse(body(accelerator="nvidia", podTemplate=template, **spec)).job.problems

    assert "set ranksPerNode: 8 and remove nvidia.com/gpu from podTemplate" in str(problems())
    assert not problems(ranksPerNode=8) and not problems(command=["python", "x"]), "a script may use them all"
    assert not any(map(problems, (0, None))), "a pod may request parts of a GPU instead"
    assert "write a quantity" in str(problems("x")) and "write a map" in str(problems([]))


def test_checkpoint_path_annotation_and_default_run_are_applied() -> None:
    by_annotation = parse(body({"annotations": {ANNOTATION: "s3://my-bucket/deepseek-ckpts"}})).job
    assert by_annotation.spec.checkpoint is not None
    assert by_annotation.spec.checkpoint.path == "s3://my-bucket/deepseek-ckpts"
    assert by_annotation.spec.checkpoint.run == "team/tiny"
    by_spec = parse(body(checkpoint={"path": "s3://my-bucket/x", "run": "team/moe"})).job
    assert by_spec.spec.checkpoint is not None and by_spec.spec.checkpoint.run == "team/moe"
    both = parse(body({"annotations": {ANNOTATION: "s3://my-bucket/x"}}, checkpoint={"path": "s3://my-bucket/x"})).job
    assert not both.problems
    joined = parse(body({"annotations": {ANNOTATION: "s3://my-bucket/x"}}, checkpoint={"run": "a"})).job
    assert joined.spec.checkpoint is not None and joined.spec.checkpoint.run == "a" and not joined.problems


@pytest.mark.parametrize(
    ("meta", "spec", "fragments"),
    [
        ({ANNOTATION: "s3://other/x"}, {"checkpoint": {"path": "s3://my-bucket/x"}}, ["s3://other/x", "equal"]),
        ({ANNOTATION: "my-bucket/x"}, {}, ["my-bucket/x", "s3://my-bucket/deepseek-ckpts"]),
        ({ANNOTATION: "s3://b/x\n"}, {}, ["use an S3 URL"]),
        ({AVOID: "node7,Node 8"}, {}, [AVOID, "'Node 8'", "node7,node9"]),
        ({AVOID: ",".join(f"node{n}" for n in range(65))}, {}, [AVOID, "65 nodes", "at most 64"]),
    ],
)
def test_invalid_annotations_are_reported(meta: dict[str, str], spec: dict[str, Any], fragments: list[str]) -> None:
    job = parse(body({"annotations": meta}, **spec)).job
    ((reason, message),) = job.problems
    assert reason is Reason.INVALID_SPEC and all(fragment in message for fragment in fragments)


def test_annotation_enables_directory_checkpoints_for_a_script() -> None:
    job = parse(body({"annotations": {ANNOTATION: "s3://my-bucket/x"}}, command=["python", "x.py"])).job
    assert job.capabilities.has_checkpoint_directory and job.has_store and not job.problems


def test_invalid_log_pattern_does_not_make_the_spec_unreadable() -> None:
    rules = [{"name": "x", "pattern": "a{,99999999999}"}, {"name": "y", "pattern": "fine"}]
    parsed = parse(body(watchdog={"logRules": rules}))
    ((reason, message),) = parsed.job.problems
    assert reason is Reason.INVALID_SPEC and parsed.source is not None
    assert message.startswith("watchdog.logRules[].pattern of rule x is a{,99999999999}, which is not"), message
    assert next(rule.name for rule in get_active_rules(parsed.job)) == "y"


def test_avoid_nodes_annotation_is_parsed() -> None:
    given = {"annotations": {AVOID: " node7, node9.example,node7,"}}
    assert parse(body(given)).job.avoid_nodes == ("node7", "node9.example")
    assert parse(body({"annotations": {AVOID: ""}})).job.avoid_nodes == ()
    assert parse(body({"annotations": {AVOID: "node7,Node 8"}})).job.avoid_nodes == ("node7",), (
        "valid names still apply"
    )


@pytest.mark.parametrize(
    ("label", "block", "on", "problem"),
    [
        (None, False, False, None),
        (None, True, True, None),
        ("true", False, True, None),
        ("true", True, True, None),
        ("false", False, False, None),
        ("false", True, False, Reason.INVALID_SPEC),
        ("yes", False, False, Reason.INVALID_SPEC),
        ("yes", True, True, Reason.INVALID_SPEC),
    ],
)
def test_watchdog_is_enabled_by_label_or_spec(label: str | None, block: bool, on: bool, problem: Reason | None) -> None:
    spec: dict[str, Any] = {"watchdog": {}} if block else {}
    job = parse(body({"labels": {LABEL: label}} if label else {}, **spec)).job
    assert job.watchdog is on
    assert [reason for reason, _ in job.problems] == ([problem] if problem else [])


@pytest.mark.parametrize(
    ("spec", "fragments"),
    [
        ({"nodes": "many"}, ["spec.nodes", "'many'", "integer", "apply the job again"]),
        ({"accelerator": "abacus"}, ["spec.accelerator", "'abacus'", "nvidia"]),
        ({"nodes": None}, ["spec.nodes"]),
        (
            {"training": {"steps": 10, "model": {"preset": "Tiny", "config": {"num_hidden_layers": "x"}}}},
            ["spec.training.model.config.num_hidden_layers"],
        ),
        ({"nodes": "many", "accelerator": "abacus"}, ["and 1 more"]),
    ],
)
def test_unreadable_spec_is_reported_in_one_line(spec: dict[str, Any], fragments: list[str]) -> None:
    parsed = parse(body(**spec))
    ((reason, message),) = parsed.job.problems
    assert reason is Reason.INVALID_SPEC and parsed.source is None and "\n" not in message
    assert all(fragment in message for fragment in fragments), message
    assert parsed.explain_unmanaged(has_pods=False) is None and parsed.explain_unmanaged(has_pods=True)


def test_missing_spec_is_reported() -> None:
    result = body()
    result["spec"]["elastic"] = {}
    assert parse(result).job.problems[0][1] == "spec.elastic.minNodes is missing; add it and apply the job again"
    del result["spec"]
    assert parse(result).source is None


@pytest.mark.parametrize(("request_id", "step"), [("first", 90), ("second", None)])
def test_restart_options_apply_only_to_their_request(request_id: str, step: int | None) -> None:
    options = RestartOptions(step=90).format("first")
    job = parse(body({"annotations": {"ciuic.io/restarted-at": request_id, "ciuic.io/restart-options": options}})).job
    assert (job.restart_request, job.restart_options.step) == (request_id, step)


@pytest.mark.parametrize("options", ["force", '{"fromStep": 9}', '{"restartedAt": "now", "step": 9}'])
def test_restart_waits_for_valid_options(options: str) -> None:
    job = parse(body({"annotations": {"ciuic.io/restarted-at": "now", "ciuic.io/restart-options": options}})).job
    assert not job.is_restart_requested
    assert "ciuic.io/restart-options is invalid" in str(job.problems)
