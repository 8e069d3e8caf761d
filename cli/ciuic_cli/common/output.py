"""The machine-readable output formats of the `-o` option."""

import enum
import json
from typing import Any

import msgspec
import yaml


class OutputFormat(enum.StrEnum):
    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


def print_data(data: Any, output: OutputFormat) -> None:
    """Print JSON-compatible data and msgspec structures as YAML if that format is selected, and otherwise as JSON."""
    data = json.loads(msgspec.json.encode(data))
    if output is OutputFormat.YAML:
        print(yaml.safe_dump(data, sort_keys=False, allow_unicode=True), end="")
    else:
        print(json.dumps(data, indent=2))


def omit_managed_fields(body: dict[str, Any]) -> dict[str, Any]:
    """Return a Kubernetes object without `metadata.managedFields`, as kubectl prints it."""
    return body | {"metadata": {key: value for key, value in body["metadata"].items() if key != "managedFields"}}
