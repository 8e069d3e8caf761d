"""The base class and the validation helpers for API models."""

import copy
import threading
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, GetJsonSchemaHandler, ValidationError
from pydantic.alias_generators import to_camel

_BUILD_LOCK = threading.RLock()


class Schema(BaseModel):
    """An immutable API model that uses camelCase in JSON and snake_case in Python, and rejects unknown fields."""

    model_config = ConfigDict(
        alias_generator=to_camel,
        populate_by_name=True,
        extra="forbid",
        frozen=True,
        defer_build=True,  # A command uses few of the models that it imports.
    )

    @classmethod
    def model_rebuild(cls, **options: Any) -> bool | None:
        """Build the model at its first use. In pydantic 2.12, two threads must not do that at once."""
        with _BUILD_LOCK:
            return super().model_rebuild(**options)

    def to_json(self) -> dict[str, Any]:
        """Serialize the model as the API server stores it, with camelCase keys and without unset optional fields."""
        return self.model_dump(mode="json", by_alias=True, exclude_none=True)

    @classmethod
    def read_leniently(cls, data: dict[str, Any]) -> Self:
        """Parse what another version wrote. Unknown fields are ignored, and unreadable values count as absent.

        An object that lacks a required field is left out as a whole. Raises ValidationError if that is `data` itself.
        """
        return cls.model_validate(cls.remove_unreadable(data), extra="ignore")

    @classmethod
    def remove_unreadable(cls, data: dict[str, Any]) -> dict[str, Any]:
        """Return `data` without the values that `read_leniently` counts as absent. Unknown fields are kept."""
        remaining = data
        while True:
            try:
                cls.model_validate(remaining, extra="ignore")
            except ValidationError as error:
                if remaining is data:
                    remaining = copy.deepcopy(data)
                if not _remove_value(remaining, error.errors()[0]["loc"]):
                    raise
            else:
                return remaining


def _remove_value(container: Any, path: tuple[int | str, ...]) -> bool:
    """Remove the innermost value on a path that exists in nested JSON data. Return whether there was one."""
    if not path or not isinstance(container, dict | list):
        return False
    key: Any = path[0]
    keys = container if isinstance(container, dict) else range(len(container))
    if key not in keys:
        return False
    if not _remove_value(container[key], path[1:]):
        del container[key]
    return True


@dataclass(frozen=True)
class Truncated:
    """Marks a string or list in the status that is cut to `length` before it is written, instead of being rejected."""

    length: int

    def __get_pydantic_json_schema__(self, schema: Any, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        node = handler(schema)
        keyword = "maxItems" if node.get("type") == "array" else "maxLength"
        return node | {keyword: self.length}


OMIT_IF_EMPTY = Field(exclude_if=lambda value: not value)
"""Marks a rarely used status field that is left out while it is false or empty, which must be its default."""


def cel(rule: str, message: str, field_path: str | None = None) -> dict[str, str]:
    """Build one x-kubernetes-validations entry from a CEL rule and a message that names the field and the remedy.

    Messages are static, because messageExpression would exceed the API server's cost limit for this schema.
    """
    entry = {"rule": rule, "message": message}
    if field_path is not None:
        entry["fieldPath"] = field_path
    return entry


def rules(*entries: dict[str, str]) -> dict[str, Any]:
    """Wrap CEL validation rules for use as pydantic's `json_schema_extra`."""
    return {"x-kubernetes-validations": list(entries)}


def with_rules(*entries: dict[str, str]) -> ConfigDict:
    """Return the `model_config` of a model whose CEL rules relate several of its fields."""
    return ConfigDict(json_schema_extra=rules(*entries))


def checked(rule: str, message: str, *, max_length: int, min_length: int | None = None) -> Any:
    """Declare a string field that must satisfy a CEL rule.

    The API server needs `max_length` to estimate the rule's cost.
    """
    return Field(min_length=min_length, max_length=max_length, json_schema_extra=rules(cel(rule, message)))


def bounded(low: int | float, high: int | float) -> Any:
    """Declare a numeric field with an inclusive range, which the API server enforces."""
    keywords: dict[str, Any] = {"minimum": low, "maximum": high}
    if 0 < low < 1:  # The API server rounds a limit down before it compares a whole number with it.
        keywords |= rules(cel("self != 0.0", f"it must not be 0; use at least {low}"))
    return Field(json_schema_extra=keywords)


def keyed_by(key: str) -> dict[str, Any]:
    """Return the schema keywords of a list whose items are merged by a required field, which must be unique."""
    return {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]}


