"""Specs that the CRD schema accepts, but that the operator and the CLI must reject."""

import json
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.controller.parse_job import PLACEHOLDER, parse
from ciuic_operator.model.plan import CreatePod
from ciuic_operator.pods.builder import build_rank_pod
from deepseekjob.errors import ClientError
from deepseekjob.manifests import validation as job_files
from tests.component.operator.job_bodies import body
from tests.support.builders import PATH, PLATFORM, restarting, world

Json = dict[str, Any]
LLAMA = {"model_type": "llama", "vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1}


def make_job(**spec: Any) -> Json:
    return body(checkpoint={"path": PATH}, **spec)


def pod_spec(**fields: Any) -> Json:
    return {"podTemplate": {"spec": fields}}


def trainer(**fields: Any) -> Json:
    return pod_spec(containers=[{"name": "trainer", **fields}])


def model(**fields: Any) -> Json:
    return {"training": {"steps": 1, "model": fields}}


def export_to(path: str, **volume: Json) -> Json:
    container = {"name": "trainer", "volumeMounts": [{"name": "models", "mountPath": "/models"}]}
    template = pod_spec(containers=[container], volumes=[{"name": "models", **volume}])
    return template | {"training": {"steps": 1, "export": {"path": path}}}


def export_best(**fields: Any) -> Json:
    export = {"path": "s3://models/best", "checkpoint": "Best"}
    return {"training": {"steps": 1, "data": {"path": "/data", "heldOutEvery": 0}, "export": export, **fields}}


def node_selector_terms(count: int) -> Json:
    required: Json = {"nodeSelectorTerms": [{}] * count}
    return pod_spec(affinity={"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}})


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (pod_spec(nodeSelecter={"a": "b"}), "spec.nodeSelecter is an unknown field; did you mean nodeSelector?"),
        (trainer(resources={"limit": {}}), "containers[0].resources.limit is an unknown field; did you mean limits?"),
        ({"podTemplate": {"metadata": {"name": "x"}}}, "podTemplate.metadata.name is an unknown field"),
        ({"podTemplate": {"metadata": {"labels": {"ciuic.io/slot": "1"}}}}, "only the operator can set"),
        ({"podTemplate": {"metadata": {"labels": {"ciuic.io/watchdog": "true"}}}}, "move it to the job's metadata"),
        (trainer(env=[{"name": "A", "value": 1}]), "env[0].value is 1; write a string in quotes"),
        (trainer(resources={"limits": {"memory": "1e999"}}), "memory is '1e999'; write a quantity"),
        (trainer(volumeMounts=[{"name": name, "mountPath": "/a"} for name in "ab"]), "2 entries with mountPath /a"),
        (trainer(image="other:1"), "sets the trainer's image to other:1"),
        (pod_spec(tolerations={"key": "a"}), "tolerations is {'key': 'a'}; write a list"),
        (node_selector_terms(33), "nodeSelectorTerms has 33 terms"),
        (pod_spec(tolerations=[{}] * 9000), "spec.podTemplate is too large"),
        (pod_spec(hostname="x" * 102_400), "spec.podTemplate has 100 KiB"),
        (pod_spec(hostname="x" * 40_000) | {"nodes": 4096}, "4096 nodes can have at most 32 KiB"),
        (model(config=LLAMA | {"x": json.loads("[" * 40 + "]" * 40)}), "spec.training is nested more than 32"),
        (model(preset="DeepSeek-V2-Lite"), "training.data is required"),
        (model(config=LLAMA), "training.data is required"),
        (model(pretrained="/models/mine"), "training.data is required"),
        (
            export_to("/models/new", emptyDir={}),
            "training.export.path is /models/new, which is not on a persistent volume",
        ),
        (export_to("/models-new", nfs={"server": "a", "path": "/"}), "which is not on a persistent volume"),
        (export_best(), "heldOutEvery 0 leaves no records for evaluation"),
        ({"training": {"steps": 1, "data": {"path": "/data", "encoding": "ansi"}}}, "data.encoding is 'ansi', which"),
        ({"training": {"steps": 1, "expertParallel": 3}}, "does not divide the 8 routed experts"),
        (model(preset="Tiny", config={"hidden_size": 4096}), "training.data is required"),
        ({"watchdog": {"logRules": [{"name": "r", "pattern": "a{,99999999999}"}]}}, "not a valid RE2 pattern"),
    ],
)
def test_operator_and_cli_reject_the_spec(spec: Json, message: str) -> None:
    plan = planner.plan(world(parse(make_job(**spec)).job))
    assert plan.reason is Reason.INVALID_SPEC
    assert message in plan.status.message
    assert not any(isinstance(action, CreatePod) for action in plan.actions)
    with pytest.raises(ClientError) as raised:
        job_files.validate_job(make_job(**spec), "job.yaml")
    assert message in str(raised.value)


@pytest.mark.parametrize(
    "spec",
    [
        trainer(resources={"limits": {"cpu": 0.5, "memory": 1e9}, "requests": None}),
        trainer(readinessProbe={"httpGet": {"port": 80}}, livenessProbe={"exec": {"command": ["true"]}}),
        pod_spec(volumes=[{"name": "scratch", "emptyDir": {"sizeLimit": 1000}}]),
        model(preset="Tiny", config={"num_hidden_layers": 6}),
        export_best(eval={"path": "/validation"}),
        export_to("/models/new", persistentVolumeClaim={"claimName": "models"}),
        {
            "training": {
                "model": {"pretrained": "org/model"},
                "data": {"path": "/data"},
            }
        },
        {"nodes": 4096, "training": {"steps": 1, "rankWeights": {"values": [1000] * 4096}}},
    ],
)
def test_valid_spec_is_accepted(spec: Json) -> None:
    assert parse(make_job(**spec)).job.problems == ()
    assert job_files.validate_job(make_job(**spec), "job.yaml") == []


def test_oversized_spec_is_not_kept_in_memory() -> None:
    assert parse(make_job(**pod_spec(ballast=[{}] * 330_000))).job.spec == PLACEHOLDER


def test_typo_added_during_suspension_blocks_new_pods() -> None:
    resumed = replace(parse(make_job(**pod_spec(nodeSelecter={}))).job, status=restarting())
    assert planner.plan(world(resumed)).reason is Reason.INVALID_SPEC
    with pytest.raises(ValueError, match="nodeSelecter"):
        build_rank_pod(resumed, 0, 0, PLATFORM)


def test_job_without_any_image_is_rejected() -> None:
    plan = planner.plan(world(parse(make_job(image=None)).job))
    assert plan.reason is Reason.INVALID_SPEC
    assert "spec.image" in plan.message and "trainerImage" in plan.message


@pytest.mark.parametrize("spec", [{"image": "mine:1"}, {"image": None} | trainer(image="mine:1")])
def test_job_image_overrides_the_default(spec: Json) -> None:
    assert parse(make_job(**spec), "default:1").job.spec.image == "mine:1"


def test_new_agent_image_applies_only_after_resuming() -> None:
    started = planner.plan(world(parse(make_job(), agent_image="agent:1").job)).status.to_json()
    assert parse(make_job(status=started), agent_image="agent:2").job.agent_image == "agent:1"
    suspended = parse(make_job(status=started | {"state": "Suspended"}), agent_image="agent:2").job
    resumed = planner.plan(world(suspended)).status.to_json()
    assert parse(make_job(status=resumed), agent_image="agent:2").job.agent_image == "agent:2"


@pytest.mark.parametrize(("path", "rejected"), [("/ciuic", True), ("/ciuic/lib", True), ("/ciuic-data", False)])
def test_agent_mount_path_is_reserved(path: str, rejected: bool) -> None:
    parsed = parse(make_job(**trainer(volumeMounts=[{"name": "data", "mountPath": path}])))
    assert ("reserved for the agent" in parsed.job.pod_error) == rejected


def test_new_default_image_applies_only_after_resuming() -> None:
    started = planner.plan(world(parse(make_job(image=None), "default:1").job)).status.to_json()
    assert parse(make_job(image=None, status=started), "default:2").job.spec.image == "default:1"
    suspended = parse(make_job(image=None, status=started | {"state": "Suspended"}), "default:2").job
    resumed = planner.plan(world(suspended)).status.to_json()
    assert parse(make_job(image=None, status=resumed), "default:2").job.spec.image == "default:2"


def test_plugin_refuses_an_empty_lora() -> None:
    training = {"model": {"pretrained": "org/model"}, "data": {"path": "/data"}, "lora": None}
    with pytest.raises(ClientError, match="lora is empty"):
        job_files.validate_job(make_job(training=training), "job.yaml")
