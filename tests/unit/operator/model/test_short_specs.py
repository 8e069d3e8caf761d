"""Tests for `env`, `resources`, `code` and `packageIndex`."""

from typing import Any

import pytest
from msgspec.structs import replace

from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.validation import find_missing_store_error, find_pod_errors
from ciuic_api.wire import agent_config
from ciuic_operator.model.revision import compute_revision, list_changed_fields
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from tests.support.builders import job

Json = dict[str, Any]
SCRIPT: Json = {"nodes": 1, "command": ["python", "train.py"]}
ENV = [{"name": "A", "value": "1"}, {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]
RESOURCES = {"requests": {"cpu": 2}, "limits": {"memory": "4Gi", "nvidia.com/mig-3g.40gb": 1}}
CODE = {"digest": f"sha256:{'a' * 64}", "requirements": "requirements.txt"}
STORE = {"path": "s3://shared/runs", "secretName": "keys", "s3": {"endpoint": "https://s3", "region": "a"}}


def template(**trainer: Any) -> Json:
    return {"spec": {"containers": [{"name": "trainer", **trainer}]}}


def parse(**fields: Any) -> JobSpec:
    return JobSpec.model_validate(SCRIPT | fields)


def build_pod(**fields: Any) -> Json:
    built = job(command=SCRIPT["command"], checkpoint={"path": "s3://ckpt/x"}, accelerator="nvidia", **fields)
    return dict(build_rank_pod(built, 0, 0, Platform(server_url="wss://operator", cluster="c"))["spec"])


def test_env_and_resources_build_the_same_pod_as_the_template(monkeypatch: pytest.MonkeyPatch) -> None:
    encode = agent_config.encode  # The archive keeps the spec as it was written.
    monkeypatch.setattr(
        agent_config, "encode", lambda config: encode(replace(config, archived_job=None, program_checksum=0))
    )
    expected = build_pod(podTemplate=template(env=ENV, resources=RESOURCES))
    assert build_pod(env=ENV, resources=RESOURCES) == expected
    rest = template(env=ENV[:1], resources={"limits": {"memory": "4Gi"}})
    resources = {"requests": {"cpu": 2}, "limits": {"nvidia.com/mig-3g.40gb": 1}}
    assert build_pod(env=ENV[1:], resources=resources, podTemplate=rest) == expected


def test_claims_are_added_to_those_of_the_template() -> None:
    spec = parse(resources={"claims": [{"name": "a"}]}, podTemplate=template(resources={"claims": [{"name": "b"}]}))
    assert not list(find_pod_errors(spec))
    assert build_effective_template(spec.to_json()) == template(resources={"claims": [{"name": "b"}, {"name": "a"}]})


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"env": ENV, "podTemplate": template(env=ENV[:1])}, "both set the variable A; remove one"),
        ({"resources": RESOURCES, "podTemplate": template(resources={"requests": {"cpu": 1}})},
         "both set requests.cpu"),
        ({"env": [{"name": "A", "value": 1}]}, "spec.env[0].value is 1; write a string in quotes"),
        ({"env": [{"name": "A", "vaule": "1"}]}, "did you mean value?"),
        ({"env": [{"value": "1"}]}, "spec.env[0].name is missing"),
        ({"resources": {"memory": "1Gi"}}, (
            "spec.resources.memory is an unknown field; write amounts below requests or limits"
        )),
        ({"resources": {"limits": {"memory": "16GB"}}}, "spec.resources.limits.memory is '16GB'; write a quantity"),
        ({"resources": {"limits": 3}}, "spec.resources.limits is 3; write a map"),
        ({"code": CODE, "podTemplate": template(workingDir="/app")}, "spec.code runs in /workspace"),
        ({"code": CODE, "podTemplate": template(volumeMounts=[{"name": "v", "mountPath": "/workspace/"}])},
         "use another path"),
    ],
)  # fmt: skip
def test_mistakes_name_the_field_that_the_user_wrote(fields: Json, message: str) -> None:
    (error,) = find_pod_errors(parse(**fields))
    assert message in error


def test_edits_are_detected_but_notation_is_not() -> None:
    before = compute_revision(parse(resources={"limits": {"memory": "1Gi"}}), 1)
    assert (
        list_changed_fields(before, compute_revision(parse(resources={"limits": {"memory": "1024Mi"}}, env=[]), 2))
        == []
    )
    assert list_changed_fields(before, compute_revision(parse(env=ENV, code=CODE), 2)) == ["code", "env", "resources"]


def test_code_gets_a_workspace() -> None:
    trainer = build_pod(code=CODE)["containers"][0]
    config = agent_config.decode(trainer["env"][-1]["value"])
    assert (config.code_digest, config.requirements) == (CODE["digest"], "requirements.txt")
    assert config.working_directory == trainer["workingDir"] == "/workspace"
    assert "/workspace" in [mount["mountPath"] for mount in trainer["volumeMounts"]]
    assert "spec.code is read from the store" in str(find_missing_store_error(parse(code=CODE)))


def test_index_credentials_are_masked_and_go_only_to_the_main_index() -> None:
    index = {"url": "https://a/simple", "extraUrls": ["http://b", "http://c"], "trustedHosts": ["b"], "secretName": "s"}
    env = {entry["name"]: entry.get("value") for entry in build_pod(packageIndex=index)["containers"][0]["env"]}
    assert env["PIP_INDEX_URL"] == "https://$(CIUIC_INDEX_USERNAME):$(CIUIC_INDEX_PASSWORD)@a/simple"
    assert (env["PIP_EXTRA_INDEX_URL"], env["PIP_TRUSTED_HOST"]) == ("http://b http://c", "b")
    assert list(env).index("CIUIC_INDEX_PASSWORD") < list(env).index("PIP_INDEX_URL"), "the kubelet expands in order"
    assert "CIUIC_REDACT_CIUIC_INDEX_PASSWORD" in env