def directory_field(field: str) -> Any:
    """Declare a field that must be an absolute directory path or an S3 URI."""
    message = (
        f"{field} must be a directory in the pod, such as /data/x, or an S3 URI, such as s3://bucket/x;"
        " copy the files to one of these first"
    )
    return checked("self.startsWith('/') || self.startsWith('s3://')", message, min_length=1, max_length=1024)


def find_range_errors(value: Schema, path: str = "spec") -> Iterator[str]:
    """Yield an error for each out-of-range number in a model and its nested models, without using an API server."""
    for name, info in type(value).model_fields.items():
        field = getattr(value, name)
        extra: dict[str, Any] = info.json_schema_extra if isinstance(info.json_schema_extra, dict) else {}
        is_bounded = isinstance(field, int | float) and "minimum" in extra
        if isinstance(field, Schema):
            yield from find_range_errors(field, f"{path}.{info.alias or name}")
        elif is_bounded and not extra["minimum"] <= field <= extra["maximum"]:
            yield f"{path}.{info.alias or name} must be from {extra['minimum']} to {extra['maximum']}, but is {field}"


def format_field_path(parts: Iterable[int | str]) -> str:
    """Join field names and list indexes to a path such as `spec.alerts[0].receiver`."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in parts).removeprefix(".")


def describe_invalid_field(problem: Mapping[str, Any], *parents: str) -> str:
    """Describe an entry of `ValidationError.errors()` with its field and value. `parents` is the path of the model."""
    field = format_field_path((*parents, *problem["loc"]))
    detail = str(problem["msg"]).removeprefix("Value error, ")
    if not field:
        return detail
    if problem["type"] == "missing":
        return f"{field} is missing"
    value = repr(problem["input"])
    if len(value) > 80:
        value = f"{value[:77]}..."
    return f"{field} is {value}: {detail[:1].lower()}{detail[1:]}"


def without_nulls(value: Any) -> Any:
    """Remove keys with null values recursively, except in a model's `config`, where null is a meaningful value."""
    if isinstance(value, list):
        return [without_nulls(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {key: item if key == "config" else without_nulls(item) for key, item in value.items() if item is not None}


Name = Annotated[str, Field(min_length=1, max_length=253)]
QUANTITY = r"^[0-9]+([.][0-9]+)?(m|k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$"
Quantity = Annotated[
    str,
    Field(pattern=QUANTITY),
    # The API server's own message shows only the pattern.
    checked(f"self.matches('{QUANTITY}')", "The value must be a size, for example 512Mi or 8Gi", max_length=32),
]
"""A Kubernetes quantity, for example 512Mi."""

_UNITS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12, "P": 10**15, "E": 10**18} | {
    f"{letter}i": 1024 ** (power + 1) for power, letter in enumerate("KMGTPE")
}


def parse_quantity(text: str) -> Decimal:
    """Convert a Kubernetes quantity such as 500m or 4Gi to a number.

    Raises ValueError or ArithmeticError if it is invalid.
    """
    if text[-1:].isdecimal():
        return Decimal(text)
    if text.endswith("m"):
        return Decimal(text[:-1]) / 1000
    return Decimal(quantity_bytes(text))


def quantity_bytes(text: str) -> int:
    """Convert a Kubernetes quantity such as 512Mi to bytes, rounding up. Raises ValueError if it is invalid."""
    digits = text.rstrip("kKMGTPEim")
    unit = text[len(digits) :]
    try:
        if unit == "m":
            return -(-int(float(digits)) // 1000)
        return int(-(-float(digits) * _UNITS[unit] // 1))
    except (ValueError, KeyError):
        raise ValueError(f"{text!r} is not a quantity; for example, use 512Mi or 4Gi") from None
