"""Local validation in `kubectl deepseek run -f`, and its explanations of server rejections."""

import copy
from typing import Any

import pytest
import yaml

from ciuic_api.spec.loader import load_documents
from deepseekjob.errors import ApiRejectedError, ClientError
from deepseekjob.manifests.rejections import explain_rejection
from deepseekjob.manifests.validation import describe_memory, parse_submission, resolve_training
from tests.support import ROOT

JOB: dict[str, Any] = {
    "apiVersion": "ciuic.io/v1alpha1",
    "kind": "DeepSeekJob",
    "metadata": {"name": "tiny"},
    "spec": {"nodes": 2, "training": {"steps": 10}, "checkpoint": {"path": "s3://ckpt/x"}},
}
SECRET: dict[str, Any] = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}}


def to_yaml(*documents: Any) -> str:
    return yaml.safe_dump_all(documents)


def make_job(**spec: Any) -> dict[str, Any]:
    body = copy.deepcopy(JOB)
    body["spec"].update(spec)
    return body


@pytest.mark.parametrize("file", ["deepseekjob.yaml", "tiny.yaml", "custom-script.yaml", "accelerate.yaml"])
def test_the_examples_pass_without_a_warning(file: str) -> None:
    submission = parse_submission((ROOT / "deploy/examples" / file).read_text(), file)
    assert submission.warnings == () and len(submission.jobs) == 1


def test_numbers_are_read_as_kubectl_reads_them() -> None:
    written = to_yaml(make_job(training={"steps": "S", "learningRate": {"peak": "P"}, "seed": 7}))
    (job,) = parse_submission(written.replace("steps: S", "steps: 1e5").replace("peak: P", "peak: 4e-4"), "f").jobs
    assert job["spec"]["training"] == {"steps": 100_000, "learningRate": {"peak": 0.0004}, "seed": 7}
    assert isinstance(job["spec"]["training"]["steps"], int)


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("2026-12-17", "2026-12-17"),
        ("2026-12-17T10:00:00Z", "2026-12-17T10:00:00Z"),
        ("12:30", "12:30"),
        ("1:02:03.5", "1:02:03.5"),
        ("8e-1", 0.8),
        ("0.25", 0.25),
        ("12", 12),
        ("yes", True),
    ],
)
def test_yaml_values_are_parsed_like_kubectl(written: str, value: object) -> None:
    """The expected values come from `kubectl annotate --local -o json`. Dates must remain strings."""
    assert load_documents(f"a: {written}") == [{"a": value}]


def test_memory_estimate_with_auto_is_a_lower_bound() -> None:
    message = describe_memory(make_job(training={"steps": 1, "microBatchSize": "Auto"}))
    assert (
        message is not None
        and message.startswith("at least ")
        and message.endswith("; settings that are Auto will grow to use the available memory")
    )


def test_out_of_range_values_skip_the_estimate_and_fail_lr() -> None:
    """`run -f` leaves range errors to the API server, but `lr` has to report them itself."""
    assert describe_memory(JOB) is not None and describe_memory(make_job(nodes=0)) is None
    with pytest.raises(ClientError, match=r"training\.model\.config\.num_hidden_layers must be from 1 to 512"):
        resolve_training(
            make_job(training={"steps": 10, "model": {"preset": "Tiny", "config": {"num_hidden_layers": 999}}})
        )


def test_model_that_is_too_large_is_rejected() -> None:
    with pytest.raises(ClientError, match=r"671 billion .* TiB per rank \(weights .*; set training\.expertParallel"):
        describe_memory(make_job(training={"steps": 10, "model": {"preset": "DeepSeek-V3"}}))


