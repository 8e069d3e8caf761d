"""Checks the constraints of a job that pydantic leaves to the API server: ranges, list keys and CEL rules."""

import importlib.util
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any

from ciuic_api.installation import INSTALL_CEL, INSTALL_TRAINER
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.validation import find_pod_errors
from deepseekjob.errors import ClientError

Json = dict[str, Any]


def find_rule_errors(spec: JobSpec) -> list[str]:
    """Return the reasons why an API server would refuse to create a job with this spec. Paths must be absolute.

    Raises ClientError if the CEL library is not installed.
    """
    _require_cel(spec)
    if errors := find_pod_errors(spec):  # It checks the types in the fields that pydantic takes as plain dictionaries.
        return errors
    fields = list(_list_fields("spec", spec.to_json(), _build_schema()))
    for path, value, schema in fields:
        errors += _check_limits(path, value, schema)
    if errors:
        return errors  # The rules assume numbers within their ranges. For example, they divide by them.
    for path, value, schema in fields:
        for rule in schema.get("x-kubernetes-validations", ()):
            if _build_environment().compile(rule["rule"]).eval(data={"self": value}).value() is not True:
                errors.append(_describe_violation(path, value, rule["message"]))
    return errors


def _require_cel(spec: JobSpec) -> None:
    if importlib.util.find_spec("cel_expr_python") is not None:
        return
    if spec.training is not None:
        raise ClientError(f"the built-in trainer is not installed; run `{INSTALL_TRAINER}`")
    raise ClientError(
        f"the package cel-expr-python is missing, which checks a job on this machine; run `{INSTALL_CEL}`. It exists"
        " for Python 3.11 to 3.14, but not for Alpine or CentOS 7. `deepseekjob run -- COMMAND` works without it"
    )


def _list_fields(path: str, value: Any, schema: Json) -> Iterator[tuple[str, Any, Json]]:
    """Yield a value and all values in it, each with its path and with every part of the JSON schema that applies."""
    if value is None:
        return
    yield path, value, schema
    if "$ref" in schema:
        yield from _list_fields(path, value, _build_schema()["$defs"][schema["$ref"].rpartition("/")[2]])
    for option in schema.get("anyOf", ()):  # The only unions are those with None or "Auto", which have no constraints.
        yield from _list_fields(path, value, option)
    if isinstance(value, dict):
        for name, child in schema.get("properties", {}).items():
            yield from _list_fields(f"{path}.{name}", value.get(name), child)
    elif isinstance(value, list) and "items" in schema:
        for index, item in enumerate(value):
            yield from _list_fields(f"{path}[{index}]", item, schema["items"])


def _check_limits(path: str, value: Any, schema: Json) -> Iterator[str]:
    is_bounded = isinstance(value, int | float) and schema.keys() >= {"minimum", "maximum"}
    if is_bounded and not schema["minimum"] <= value <= schema["maximum"]:
        yield f"{path} is {value}: it must be from {schema['minimum']} to {schema['maximum']}"
    for key in schema.get("x-kubernetes-list-map-keys", ()):
        for name, count in Counter(item[key] for item in value).items():
            if count > 1:
                yield f"{path} has {count} entries with the {key} {name!r}; keep only one"


def _describe_violation(path: str, value: Any, message: str) -> str:
    if isinstance(value, dict | list):
        return f"{path}: {message}"
    return f"{path} is {value!r}: {message}"


@cache
def _build_schema() -> Json:
    return JobSpec.model_json_schema()


@cache
def _build_environment() -> Any:
    """Return an environment with `isSorted`, the only function in the rules that Kubernetes adds to standard CEL."""
    from cel_expr_python import cel

    is_sorted = cel.Overload("is_sorted", cel.Type.BOOL, [cel.Type.LIST], True, lambda items: items == sorted(items))
    return cel.NewEnv(variables={"self": cel.Type.DYN}, functions=[cel.FunctionDecl("isSorted", [is_sorted])])
