"""Tests that a dataclass with deferred methods behaves like a real one, whichever use comes first."""

import dataclasses

import msgspec
import pytest

from ciuic.protocol import lazy_dataclasses


def define(module):
    @module.dataclass(frozen=True, order=True)
    class Point:
        x: int
        y: int = 2
        tags: dict[str, int] = module.field(default_factory=dict)

        def __post_init__(self):
            if self.x < 0:
                raise ValueError("x is negative")

    return Point


USES = {
    "defaults": lambda kind, _: vars(kind(1)),
    "own default": lambda kind, _: kind(1).tags is kind(1).tags,
    "arguments": lambda kind, _: vars(kind(1, tags={"a": 1}, y=3)),
    "missing": lambda kind, _: kind(y=1),
    "unknown": lambda kind, _: kind(1, z=1),
    "repeated": lambda kind, _: kind(1, x=1),
    "too many": lambda kind, _: kind(1, 2, {}, 4),
    "check": lambda kind, _: kind(-1),
    "replace": lambda kind, module: vars(module.replace(kind(1), y=5)),
    "standard replace": lambda kind, _: dataclasses.asdict(dataclasses.replace(kind(1), y=5)),
    "equal": lambda kind, _: (kind(1) == kind(1), kind(1) != kind(2), kind(1) == (1, 2, {})),
    "order": lambda kind, _: (kind(1) < kind(2), kind(1, 3) <= kind(1)),
    "hash": lambda kind, _: hash(kind(1, tags=())),
    "text": lambda kind, _: str(kind(1)),
    "frozen": lambda kind, _: setattr(kind(1), "x", 2),
    "encode": lambda kind, _: msgspec.json.encode(kind(1)),
    "decode": lambda kind, _: vars(msgspec.json.decode('{"x": 1}', type=kind)),
}


def run(use, kind, module):
    try:
        return use(kind, module)
    except (TypeError, ValueError, AttributeError) as error:
        return type(error)


@pytest.mark.parametrize("name", USES)
def test_lazy_class_behaves_like_a_real_one(name):
    expected = run(USES[name], define(dataclasses), dataclasses)
    kind = define(lazy_dataclasses)
    assert run(USES[name], kind, lazy_dataclasses) == expected
    dataclasses.fields(kind)
    assert run(USES[name], kind, lazy_dataclasses) == expected
