"""What `submit` says of a file, and of the server's refusals."""

import copy
from typing import Any

import pytest
import yaml

from ciuic_api.spec.loader import load_documents
from ciuic_cli.commands.submit import explain, memory, read, training
from ciuic_cli.common.errors import CliError, Refused
from tests.support import ROOT

JOB: dict[str, Any] = {
    "apiVersion": "ciuic.io/v1alpha1",
    "kind": "DeepSeekJob",
    "metadata": {"name": "tiny"},
    "spec": {"nodes": 2, "training": {"steps": 10}, "checkpoint": {"path": "s3://ckpt/x"}},
}
SECRET: dict[str, Any] = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}}


def text(*documents: Any) -> str:
    return yaml.safe_dump_all(documents)


def changed(**spec: Any) -> dict[str, Any]:
    body = copy.deepcopy(JOB)
    body["spec"].update(spec)
    return body


@pytest.mark.parametrize("file", ["deepseekjob.yaml", "tiny.yaml", "own-script.yaml", "accelerate.yaml"])
def test_the_examples_pass_without_a_warning(file: str) -> None:
    submission = read((ROOT / "deploy/examples" / file).read_text(), file)
    assert submission.warnings == () and len(submission.jobs) == 1


def test_numbers_are_read_as_kubectl_reads_them() -> None:
    written = text(changed(training={"steps": "S", "learningRate": {"peak": "P"}, "seed": 7}))
    (job,) = read(written.replace("steps: S", "steps: 1e5").replace("peak: P", "peak: 4e-4"), "f").jobs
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
def test_values_are_what_kubectl_makes_of_them(written: str, value: object) -> None:
    """As `kubectl annotate --local -o json` printed them: runs are named by their day."""
    assert load_documents(f"a: {written}") == [{"a": value}]


def test_what_auto_will_take_is_not_known() -> None:
    told = memory(changed(training={"steps": 1, "microBatchSize": "auto"}))
    assert (
        told is not None
        and told.startswith("at least ")
        and told.endswith("; settings that are auto will grow to use the available memory")
    )


def test_numbers_out_of_their_bounds() -> None:
    """The server says what is wrong with them; `lr` asks none."""
    assert memory(JOB) is not None and memory(changed(nodes=0)) is None
    with pytest.raises(CliError, match=r"training\.model\.numHiddenLayers must be from 1 to 512"):
        training(changed(training={"steps": 10, "model": {"numHiddenLayers": 0}}))


def test_a_model_whose_layers_no_rank_can_gather() -> None:
    with pytest.raises(CliError, match=r"671 billion .* GiB per rank \(weights .*; set training\.expertParallel"):
        memory(changed(training={"steps": 10, "model": {"preset": "DeepSeek-V3"}}))


def test_what_a_job_reads_is_applied_first() -> None:
    assert [d["kind"] for d in read(text(JOB, SECRET), "f").documents] == ["Secret", "DeepSeekJob"]


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        ("a: 1\nb: [", "f line 2 is not valid YAML"),
        ("- 1", "f contains a document that is not a Kubernetes object"),
        (text(SECRET), "f contains no DeepSeekJob; `kubectl apply -f f` applies other kinds"),
        (text(JOB, {**SECRET, "kind": "Pod"}), "apply the Pod with kubectl"),
        (text({**JOB, "apiVersion": "ciuic.io/v1"}), "apiVersion is 'ciuic.io/v1'; write ciuic.io/v1alpha1"),
        (text({**JOB, "metadata": {}}), "metadata.name of the DeepSeekJob is missing"),
        (
            text({**JOB, "metadata": {"name": "n" * 51}}),
            "metadata.name has 51 characters and must not have more than 50",
        ),
        (text({**JOB, "spec": None}), "spec is missing"),
        (text(changed(nodes="many")), "f: spec.nodes is 'many': input should be a valid integer"),
        (text(changed(nodes=None)), "f: spec.nodes is missing; see docs/api.md"),
        (
            text(changed(command="python x.py")),
            "f: spec.command is 'python x.py': it must be a list; write [python, x.py]",
        ),
        (text(changed(cache={"size": "500GB"})), "f: spec.cache.size is '500GB': write a quantity, for example 500G"),
        (text(changed(cache={"size": 500})), "f: spec.cache.size is 500: add a unit, for example 500Gi"),
        (text(changed(memory={"shm": 64})), "f: spec.memory.shm is 64: add a unit, for example 64Gi"),
        (
            text(changed(alerts=[{"receiver": "x", True: ["Failed"]}])),
            "spec.alerts[0] has a key that YAML reads as true",
        ),
        ("a: 1\nspec: {{ name }}", "f line 2 is not valid YAML: found unhashable key"),
        ("a: 1\nspec: {}\nspec: {}", "f line 3 is not valid YAML: spec is a duplicate key; merge the two entries"),
        (text(changed(cache=True)), "f: spec.cache is True: it must be an object; see docs/api.md"),
        (text(changed(command=["python", "x.py", 5])), 'f: spec.command[2] is 5: it must be a string; write "5"'),
        (text(changed(accelerator="tpu")), "spec.accelerator is 'tpu': input should be 'nvidia', 'ascend'"),
        (text(changed(training={})), "f: spec.training.steps is missing"),
        (
            text(changed(training={"steps": 1, "microBatchSize": "all"})),
            "f: spec.training.microBatchSize is 'all': write a number, or auto",
        ),
        (
            text({**JOB, "metadata": {"name": "tiny", "labels": {"ciuic.io/watchdog": True}}}),
            'f: metadata.labels ciuic.io/watchdog must be a string; put it in quotes: ciuic.io/watchdog: "true"',
        ),
        (
            text({**JOB, "metadata": {"name": "tiny", "labels": ["ciuic.io/watchdog"]}}),
            "f: metadata.labels of the DeepSeekJob is ['ciuic.io/watchdog']; it must be a map of key: value pairs",
        ),
    ],
)
def test_mistakes_that_need_no_server(content: str, sentence: str) -> None:
    with pytest.raises(CliError) as refusal:
        read(content, "f")
    assert sentence in str(refusal.value)


