"""Frozen dataclasses whose methods are generated at their first use, for the modules that the startup hook imports.

Importing `dataclasses` and generating the methods of these records would double the time that the hook adds to every
Python process, and most processes only create and read a few. So a class starts with a generic `__init__`. Any other
use, such as a comparison or `dataclasses.fields`, gives it the attributes of a real dataclass.

The three functions accept a part of what their namesakes do. A class cannot inherit fields.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

__all__ = ["dataclass", "field", "replace"]

_GENERATED = ("__dataclass_fields__", "__dataclass_params__", "__eq__", "__hash__", "__repr__")
_GENERATED_IF = {"frozen": ("__setattr__", "__delattr__"), "order": ("__lt__", "__le__", "__gt__", "__ge__")}


class _Factory:
    def __init__(self, *, default_factory: Callable[[], object]) -> None:
        self.create = default_factory


class _Pending:
    """Stands for one of the generated attributes until it is read."""

    def __init__(self, name: str, generate: Callable[[], None]) -> None:
        self._name = name
        self._generate = generate

    def __get__(self, instance: object, owner: type) -> Any:
        self._generate()
        return getattr(owner if instance is None else instance, self._name)


def _defer(kind: Any, options: dict[str, bool]) -> Any:
    generated = [*_GENERATED, *(name for option in options if options[option] for name in _GENERATED_IF[option])]
    names = list(kind.__annotations__)
    body = {**vars(kind), "__annotations__": kind.__annotations__}
    factories = {name: value.create for name, value in body.items() if isinstance(value, _Factory)}

    def initialize(self: Any, /, *args: Any, **kwargs: Any) -> None:
        given = dict(zip(names, args), **kwargs)
        if len(given) != len(args) + len(kwargs) or not given.keys() <= set(names):
            raise TypeError(f"{kind.__name__} has the fields {', '.join(names)}")
        for name in names:
            if name in given:
                vars(self)[name] = given[name]
            elif name in body:
                vars(self)[name] = factories[name]() if name in factories else body[name]
            else:
                raise TypeError(f"{kind.__name__} needs the field {name}")
        if "__post_init__" in body:
            self.__post_init__()

    def generate() -> None:
        """Take the attributes from a second class, so that other threads can use this one meanwhile."""
        import dataclasses

        fields = {name: dataclasses.field(default_factory=create) for name, create in factories.items()}
        real: type = dataclasses.dataclass(**options)(type(kind.__name__, (), body | fields))
        for name in ("__init__", *generated):
            setattr(kind, name, vars(real)[name])

    kind.__init__ = initialize
    for name in factories:
        delattr(kind, name)
    for name in generated:
        setattr(kind, name, _Pending(name, generate))
    return kind


if TYPE_CHECKING:
    from dataclasses import dataclass, field, replace
else:
    field = _Factory

    def dataclass(**options):
        return lambda kind: _defer(kind, options)

    def replace(record, /, **changes):
        return type(record)(**vars(record) | changes)