def test_secrets_are_separated_from_jobs() -> None:
    submission = parse_submission(to_yaml(JOB, SECRET), "f")
    assert [d["kind"] for d in submission.companions] == ["Secret"]
    assert [d["kind"] for d in submission.jobs] == ["DeepSeekJob"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a: 1\nb: [", "f line 2 is not valid YAML"),
        ("- 1", "f is not a job file"),
        (to_yaml(SECRET), "f contains no DeepSeekJob; `kubectl apply -f f` applies other kinds"),
        (to_yaml(JOB, {**SECRET, "kind": "Pod"}), "apply the Pod with kubectl"),
        (to_yaml({**JOB, "apiVersion": "ciuic.io/v1"}), "apiVersion is 'ciuic.io/v1'; write ciuic.io/v1alpha1"),
        (to_yaml({**JOB, "metadata": {}}), "metadata.name of the DeepSeekJob is missing"),
        (
            to_yaml({**JOB, "metadata": {"name": "n" * 51}}),
            "metadata.name has 51 characters and must not have more than 50",
        ),
        (to_yaml({**JOB, "spec": None}), "spec is missing"),
        (to_yaml({**JOB, "kind": "DeepseekJob"}), "kind is 'DeepseekJob'; did you mean DeepSeekJob?"),
        (to_yaml({**JOB, "metadata": {"name": "My_job"}}), "between them; write my-job"),
        (to_yaml(make_job(training={"steps": 9, "learningRate": 0.0001})), "an object; write {peak: 0.0001}"),
        (to_yaml(make_job(training={"steps": 9, "model": "org/a"})), "write {pretrained: org/a}"),
        (to_yaml(make_job(training={"steps": 9, "model": {"preset": "R1"}})), "set training.model.pretrained"),
        (to_yaml(make_job(training={"steps": 9, "deepspeed": "ds.json"})), "the content of the JSON file"),
        (to_yaml(make_job(training={"steps": "x", "lora": {"r": 8}})), "set training.lora.rank"),
        (to_yaml(make_job(memory="16Gi")), "set the memory of the pods in spec.resources.limits.memory"),
        (to_yaml(make_job(env={"TOKEN": "x"})), "f: spec.env must be a list; write [{name: NAME, value: VALUE}]"),
        (to_yaml(make_job(checkpoint="s3://ckpt/x")), "an object; write {path: s3://ckpt/x}"),
        (to_yaml(make_job(nodes="many")), "f: spec.nodes is 'many': input should be a valid integer"),
        (
            to_yaml(make_job(command="python x.py")),
            "f: spec.command is 'python x.py': it must be a list; write [python, x.py]",
        ),
        (
            to_yaml(make_job(cache={"size": "500GB"})),
            "f: spec.cache.size is '500GB': write a quantity, for example 500G",
        ),
        (to_yaml(make_job(cache={"size": 500})), "f: spec.cache.size is 500: add a unit, for example 500Gi"),
        (to_yaml(make_job(memory={"shm": 64})), "f: spec.memory.shm is 64: add a unit, for example 64Gi"),
        (
            to_yaml(make_job(alerts=[{"receiver": "x", True: ["Failed"]}])),
            "spec.alerts[0] has a key that YAML reads as true",
        ),
        ("a: 1\nspec: {{ name }}", "f line 2 is not valid YAML: found unhashable key"),
        ("a: 1\nspec: {}\nspec: {}", "f line 3 is not valid YAML: spec is a duplicate key; merge the two entries"),
        (
            to_yaml(make_job(cache=True)),
            "f: spec.cache is True: it must be an object; write {} for the defaults, or use medium",
        ),
        (to_yaml(make_job(command=["python", "x.py", 5])), 'f: spec.command[2] is 5: it must be a string; write "5"'),
        (to_yaml(make_job(accelerator="tpu")), "spec.accelerator is 'tpu': input should be 'nvidia', 'ascend'"),
        (to_yaml(make_job(training={})), "f: training needs exactly one of steps and epochs"),
        (
            to_yaml(make_job(training={"steps": 1, "microBatchSize": "all"})),
            "f: spec.training.microBatchSize is 'all': write a number, or Auto",
        ),
        (
            to_yaml({**JOB, "metadata": {"name": "tiny", "labels": {"ciuic.io/watchdog": True}}}),
            'f: metadata.labels ciuic.io/watchdog must be a string; put it in quotes: ciuic.io/watchdog: "true"',
        ),
        (
            to_yaml({**JOB, "metadata": {"name": "tiny", "labels": ["ciuic.io/watchdog"]}}),
            "f: metadata.labels of the DeepSeekJob is ['ciuic.io/watchdog']; it must be a map of key: value pairs",
        ),
    ],
)
def test_invalid_files_are_rejected_locally(content: str, message: str) -> None:
    with pytest.raises(ClientError) as rejection:
        parse_submission(content, "f")
    assert message in str(rejection.value)


def test_a_script_is_referred_to_run() -> None:
    with pytest.raises(ClientError, match=r"train\.py is a script.*`kubectl deepseek run -- python train\.py`"):
        parse_submission("import torch", "train.py")