def test_all_mistakes_at_once() -> None:
    with pytest.raises(CliError) as refusal:
        read(text(changed(nodes="many", accelerator="tpu")), "f")
    assert len(str(refusal.value).splitlines()) == 2
    with pytest.raises(CliError) as refusal:
        read(text(changed(training={"stepz": 10})), "f")
    assert [line.partition("f: spec.training.")[2] for line in str(refusal.value).splitlines()] == [
        "steps is missing; see docs/api.md",
        "stepz is an unknown field; did you mean steps?",
    ]


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (
            {"training": {"steps": 1, "model": {"hidenSize": 8}}},
            "spec.training.model.hidenSize is an unknown field; did you mean hiddenSize?",
        ),
        ({"node": 2}, "spec.node is an unknown field; did you mean nodes?"),
        (
            {"training": {"steps": 1, "model": {"hidden_size": 8}}},
            "spec.training.model.hidden_size is an unknown field; did you mean hiddenSize?",
        ),
        ({"runPolicy": {"zzz": 1}}, "spec.runPolicy.zzz is an unknown field"),
    ],
)
def test_unknown_fields_are_warned_of(spec: dict[str, Any], warning: str) -> None:
    """Not refused: the cluster may be newer than the tool, and refuses them itself where it is not."""
    assert read(text(changed(**spec)), "f").warnings == (warning,)


def test_type_name_from_an_older_api_server_is_replaced_by_the_value() -> None:
    causes = (("spec.nodes", 'Invalid value: "integer": nodes must be from 1 to 4096'),)
    assert (
        explain(Refused("invalid", causes, 422), changed(nodes=-1)) == "spec.nodes is -1: nodes must be from 1 to 4096"
    )


def test_label_without_the_webhook_is_explained() -> None:
    body = {**JOB, "metadata": {"name": "tiny", "labels": {"ciuic.io/checkpoint-path": "s3://my-bucket/ckpts"}}}
    error = Refused(
        'DeepSeekJob.ciuic.io "tiny" is invalid: metadata.labels: Invalid value',
        (("metadata.labels", 'Invalid value: "s3://my-bucket/ckpts": a valid label must be an empty string or ...'),),
        422,
    )
    told = explain(error, body)
    assert "a URL is not a valid label value" in told and "webhook.enabled=true" in told
    assert yaml.safe_load(told.partition("remove the label and set:\n\n")[2]) == {
        "spec": {"checkpoint": {"path": "s3://my-bucket/ckpts"}}
    }


@pytest.mark.parametrize(
    ("causes", "told"),
    [
        (
            [("spec.nodes", "Invalid value: -1: nodes must be from 1 to 4096; it is the number of rank pods")],
            "spec.nodes is -1: nodes must be from 1 to 4096; it is the number of rank pods",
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
def test_the_servers_refusals_in_plain_words(causes: list[tuple[str, str]], told: str) -> None:
    assert explain(Refused("the whole message", tuple(causes), 422), JOB) == told


def test_a_conflict_names_field_and_owner() -> None:
    causes = ((".spec.runPolicy.suspend", 'conflict with "kubectl-patch" using ciuic.io/v1alpha1'),)
    assert explain(Refused("Apply failed", causes, 409), JOB) == (
        "spec.runPolicy.suspend was last set by kubectl-patch; use --force-conflicts to overwrite it"
    )


def test_forbidden() -> None:
    told = explain(Refused('deepseekjobs.ciuic.io "tiny" is forbidden: User "me" cannot patch', (), 403), JOB)
    assert told.startswith("permission denied: ")
