"""Checks that the wire messages and the stored formats have changed only by addition since the baseline."""

from typing import Annotated, Any, Literal

import msgspec
import pytest

from tools import baseline

Field = tuple[Any, ...]
SHORT, LONG = (Annotated[str, msgspec.Meta(max_length=length)] for length in (8, 9))


def test_interfaces_are_compatible_with_themselves() -> None:
    current = baseline.describe_interfaces()
    assert list(baseline.find_breaking_changes(current, current)) == []


def test_changes_since_the_baseline_are_additive() -> None:
    _, recorded = baseline.read_baseline()
    assert list(baseline.find_breaking_changes(recorded, baseline.describe_interfaces())) == []


def compare(old: list[Field], new: list[Field], name: str = "wire.report", **options: Any) -> str:
    """Return the breaking changes between two versions of a struct that is nested in a message."""

    def describe(fields: list[Field]) -> baseline.Description:
        inner: Any = msgspec.defstruct("Inner", fields, **options)
        outer = msgspec.defstruct("Outer", [("inner", tuple[inner, ...] | None, None)])
        return baseline.describe_schema(name, msgspec.json.schema(outer))

    return " ".join(baseline.find_breaking_changes(describe(old), describe(new)))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ([("a", int)], [("a", int), ("b", int, 0)], ""),
        ([("a", SHORT)], [("a", LONG)], ""),
        ([("a", Literal["x"])], [("a", Literal["x", "y"])], ""),
        ([("a", int)], [("a", int), ("b", int)], "new and required"),
        ([("a", int, 0)], [("b", int, 0)], "removed or renamed"),
        ([("a", int, 0)], [("a", int, 1)], "default changed"),
        ([("a", int, 0)], [("a", int)], "required changed"),
        ([("a", int)], [("a", int | None)], "type changed"),
        ([("a", LONG)], [("a", SHORT)], "tightened"),
        ([("a", str)], [("a", LONG)], "tightened"),
        ([("a", Literal["x", "y"])], [("a", Literal["x"])], "were removed"),
    ],
)
def test_only_additions_are_allowed(old: list[Field], new: list[Field], message: str) -> None:
    found = compare(old, new)
    assert message in found and bool(found) == bool(message)


def test_positional_fields_can_be_added_only_at_the_end() -> None:
    assert not compare([("a", int)], [("a", int), ("b", str, "")], array_like=True)
    assert compare([("a", int, 0)], [("b", str, ""), ("a", int, 0)], array_like=True)


def test_new_field_of_a_strict_format_must_be_absent_by_default() -> None:
    assert "older readers reject" in compare([], [("a", int, 0)], "store.manifest")
    assert not compare([], [("a", int | msgspec.UnsetType, msgspec.UNSET)], "store.manifest")
