"""Recognizes a time that the script has read from a clock, and carries it across a restart.

A saved time is kept as its distance from the save. The resumed process adds that to its own clock, so the pause does
not count, and the clock of another node does no harm.

A number near the present is from the wall clock. The steady clock counts from the boot, so any number may look like it.
Such a number is a time in an attribute to which the script's code gives a value of that clock. Elsewhere it is only
*likely*, and gives way only to a value of the new process that looks like a time too. The process's CPU time
starts at zero, as a loss may be, so it is recognized only in an attribute to which the code assigns it directly.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Collection
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

from .own_code import list_functions, list_statements

MAX_DEADLINE_SECONDS = 30 * 86400
_STEADY_NAMES = frozenset({"monotonic", "perf_counter", "monotonic_ns", "perf_counter_ns", "default_timer"})
_CPU_NAMES = frozenset({"process_time", "process_time_ns"})


class Moment(NamedTuple):
    """The readings of the clocks at a save or a resume."""

    wall_seconds: float
    steady_seconds: float
    cpu_seconds: float
    age_seconds: float = 0.0
    """No time that the training has read is older than this."""
    steady_attributes: frozenset[str] = frozenset()
    cpu_attributes: frozenset[str] = frozenset()
    is_in_steady_attribute: bool = False
    is_cpu_attribute: bool = False

    @classmethod
    def read(cls, age_seconds: float = 0.0) -> Moment:
        return cls(time.time(), time.monotonic(), time.process_time(), age_seconds)

    def for_classes(self, classes: Collection[type]) -> Moment:
        """Return the moment for the values of an object whose parts have these classes."""
        steady = (name for kind in classes for name in _list_attributes(kind, _STEADY_NAMES, "_ATTR"))
        cpu = (name for kind in classes for name in _list_attributes(kind, _CPU_NAMES, "STORE_ATTR"))
        return self._replace(steady_attributes=frozenset(steady), cpu_attributes=frozenset(cpu))

    def enter(self, key: object) -> Moment:
        """Return the moment for the values within an attribute or an item."""
        if key in self.steady_attributes:
            return self._replace(is_in_steady_attribute=True)
        is_cpu = key in self.cpu_attributes
        return self if is_cpu == self.is_cpu_attribute else self._replace(is_cpu_attribute=is_cpu)

    def describe(self, value: Any) -> tuple[str, float, float | None] | None:
        """Return the clock, the distance from now and the unit or zone of a time, or None for any other value."""
        if type(value) is datetime:
            zone = value.utcoffset()
            return "date", value.timestamp() - self.wall_seconds, None if zone is None else zone.total_seconds()
        if type(value) not in (int, float):
            return None
        if self.is_cpu_attribute and value:
            scale = 1 if type(value) is float else 10**9
            return "cpu", value - type(value)(self.cpu_seconds * scale), scale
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
        now = {"wall": self.wall_seconds, "steady": self.steady_seconds, "cpu": self.cpu_seconds}[clock]
        return type(distance)(now * detail) + distance


@functools.cache
def _list_attributes(kind: type, clock_names: frozenset[str], use: str) -> set[str]:
    """Return the attributes in the statements of a class that read a clock, and compute no duration.

    `use` is the end of the name of the instructions that count.
    """
    clocks = [getattr(time, name) for name in clock_names if hasattr(time, name)]
    attributes: set[str] = set()
    for _, function in list_functions(kind):
        aliases = (name for name, value in function.__globals__.items() if any(value is clock for clock in clocks))
        sources = {*clock_names, *aliases}
        for statement in list_statements(function.__code__):
            names = [(item.opname, name) for item in statement for name in _list_operands(item)]
            subtracts = any("SUBTRACT" in item.opname or item.argrepr in ("-", "-=") for item in statement)
            if not subtracts and any("LOAD" in operation and name in sources for operation, name in names):
                sources.update(name for operation, name in names if operation.startswith("STORE_FAST"))
                attributes.update(name for operation, name in names if operation.endswith(use))
    return attributes


def _list_operands(instruction: Any) -> tuple[str, ...]:
    """Return the names in an instruction. Python 3.13 combines two instructions on local variables into one."""
    if "CONST" in instruction.opname or not isinstance(instruction.argval, (str, tuple)):
        return ()
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