def test_all_errors_are_reported_together() -> None:
    with pytest.raises(ClientError) as rejection:
        parse_submission(to_yaml(make_job(nodes="many", accelerator="tpu")), "f")
    assert len(str(rejection.value).splitlines()) == 2
    with pytest.raises(ClientError) as rejection:
        parse_submission(to_yaml(make_job(training={"stepz": 10, "profile": {}})), "f")
    assert [line.partition("f: spec.training.")[2] for line in str(rejection.value).splitlines()] == [
        "profile.fromStep is missing; add it",
        "stepz is an unknown field; did you mean steps?",
    ]


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (
            {"training": {"steps": 1, "model": {"biasUpdatRate": 8}}},
            "spec.training.model.biasUpdatRate is an unknown field; did you mean biasUpdateRate?",
        ),
        ({"node": 2}, "spec.node is an unknown field; did you mean nodes?"),
        (
            {"training": {"steps": 1, "model": {"bias_update_rate": 8}}},
            "spec.training.model.bias_update_rate is an unknown field; did you mean biasUpdateRate?",
        ),
        ({"cache": {"zzz": 1}}, "spec.cache.zzz is an unknown field; remove it, or use one of medium, path, size"),
        ({"gpus": 8}, "spec.gpus is an unknown field; set the number of GPUs of each pod in spec.ranksPerNode"),
        ({"replicas": 2}, "spec.replicas is an unknown field; set the number of pods in spec.nodes"),
        ({"suspend": True}, "spec.suspend is an unknown field; did you mean spec.runPolicy.suspend?"),
    ],
)
def test_unknown_fields_produce_warnings(spec: dict[str, Any], warning: str) -> None:
    """The API server decides about unknown fields, because it may be newer than the CLI."""
    assert parse_submission(to_yaml(make_job(**spec)), "f").warnings == (warning,)


def test_type_name_from_an_older_api_server_is_replaced_by_the_value() -> None:
    causes = (("spec.nodes", 'Invalid value: "integer": nodes must be from 1 to 4096'),)
    assert (
        explain_rejection(ApiRejectedError("invalid", causes, 422), make_job(nodes=-1))
        == "spec.nodes is -1: nodes must be from 1 to 4096"
    )


def test_label_without_the_webhook_is_explained() -> None:
    body = {**JOB, "metadata": {"name": "tiny", "labels": {"ciuic.io/checkpoint-path": "s3://my-bucket/ckpts"}}}
    error = ApiRejectedError(
        'DeepSeekJob.ciuic.io "tiny" is invalid: metadata.labels: Invalid value',
        (("metadata.labels", 'Invalid value: "s3://my-bucket/ckpts": a valid label must be an empty string or ...'),),
        422,
    )
    message = explain_rejection(error, body)
    assert "a URL is not a valid label value" in message and "webhook.enabled=true" in message
    assert yaml.safe_load(message.partition("remove the label and set:\n\n")[2]) == {
        "spec": {"checkpoint": {"path": "s3://my-bucket/ckpts"}}
    }


@pytest.mark.parametrize(
    ("causes", "message"),
    [
        (
            [("spec.nodes", "Invalid value: -1: spec.nodes in body should be greater than or equal to 1")],
            "spec.nodes is -1: it must be greater than or equal to 1",
        ),
        (
            [("spec", "Invalid value: exactly one of training and command must be given: training for x")],
            "exactly one of training and command must be given: training for x",
        ),
        (
            [
                ("spec.nodes", "Required value"),
                ("<nil>", "Invalid value: null: some validation rules were not checked because the object was invalid"),
            ],
            "spec.nodes is missing",
        ),
        (
            [("", "ValidatingAdmissionPolicy 'a' with binding 'b' denied request: label x must be y; write z")],
            "label x must be y; write z",
        ),
    ],
)
def test_server_rejections_are_simplified(causes: list[tuple[str, str]], message: str) -> None:
    assert explain_rejection(ApiRejectedError("the whole message", tuple(causes), 422), JOB) == message


def test_a_conflict_names_field_and_owner() -> None:
    causes = ((".spec.runPolicy.suspend", 'conflict with "kubectl-patch" using ciuic.io/v1alpha1'),)
    assert explain_rejection(ApiRejectedError("Apply failed", causes, 409), JOB) == (
        "spec.runPolicy.suspend was last set by kubectl-patch; use --force-conflicts to overwrite it"
    )


def test_forbidden_request_is_explained() -> None:
    message = explain_rejection(
        ApiRejectedError('deepseekjobs.ciuic.io "tiny" is forbidden: User "me" cannot patch', (), 403), JOB
    )
    assert message.startswith("permission denied: ")
