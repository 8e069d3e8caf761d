"""Generates the CustomResourceDefinition from the pydantic models.

Kubernetes requires a structural schema, so references are inlined, and titles and nullable `anyOf` wrappers are
removed.
"""

import ast
import inspect
import re
import textwrap
from functools import cache
from itertools import pairwise
from typing import Any

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core.core_schema import ModelSchema

from ciuic_api import GROUP, KIND, PLURAL, VERSION
from ciuic_api.names import MAX_JOB_NAME
from ciuic_api.records import MAX_DATA_CHARACTERS, RECORD_KIND, RECORD_PLURAL
from ciuic_api.schema import Schema, cel, keyed_by
from ciuic_api.spec.class_spec import FIELDS_WITHOUT_SERVER_DEFAULT, ClassSpec
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.job_class import CLASS_KIND, CLASSES
from ciuic_api.spec.mutability import TRANSITIONS
from ciuic_api.status.job import STATUS_GROUPS, JobStatus, group_fields
from ciuic_api.stored_status import PUBLISHED_FAILURE_FIELDS, PUBLISHED_FAILURES, split_status
from ciuic_api.verdicts import NODE_RECORD_KIND, NODE_RECORDS, VerdictRecord

INT_OR_STRING = "x-kubernetes-int-or-string"
COPIED_KEYWORDS = ("type", "description", "default", "enum", "pattern", "required", "format")
BOUNDS = ("minLength", "maxLength", "minItems", "maxItems", "maxProperties", "additionalProperties")
NUMERIC_BOUNDS = ("minimum", "maximum")
LIST_TYPE = "x-kubernetes-list-type"
LIST_KEYS = "x-kubernetes-list-map-keys"
EXTENSIONS = ("x-kubernetes-validations", "x-kubernetes-preserve-unknown-fields", INT_OR_STRING, LIST_TYPE, LIST_KEYS)
TIMESTAMP_NAME = re.compile(r"at|since|time|until|deadline|\w+(At|Since|Time)")
"""A string field with such a name is a timestamp."""

UNOBSERVED_STATUS = {"observedGeneration": 0}
"""The status of a job that the operator has not seen yet. Helm and Flux take an object without a status to be
healthy."""

COLUMNS = (
    ("State", "string", ".status.state", 0),
    ("Reason", "string", ".status.reason", 0),
    ("Ready", "integer", ".status.readyPods", 0),
    ("Nodes", "integer", ".spec.nodes", 0),
    ("Restarts", "integer", ".status.restarts.total", 0),
    ("Step", "integer", ".status.progress.step", 0),
    ("Age", "date", ".metadata.creationTimestamp", 0),
    ("Warning", "string", ".status.warnings[0].reason", 0),
    ("Loss", "string", ".status.progress.loss", 1),
    ("Tokens/s", "integer", ".status.progress.tokensPerSecond", 1),
    ("Class", "string", ".status.className", 1),
    ("Message", "string", ".status.message", 1),
)
CLASS_COLUMNS = (
    ("Default for", ".spec.defaultFor"),
    ("Namespaces", ".spec.namespaces"),
    ("Accelerator", ".spec.accelerator"),
    ("Store", ".spec.checkpoint.path"),
)


