"""The table that translates the cluster's health signals into what a job does about a node.

The life of a signal
--------------------
1. The chart joins the administrator's rows and the enabled presets into one `SignalTable`. The first matching row wins.
2. `kube.objects` matches the conditions, labels and taints of each node, and the device faults of Ascend's device
   plugin.
3. `controller.node_health` reduces these to what concerns one job, and marks the signals that most nodes have.
4. `planner.placement.flagged_nodes` excludes the node. The pod leaves in a planned move, once `controller.move_permits`
   allows it.

Invariants
----------
- Only a row makes a signal. A cordon, an unknown taint and a condition with the status Unknown mean nothing by
  themselves.
- A pod leaves only if it has somewhere to go, unless its node terminates. A wrong signal can therefore not stop
  training.
- A signal has no state of its own. When it clears, the node is usable again.

See docs/design/placement.md.
"""

import enum
import fnmatch
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

import msgspec


class Source(enum.StrEnum):
    CONDITION = "Condition"
    LABEL = "Label"
    TAINT = "Taint"
    DEVICE = "Device"
    """The health of a device in a pod's `allocatedResourcesStatus`."""
    ASCEND = "Ascend"
    """A list of devices in the ConfigMap that Ascend's device plugin keeps for each node."""


class Response(enum.StrEnum):
    """The ways in which a job can respond to a signal, from the most urgent to the least."""

    LEAVE = "Leave"
    """The pod is drained without waiting for its replacement to become ready."""
    MOVE = "Move"
    """The pod keeps training until its replacement is ready."""
    AVOID = "Avoid"
    """New pods prefer other nodes, and running pods stay."""
    IGNORE = "Ignore"
    """The row only hides later rows, such as those of a preset."""


DEFAULT_VALUES = {Source.CONDITION: ("True",), Source.DEVICE: ("Unhealthy",)}
"""A row without `values` matches these. For the other sources, it matches any value."""
DEFAULT_MAX_FLAGGED_PERCENT = 50
DEFAULT_MIN_SIGNAL_SECONDS = 60
DEFAULT_MAX_MOVING_PODS = 8


class SignalRule(msgspec.Struct, frozen=True, kw_only=True, rename="camel", forbid_unknown_fields=True):
    """One row of the table. docs/cluster/node-health.md describes the fields."""

    source: Source
    names: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    values: tuple[str, ...] = ()
    action: Response
    notice_seconds: Annotated[int, msgspec.Meta(ge=0)] | None = None
    gpu_fault: bool = False

    def __post_init__(self) -> None:
        if self.notice_seconds is not None and self.action is not Response.LEAVE:
            raise ValueError(f"noticeSeconds announces a termination, so action must be Leave, not {self.action}")
        if self.notice_seconds is not None and (self.gpu_fault or self.source in (Source.DEVICE, Source.ASCEND)):
            raise ValueError("noticeSeconds applies to a whole node; remove it from rows about devices")


@dataclass(frozen=True, kw_only=True, slots=True)
class Signal:
    """A condition, label, taint or device state that has matched a row of the table."""

    source: Source
    name: str
    value: str = ""
    action: Response
    device: str | None = None
    """The ID of the affected device, if the signal names one."""
    notice_seconds: int | None = None
    """If this is set, the node is assumed to terminate this long after the signal appears."""
    is_gpu_fault: bool = False
    """Whether the signal reports a fault of one of the node's GPUs without saying which."""
    is_widespread: bool = False
    """Whether so many nodes have this signal that its monitor may be broken. Jobs then only report it."""

    @property
    def requires_move(self) -> bool:
        return self.action in (Response.LEAVE, Response.MOVE) and not self.is_widespread

    def describe(self) -> str:
        """Return the signal as it appears in the cluster, such as `condition GpuMemWatch=True`."""
        text = f"{self.name}={self.value}" if self.value else self.name
        if self.device is not None:
            return f"device {self.device}: {text}"
        return f"{self.source.lower()} {text}"


def sort_signals(signals: Iterable[Signal]) -> tuple[Signal, ...]:
    """Sort signals by urgency: terminations with the shortest notice first, and those that are only reported last."""

    def order(signal: Signal) -> tuple[float, bool, int, str]:
        notice_seconds = float("inf") if signal.notice_seconds is None else signal.notice_seconds
        return notice_seconds, not signal.requires_move, list(Response).index(signal.action), signal.describe()

    return tuple(sorted(signals, key=order))


class SignalTable:
    """The rows of the table in their order, compiled for matching."""

    def __init__(self, rules: Iterable[SignalRule] = ()) -> None:
        self._rules: dict[Source, list[tuple[re.Pattern[str], SignalRule]]] = {source: [] for source in Source}
        for rule in rules:
            self._rules[rule.source].append((re.compile("|".join(map(fnmatch.translate, rule.names))), rule))

    def uses(self, source: Source) -> bool:
        return bool(self._rules[source])

    def match(self, source: Source, name: str, value: str, device: str | None = None) -> Signal | None:
        """Return the signal for the first row that matches, or None if there is none or it says Ignore."""
        for pattern, rule in self._rules[source]:
            values = rule.values or DEFAULT_VALUES.get(source)
            if (values is not None and value not in values) or not pattern.match(name):
                continue
            if rule.action is Response.IGNORE:
                return None
            return Signal(
                source=source,
                name=name,
                value=value,
                action=rule.action,
                device=device,
                notice_seconds=rule.notice_seconds,
                is_gpu_fault=rule.gpu_fault,
            )
        return None


NO_SIGNALS = SignalTable()


def parse_signal_table(text: str) -> SignalTable:
    """Parse a JSON list of rows. Raises ValueError with the position of an invalid field."""
    try:
        return SignalTable(msgspec.json.decode(text, type=tuple[SignalRule, ...]))
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error
