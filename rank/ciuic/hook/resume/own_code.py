"""Tells the script's classes from those of libraries, and reads from their bytecode which attributes they use.

Bytecode exists for every class, also in `python -c`, and reading it runs nothing of the script.
"""

from __future__ import annotations

import dis
import functools
import inspect
import os
import sys
from collections.abc import Iterator
from typing import Any

from .. import frameworks


def is_own_class(kind: type) -> bool:
    """Return whether a class is from neither Python nor a known framework."""
    return _is_own_package(str(kind.__module__).partition(".")[0])


@functools.cache
def _is_own_package(package: str) -> bool:
    if package == "__main__":
        return True
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    is_standard = file.startswith(f"{os.__file__.rpartition('/')[0]}/") and "-packages/" not in file
    return not (is_standard or package in (*sys.builtin_module_names, "numpy", *frameworks.list_trusted_packages()))


@functools.cache
def list_functions(kind: type) -> list[tuple[str, Any]]:
    """Return the name and the function of each method and property that the script has defined for a class."""
    functions = []
    for base in filter(is_own_class, kind.__mro__):
        for name, member in vars(base).items():
            parts = (member.fget, member.fset) if isinstance(member, property) else (member,)
            unwrapped = map(inspect.unwrap, filter(inspect.isfunction, parts))
            functions += [(name, function) for function in filter(inspect.isfunction, unwrapped)]
    return functions


def list_names(code: Any) -> Iterator[str]:
    """Yield the attributes and global variables that a function names."""
    yield from code.co_names
    for inner in filter(inspect.iscode, code.co_consts):
        yield from list_names(inner)


@functools.cache
def list_statements(code: Any) -> list[list[dis.Instruction]]:
    """Return the instructions of a function, divided where a line follows an assignment, a call or a condition."""
    statements: list[list[dis.Instruction]] = [[]]
    line_starts = dict(dis.findlinestarts(code))
    has_ended = False
    for instruction in dis.get_instructions(code):
        if has_ended and instruction.offset in line_starts:
            statements.append([])
        statements[-1].append(instruction)
        has_ended = instruction.opname.startswith(("STORE_", "POP_", "RETURN_"))
    return statements


@functools.cache
def list_assigned(kind: type, *methods: str) -> frozenset[str]:
    """Return the attributes that methods of a class assign, also through its other methods. The default is all."""
    functions = list_functions(kind)
    reached = set(methods) or {name for name, _ in functions}
    for _ in functions:
        reached |= {used for name, function in functions if name in reached for used in list_names(function.__code__)}
    codes = (function.__code__ for name, function in functions if name in reached)
    instructions = (item for code in codes for statement in list_statements(code) for item in statement)
    return frozenset(item.argval for item in instructions if item.opname == "STORE_ATTR")
