"""Recognizes a time that the script has read from a clock, and carries it across a restart.

A saved time is kept as its distance from the save. The resumed process adds that to its own clock, so the pause does
not count, and the clock of another node does no harm.

A number near the present is from the wall clock. The steady clock counts from the boot, so any number may look like it.
Such a number is a time in an attribute to which the script's code gives a value of that clock. Elsewhere it is only
*likely*, and gives way only to a value of the new process that looks like a time too.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Iterable
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

from .own_code import list_functions, list_statements

MAX_DEADLINE_SECONDS = 30 * 86400
_STEADY_CLOCKS = (time.monotonic, time.perf_counter, time.monotonic_ns, time.perf_counter_ns)
_STEADY_NAMES = frozenset({"default_timer", *(clock.__name__ for clock in _STEADY_CLOCKS)})


class Moment(NamedTuple):
    """The readings of both clocks at a save or a resume."""

    wall_seconds: float
    steady_seconds: float
    age_seconds: float = 0.0
    """No time that the training has read is older than this."""
    steady_attributes: frozenset[str] = frozenset()
    is_in_steady_attribute: bool = False

    @classmethod
    def read(cls, age_seconds: float = 0.0) -> Moment:
        return cls(time.time(), time.monotonic(), age_seconds)

    def for_classes(self, classes: Iterable[type]) -> Moment:
        """Return the moment for the values of an object whose parts have these classes."""
        return self._replace(steady_attributes=frozenset().union(*map(_list_steady_attributes, classes)))

    def enter(self, key: object) -> Moment:
        """Return the moment for the values within an attribute or an item."""
        return self._replace(is_in_steady_attribute=True) if key in self.steady_attributes else self

    def describe(self, value: Any) -> tuple[str, float, float | None] | None:
        """Return the clock, the distance from now and the unit or zone of a time, or None for any other value."""
        if type(value) is datetime:
            zone = value.utcoffset()
            return "date", value.timestamp() - self.wall_seconds, None if zone is None else zone.total_seconds()
        if type(value) not in (int, float):
            return None
        clocks: list[tuple[str, float, tuple[int, ...]]] = [("wall", self.wall_seconds, (1, 10**3, 10**9))]
        if self.is_in_steady_attribute and value:
            clocks.append(("steady", self.steady_seconds, (1, 10**9)))
        for clock, now, scales in clocks:
            for scale in scales:
                ahead = MAX_DEADLINE_SECONDS if scale == 1 and type(value) is float else 1
                if (now - self.age_seconds - 1) * scale <= value <= (now + ahead) * scale:
                    return clock, value - type(value)(now * scale), scale
        return ("likely", value, None) if self._looks_steady(value) else None

    def _looks_steady(self, value: Any) -> bool:
        scale = {float: 1, int: 10**9}.get(type(value))
        earliest = self.steady_seconds - self.age_seconds
        return scale is not None and earliest * scale <= value <= self.steady_seconds * scale

    def restore(self, current: Any, clock: str, distance: float, detail: Any) -> Any:
        """Return `current` if that is a time, and otherwise the described one, shifted by the pause."""
        if clock == "likely":
            return current if self._looks_steady(current) else distance
        if type(current) is datetime or (type(current) in (int, float) and 0 < current < math.inf):
            return current
        if clock == "date":
            zone = None if detail is None else timezone(timedelta(seconds=detail))
            return datetime.fromtimestamp(self.wall_seconds + distance, zone)
        return type(distance)((self.wall_seconds if clock == "wall" else self.steady_seconds) * detail) + distance


@functools.cache
def _list_steady_attributes(kind: type) -> set[str]:
    """Return the attributes in the statements of a class that read the steady clock, and compute no duration."""
    attributes: set[str] = set()
    for _, function in list_functions(kind):
        aliases = (name for name, value in function.__globals__.items() if any(value is c for c in _STEADY_CLOCKS))
        sources = {*_STEADY_NAMES, *aliases}
        for statement in list_statements(function.__code__):
            names = [(item.opname, name) for item in statement for name in _list_operands(item)]
            subtracts = any("SUBTRACT" in item.opname or item.argrepr in ("-", "-=") for item in statement)
            if not subtracts and any("LOAD" in operation and name in sources for operation, name in names):
                sources.update(name for operation, name in names if operation.startswith("STORE_FAST"))
                attributes.update(name for operation, name in names if operation.endswith("_ATTR"))
    return attributes


def _list_operands(instruction: Any) -> tuple[str, ...]:
    """Return the names in an instruction. Python 3.13 combines two instructions on local variables into one."""
    if "CONST" in instruction.opname or not isinstance(instruction.argval, (str, tuple)):
        return ()
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