def to_structural_schema(node: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    """Convert a JSON schema node to a Kubernetes structural schema. `definitions` holds the schema's $defs."""
    if "$ref" in node:
        target = definitions[node["$ref"].rsplit("/", 1)[1]]
        node = {**target, **{key: value for key, value in node.items() if key != "$ref"}}
    if "anyOf" in node and INT_OR_STRING not in node:
        (chosen,) = [option for option in node["anyOf"] if option.get("type") != "null"]
        node = {**to_structural_schema(chosen, definitions), **{k: v for k, v in node.items() if k != "anyOf"}}
    if "allOf" in node:
        (chosen,) = node["allOf"]
        node = {**to_structural_schema(chosen, definitions), **{k: v for k, v in node.items() if k != "allOf"}}
    result: dict[str, Any] = {
        key: node[key] for key in (*COPIED_KEYWORDS, *BOUNDS, *NUMERIC_BOUNDS, *EXTENSIONS) if key in node
    }
    if isinstance(default := result.get("default"), dict):
        # The API server fills an empty object with field defaults, but it validates the default against the CEL rules
        # first.
        has_rules = "x-kubernetes-validations" in result
        result["default"] = {k: v for k, v in default.items() if v is not None} if has_rules else {}
    if result.get("default", 0) is None:
        del result["default"]
    if isinstance(result.get("additionalProperties"), bool):
        del result["additionalProperties"]  # x-kubernetes-preserve-unknown-fields controls unlisted fields.
    if "description" in result:
        result["description"] = " ".join(result["description"].split())
    if "properties" in node:
        result["properties"] = {
            name: to_structural_schema(child, definitions) for name, child in node["properties"].items()
        }
        for name, child in result["properties"].items():
            if child.get("type") == "string" and TIMESTAMP_NAME.fullmatch(name):
                child["format"] = "date-time"
            elif name == "conditions":
                child.update(keyed_by("type"))
    if "items" in node:
        result.setdefault(LIST_TYPE, "atomic")
        result["items"] = to_structural_schema(node["items"], definitions)
    return result


class _DescribedSchema(GenerateJsonSchema):
    """Adds the docstrings of fields. pydantic can do that too, but would parse the sources at each start of the CLI."""

    def model_schema(self, schema: ModelSchema) -> JsonSchemaValue:
        result = super().model_schema(schema)
        model = schema["cls"]
        for name, field in model.model_fields.items():
            owner = next(base for base in model.__mro__ if name in inspect.get_annotations(base))
            key = field.alias or name
            if (text := _read_field_docstrings(owner).get(name)) and key in result["properties"]:
                result["properties"][key].setdefault("description", text)
        return result


@cache
def _read_field_docstrings(model: type) -> dict[str, str]:
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(model))).body
    assert isinstance(definition, ast.ClassDef)
    docstrings = {}
    for statements in pairwise(definition.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[name] = inspect.cleandoc(text)
    return docstrings


def model_schema(model: type[Schema]) -> dict[str, Any]:
    raw = model.model_json_schema(by_alias=True, mode="validation", schema_generator=_DescribedSchema)
    return to_structural_schema(raw, raw.get("$defs", {}))


def remove_keywords(node: dict[str, Any], *keywords: str) -> dict[str, Any]:
    """Return a copy of a schema without the given keywords at any level."""
    result = {key: value for key, value in node.items() if key not in keywords}
    if "properties" in result:
        result["properties"] = {name: remove_keywords(child, *keywords) for name, child in result["properties"].items()}
    if "items" in result:
        result["items"] = remove_keywords(result["items"], *keywords)
    return result


def custom_resource_definition() -> dict[str, Any]:
    name_rule = cel(
        f"self.metadata.name.size() <= {MAX_JOB_NAME}",
        f"metadata.name must not be longer than {MAX_JOB_NAME} characters: pod names are derived from it; shorten it",
        ".metadata.name",
    )
    schema = {
        "type": "object",
        "required": ["spec"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object", "properties": {"name": {"type": "string", "maxLength": 253}}},
            "spec": _build_spec_schema(JobSpec),
            # Only the operator writes the status, so its fields have no defaults.
            "status": remove_keywords(_build_status_schema(), "default") | {"default": UNOBSERVED_STATUS},
        },
        "x-kubernetes-validations": [name_rule, *TRANSITIONS],
    }
    version = {
        "name": VERSION,
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "additionalPrinterColumns": [
            {"name": name, "type": kind, "jsonPath": path, **({"priority": priority} if priority else {})}
            for name, kind, path, priority in COLUMNS
        ],
        "schema": {"openAPIV3Schema": schema},
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{PLURAL}.{GROUP}"},
        "spec": {
            "group": GROUP,
            "names": {
                "kind": KIND,
                "listKind": f"{KIND}List",
                "plural": PLURAL,
                "singular": KIND.lower(),
                "shortNames": ["dsj"],
                "categories": ["all", "training"],
            },
            "scope": "Namespaced",
            "versions": [version],
        },
    }


def record_resource_definition() -> dict[str, Any]:
    """Return the CustomResourceDefinition of the records that the operator keeps for each job."""
    data = {
        "type": "string",
        "maxLength": MAX_DATA_CHARACTERS,
        "description": "JSON, compressed with zlib and encoded in Base64. The format can change in any release.",
    }
    schema = {
        "type": "object",
        "description": (
            "The curves, rank states, failures or accepted spec of a DeepSeekJob. See `kubectl deepseek dashboard`."
        ),
        "properties": {"data": data},
    }
    return _define_resource(RECORD_KIND, RECORD_PLURAL, "Namespaced", schema)


def node_record_resource_definition() -> dict[str, Any]:
    """Return the CustomResourceDefinition of the record of faulty nodes."""
    schema = {"type": "object", "properties": {"record": remove_keywords(model_schema(VerdictRecord), "default")}}
    return _define_resource(NODE_RECORD_KIND, NODE_RECORDS.plural, "Cluster", schema)


def class_resource_definition() -> dict[str, Any]:
    """Return the CustomResourceDefinition of the classes that administrators offer to jobs."""
    schema = {"type": "object", "required": ["spec"], "properties": {"spec": _build_spec_schema(ClassSpec)}}
    definition = _define_resource(CLASS_KIND, CLASSES.plural, "Cluster", schema)
    definition["spec"]["names"]["shortNames"] = ["dsjc"]
    definition["spec"]["versions"][0]["additionalPrinterColumns"] = [
        {"name": name, "type": "string", "jsonPath": path} for name, path in CLASS_COLUMNS
    ]
    return definition


def _build_spec_schema(model: type[Schema]) -> dict[str, Any]:
    schema = model_schema(model)
    for dotted in FIELDS_WITHOUT_SERVER_DEFAULT:
        node = schema
        for name in dotted.split("."):
            node = node["properties"][name]
        node.pop("default", None)
    return schema


def _build_status_schema() -> dict[str, Any]:
    """Return the schema of the status as `pack_status` stores it."""
    schema = model_schema(JobStatus)
    fields, details = split_status(group_fields(schema["properties"]))
    failure = details["failureHistory"]["items"]["properties"]
    fields["recentFailures"] = {
        "type": "array",
        "description": f"The last {PUBLISHED_FAILURES} problems that ended an attempt, oldest first."
        " `kubectl deepseek status --history` shows more.",
        "maxItems": PUBLISHED_FAILURES,
        LIST_TYPE: "atomic",
        "items": {"type": "object", "properties": {name: failure[name] for name in PUBLISHED_FAILURE_FIELDS}},
    }
    fields["internal"]["data"] = {"type": "string", "description": "The rest of the state, in a private format."}
    for group, model in STATUS_GROUPS.items():
        fields[group] = {"type": "object", "description": model.__doc__, "properties": fields.pop(group)}
    fields["internal"]["x-kubernetes-preserve-unknown-fields"] = True
    return schema | {"properties": fields}


def _define_resource(kind: str, plural: str, scope: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {
            "group": GROUP,
            "names": {"kind": kind, "plural": plural, "singular": kind.lower()},
            "scope": scope,
            "versions": [{"name": VERSION, "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }
