"""Checks that generated files are up to date and that the CRD meets the requirements of Kubernetes."""

import importlib.util
import json
import re
import shutil
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import yaml

from ciuic_api.reasons import Reason
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.mutability import REPLACES_PODS, RUN_FIELDS
from tests.support import ROOT
from tools.api_reference import api_markdown, reasons_markdown
from tools.crd import (
    INT_OR_STRING,
    LIST_KEYS,
    LIST_TYPE,
    class_resource_definition,
    custom_resource_definition,
    node_record_resource_definition,
    record_resource_definition,
)

IN_POD_TYPE = re.compile(r"spec\.(podTemplate|env\[\]|resources)\.")
"""Kubernetes defines and documents these fields."""
SCHEMA: dict[str, Any] = custom_resource_definition()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]


def load_generator() -> ModuleType:
    """Load a fresh copy of tools/gen.py that a test can modify."""
    spec = importlib.util.spec_from_file_location("gen", ROOT / "tools/gen.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_generated_files_are_up_to_date() -> None:
    generator = load_generator()
    assert generator.check(generator.find_helm()) == [], "run `make gen` and commit what it writes"


@pytest.fixture
def generator(tmp_path: Path) -> ModuleType:
    """Return a generator that works on temporary copies of its input and output files."""
    generator = load_generator()
    for path in (generator.CHART, ROOT / "docs"):
        shutil.copytree(path, tmp_path / path.relative_to(ROOT))
    for path in (generator.POD_FIELDS, generator.INSTALL, ROOT / generator.DASHBOARD_REASONS):
        (tmp_path / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, tmp_path / path.relative_to(ROOT))
    for name in ("ROOT", "CHART", "CRD", "POD_FIELDS", "INSTALL"):
        setattr(generator, name, tmp_path / getattr(generator, name).relative_to(ROOT))
    return generator


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))


@pytest.mark.parametrize(
    ("file", "old", "new", "seen_in"),
    [
        ("docs/reference/api.md", "tokens per sample of plain text", "tokens.", "api.md"),
        ("deploy/install.yaml", "replicas: 1", "replicas: 2", "install.yaml"),
        ("charts/deepseekjob/templates/deployment.yaml", "periodSeconds: 2", "periodSeconds: 3", "install.yaml"),
    ],
)
def test_stale_or_edited_file_is_detected_without_helm(
    generator: ModuleType, file: str, old: str, new: str, seen_in: str
) -> None:
    edit(generator.ROOT / file, old, new)
    assert any(seen_in in problem for problem in generator.check(None))


def test_model_change_regenerates_without_helm(generator: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    changed = json.loads(json.dumps(custom_resource_definition()).replace("The number of training pods", "Pod count"))
    monkeypatch.setattr(generator, "custom_resource_definition", lambda: changed)
    assert {problem.split(" ")[0].rpartition("/")[2] for problem in generator.check(None)} == {
        "crd.yaml",
        "install.yaml",
    }
    assert generator.write(None) == []
    assert "Pod count" in generator.INSTALL.read_text()
    assert generator.check(None) == []


def test_chart_change_without_helm_reports_the_stale_file(generator: ModuleType) -> None:
    edit(generator.CHART / "values.yaml", "port: 8443", "port: 8444")
    assert generator.write(None) == [generator.INSTALL]


def walk(node: dict[str, Any], path: str) -> Any:
    yield path, node
    for name, child in node.get("properties", {}).items():
        yield from walk(child, f"{path}.{name}")
    for key in ("items", "additionalProperties"):
        if isinstance(node.get(key), dict):
            yield from walk(node[key], f"{path}[]")


def test_the_crd_is_under_170_kb() -> None:
    """kubectl apply stores a copy of the CRD in an annotation, which is limited to 256 KiB."""
    assert len(json.dumps(custom_resource_definition(), separators=(",", ":"))) < 170_000


@pytest.fixture(scope="module")
def fields() -> dict[str, Any]:
    """Return the schema of each field of all CRDs by its path."""
    found = dict(walk(SCHEMA, "DeepSeekJob"))
    for define in (class_resource_definition, node_record_resource_definition, record_resource_definition):
        spec = define()["spec"]
        found.update(walk(spec["versions"][0]["schema"]["openAPIV3Schema"], spec["names"]["kind"]))
    return found


def test_every_list_has_a_list_type(fields: dict[str, Any]) -> None:
    usual_keys = {"conditions": ["type"], "containers": ["name"], "env": ["name"]}
    for path, node in fields.items():
        if node.get("type") != "array":
            continue
        assert node.get(LIST_TYPE) in ("atomic", "set", "map"), path
        if keys := usual_keys.get(path.rpartition(".")[2]):
            assert (node[LIST_TYPE], node.get(LIST_KEYS)) == ("map", keys), path
        elif ".spec." not in path:
            assert node[LIST_TYPE] == "atomic", f"a duplicate in {path} would block the operator's writes"
        for key in node.get(LIST_KEYS, ()):
            assert key in node["items"]["required"], path


def test_every_timestamp_has_a_format(fields: dict[str, Any]) -> None:
    for path, node in fields.items():
        is_described_as_time = re.match(r"When |The time ", node.get("description", ""))
        if node.get("type") == "string" and (is_described_as_time or path.endswith(("Time", "At", ".since"))):
            assert node.get("format") == "date-time", path


def test_ranges_are_not_cel_rules(fields: dict[str, Any]) -> None:
    for path, node in fields.items():
        for rule in node.get("x-kubernetes-validations", ()):
            assert not re.search(r"\bself [<>]", rule["rule"]), path
        if node.get("type") in ("integer", "number") and ".spec." in path and "podTemplate" not in path:
            assert node.keys() >= {"minimum", "maximum"}, path


def test_enumerations_are_capitalized(fields: dict[str, Any]) -> None:
    names = {"nvidia", "ascend", "cambricon", "cpu", "bf16", "fp16", "fp32", "fp8", "sigmoid", "softmax"}
    for path, node in fields.items():
        values = list(node.get("enum", ()))
        if INT_OR_STRING in node:  # Its words are in a rule.
            values += re.findall(r"self == '(\w+)'", node["x-kubernetes-validations"][0]["rule"])
        for value in values:
            assert value in names or re.fullmatch(r"[A-Z][A-Za-z0-9-]*", value), f"{path}: {value}"


def test_off_is_spelled_disabled(fields: dict[str, Any]) -> None:
    for path, node in fields.items():
        if ".spec." not in path or path.endswith(".cleanPodPolicy"):  # It selects pods, with the values of Kubeflow.
            continue
        for value in node.get("enum", ()):
            assert yaml.safe_load(value) == value, f"{path}: YAML does not read {value} as a string"
            assert value == "Disabled" or value.lower() not in ("disabled", "never", "none"), path


def test_every_spec_field_has_a_description() -> None:
    undocumented = [
        path
        for path, node in walk(SCHEMA["properties"]["spec"], "spec")
        if "description" not in node and path != "spec" and not path.endswith("[]") and not IN_POD_TYPE.match(path)
    ]
    assert undocumented == []


def test_every_string_list_and_map_has_a_maximum_size() -> None:
    """Without size limits, the estimated CEL cost is unbounded and the API server rejects the CRD."""
    unbounded = [
        path
        for path, node in walk(SCHEMA["properties"]["spec"], "spec")
        if (node.get("type") == "string" and "maxLength" not in node and "enum" not in node)
        or (node.get("type") == "array" and "maxItems" not in node)
        or (isinstance(node.get("additionalProperties"), dict) and "maxProperties" not in node)
    ]
    # A pod does not limit these, and no rule reads them.
    assert [path for path in unbounded if not re.search(r"\.(env\[\]\.value|resources\.)", path)] == []


def test_each_message_names_field_and_remedy() -> None:
    messages = [rule["message"] for _, node in walk(SCHEMA, "") for rule in node.get("x-kubernetes-validations", ())]
    assert len(messages) > 60
    for message in messages:
        assert ";" in message or ":" in message or ", for example" in message, f"no remedy: {message}"
        assert not message.endswith("."), message


def test_transition_rules_refer_to_existing_fields() -> None:
    """The API server rejects a CRD whose rules refer to a field that has been renamed."""
    for dotted in (*RUN_FIELDS, *REPLACES_PODS):
        node = SCHEMA["properties"]["spec"]
        for name in dotted.split("."):
            assert name in node["properties"], dotted
            node = node["properties"][name]


def test_documentation_names_every_field_and_reason() -> None:
    api = api_markdown()
    reasons = reasons_markdown()
    for path, _ in walk(SCHEMA["properties"]["spec"], "spec"):
        if not IN_POD_TYPE.match(path) and not path.endswith("[]") and path != "spec":
            assert f"**`{path.rpartition('.')[2]}`**" in api, path
    for reason in Reason:
        assert f"`{reason.value}`" in reasons and reason.entry.cause.en in reasons


def test_policy_and_crd_use_the_same_path_pattern() -> None:
    path = SCHEMA["properties"]["spec"]["properties"]["checkpoint"]["properties"]["path"]
    (rule,) = path["x-kubernetes-validations"]
    pattern = rule["rule"].removeprefix("self.matches('").removesuffix("')")
    documents = list(yaml.safe_load_all((ROOT / "deploy/install.yaml").read_text()))
    (policy,) = [d for d in documents if d["kind"] == "ValidatingAdmissionPolicy"]
    assert any(f"matches('{pattern}')" in validation["expression"] for validation in policy["spec"]["validations"])


def test_no_rule_compiles_a_value_as_a_pattern() -> None:
    """CEL's cost limit does not count compilation, which can take the API server seconds for one short pattern."""
    install = (ROOT / "deploy/install.yaml").read_text()
    assert not re.findall(r"\.(?:matches|find|findAll)\((?!['\\\"]).{0,40}", install)


def test_a_spec_survives_the_round_trip() -> None:
    spec = JobSpec.model_validate({"nodes": 2, "training": {"steps": 5}, "checkpoint": {"path": "s3://bucket/x"}})
    assert JobSpec.model_validate(spec.to_json()) == spec
