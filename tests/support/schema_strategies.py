"""Hypothesis strategies that generate JSON values from the schemas of the job spec and the agent protocol.

Unlike a general JSON Schema generator, these favor small numbers and names that the planner knows, so that attempts,
ranks and phases often match the job. Rules between fields (CEL) are not applied: the values are a superset of what the
API server accepts.
"""

from typing import Any

from hypothesis import strategies as st

from ciuic_api.reasons import Reason
from ciuic_api.spec.pod.fields import POD_TYPES
from tools.crd import INT_OR_STRING

Json = dict[str, Any]
Strategy = st.SearchStrategy[Any]

TEXT = st.one_of(
    st.sampled_from(["step", "init", "exit", "trainer", "memory", "cuda-fatal", "nccl:0", "s3://bucket/a", "/data"]),
    st.sampled_from(["", "{}", "[]", "1", '{"model": 1}', "{0}%s", "\n", "²", "9" * 5000, "[" * 5000, "错" * 5000]),
    st.sampled_from([str(reason) for reason in Reason]),
    st.text(max_size=8),
)
INTEGERS = st.integers(0, 3) | st.integers(-20, 200) | st.sampled_from([2**31, 2**63 - 1, -(2**63), 10**400])
FLOATS = st.floats(0, 4000) | st.sampled_from([0.0, -1.0, 5e-324, 1e9, 1e12, 1.7e308, -1.7e308])
ANY_JSON = st.recursive(
    st.none() | st.booleans() | INTEGERS | FLOATS | TEXT,
    lambda children: st.lists(children, max_size=2) | st.dictionaries(TEXT, children, max_size=2),
    max_leaves=4,
)
_SCALARS: dict[str, Strategy] = {
    "string": TEXT,
    "integer": INTEGERS,
    "number": FLOATS,
    "boolean": st.booleans(),
    "null": st.none(),
    "quantity": st.sampled_from([0, 0.5, "1Gi", "5m", "9e99", "1e999", "1E", "nan"]),
    "any": ANY_JSON,
}


def from_schema(node: Json, definitions: Json) -> Strategy:
    """Generate values for a JSON schema whose references point into `definitions`."""
    if "$ref" in node:
        return from_schema(definitions[node["$ref"].rpartition("/")[2]], definitions)
    if "anyOf" in node:
        return st.one_of([from_schema(option, definitions) for option in node["anyOf"]])
    if "enum" in node:
        return st.sampled_from(node["enum"])
    if "pattern" in node and "type" not in node:
        return _SCALARS["quantity"] | ANY_JSON  # The pattern applies only to strings.
    if "pattern" in node:
        return st.from_regex(node["pattern"], fullmatch=True)
    if INT_OR_STRING in node:
        return st.integers(node["minimum"], node["maximum"]) | st.just("Auto")
    if "minimum" in node:
        low = node["minimum"]
        high = node["maximum"]
        return _SCALARS[node["type"]].map(lambda value: min(max(value, low), high)) | st.sampled_from([low, high])
    match node["type"]:
        case "string":
            return TEXT.map(lambda text: text[: node.get("maxLength")].ljust(node.get("minLength", 0), "a"))
        case "array":
            return st.lists(from_schema(node["items"], definitions), min_size=node.get("minItems", 0), max_size=3)
        case "object":
            fields = {name: from_schema(child, definitions) for name, child in node.get("properties", {}).items()}
            if "additionalProperties" in node and "properties" not in node:
                return st.dictionaries(TEXT, from_schema(node["additionalProperties"], definitions), max_size=2)
            if node.get("x-kubernetes-preserve-unknown-fields"):
                fields["unknown"] = ANY_JSON
            required = {name: fields.pop(name) for name in node.get("required", ())}
            return st.fixed_dictionaries(required, optional=fields)
    return _SCALARS[node["type"]]


def from_pod_type(type_name: str) -> Strategy:
    """Generate values for a type in the table of Kubernetes pod fields."""
    if type_name in _SCALARS:
        return _SCALARS[type_name]
    if type_name.startswith("[]"):
        return st.lists(from_pod_type(type_name[2:]), max_size=2)
    if type_name.startswith("{}"):
        return st.dictionaries(st.just("memory") | TEXT, from_pod_type(type_name[2:]), max_size=2)
    return st.deferred(
        lambda: some_fields({name: from_pod_type(child) for name, child in POD_TYPES[type_name].items()})
    )


def some_fields(fields: dict[str, Strategy]) -> Strategy:
    """Generate objects that have up to four of the given fields."""
    entries = st.one_of([st.tuples(st.just(name), values) for name, values in fields.items()])
    return st.lists(entries, max_size=4).map(dict)
