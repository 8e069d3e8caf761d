"""The preflight results in an agent's report, and the tests between pods that the operator can request."""

import enum
from typing import Annotated

import msgspec

from .limits import Name, Sentence, Text, limit
from .lineage import Int64

RDMA_UNAVAILABLE = "RdmaUnavailable"
"""The code of the finding that a pod has no usable RDMA port."""
TRAINER_UNUSABLE = "TrainerUnusable"
"""The code of the finding that the image has no built-in trainer which works with the agent."""
RDMA_PORTS = "RDMA ports"
"""The name of the fact that counts a pod's usable RDMA ports."""
MAX_INTERFACES = 16

Rate = Annotated[float, msgspec.Meta(ge=0, le=1e12)]


class PreflightMode(enum.StrEnum):
    REQUIRE = "Require"
    WARN = "Warn"
    DISABLED = "Disabled"


class Severity(enum.StrEnum):
    ERROR = "Error"
    """Ranks do not start until the problem is resolved."""
    WARNING = "Warning"


class GpuFact(enum.StrEnum):
    """The names of the facts from the GPU probe. They are shown, but may differ between pods."""

    COUNT = "GPUs"
    TEST = "GPU test"
    FREE_MEMORY = "GPU free memory"
    FABRIC = "Fabric Manager"
    NVLINK = "NVLinks per GPU"
    ROW_REMAPS = "GPU row remaps"


class PreflightProblem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A problem that a preflight check found. The message and the remedy are clauses without a final period."""

    code: Name
    message: Text
    remedy: Text
    severity: Severity = Severity.ERROR
    enforced: bool = False
    """Whether another setting of the job requires this check, so that `preflight.mode` does not apply."""

    @property
    def full_message(self) -> str:
        return f"{self.message}; {self.remedy}" if self.remedy else self.message


def make_warning(code: str, message: str, remedy: str) -> PreflightProblem:
    """Return a problem that does not hold back the ranks."""
    return PreflightProblem(code=code, message=message, remedy=remedy, severity=Severity.WARNING)


class Variable(msgspec.Struct, frozen=True, kw_only=True):
    """An environment variable that the ranks get unless the user has set it."""

    name: Name
    value: Text
    reason: Sentence
    overridden: bool = False
    """Whether the value is the user's."""


class Interface(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A network interface of a pod."""

    name: Name
    address: Name = ""
    """The primary address with its prefix length, such as `10.0.0.5/24`. It is empty if there is none."""
    up: bool = True
    mtu: Int64 = 0
    link_megabits_per_second: Int64 = 0
    """The link speed of a physical device, or 0 if it is unknown."""
    has_pod_ip: bool = False


class ProbeTarget(msgspec.Struct, frozen=True, kw_only=True):
    """The endpoint of another pod that must be reached through a given interface."""

    interface: Name
    host: Name
    port: Int64
    boot: Name
    """The boot ID of the expected agent. Bridges such as docker0 have the same address on every node."""


class Probe(msgspec.Struct, frozen=True, kw_only=True):
    """The TCP throughput to another pod. It is 0 if the pod was unreachable."""

    target: ProbeTarget
    megabits_per_second: Rate


class BenchmarkRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks an agent to run the all-reduce benchmark together with all other pods."""

    key: str
    """Identifies the interface and the agents that take part. An agent runs each request once."""
    rendezvous: str
    node_rank: int
    nodes: int


class BenchmarkResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    key: Name
    megabits_per_second: Rate = 0.0
    """The bus bandwidth of all-reduce, as defined by nccl-tests."""
    error: Sentence = ""


class Preflight(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one or all preflight checks. While ranks run, reports only include the findings and addresses."""

    findings: Annotated[tuple[PreflightProblem, ...], limit(32)] = ()
    variables: Annotated[tuple[Variable, ...], limit(64)] = ()
    facts: Annotated[dict[Name, Name], limit(32)] = {}
    """Properties that should be the same in all pods, such as package versions."""
    interfaces: Annotated[tuple[Interface, ...], limit(MAX_INTERFACES)] = ()
    addresses: Annotated[tuple[Name, ...], limit(MAX_INTERFACES)] = ()
    """The IP addresses of the interfaces other than the pod IP. They identify the pod in the errors of its peers."""
    port_megabits_per_second: Annotated[tuple[Rate, ...], limit(64)] = ()
    """The rate of each usable RDMA port."""
    unused_ports: Text = ""
    """Says why the other RDMA ports are not used. It is shown if other pods have more."""
    probe_port: Int64 = 0
    probes: Annotated[tuple[Probe, ...], limit(4 * MAX_INTERFACES, keeps_end=True)] = ()
    benchmark_port: Int64 = 0
    benchmark: BenchmarkResult | None = None

    @property
    def errors(self) -> list[PreflightProblem]:
        return [finding for finding in self.findings if finding.severity is Severity.ERROR]


def apply_mode(findings: tuple[PreflightProblem, ...], mode: PreflightMode) -> tuple[PreflightProblem, ...]:
    """Return the findings unchanged for Require, as warnings for Warn, and only the enforced ones for Disabled."""
    if mode is PreflightMode.REQUIRE:
        return findings
    applied = []
    for finding in findings:
        if finding.enforced:
            applied.append(finding)
        elif mode is PreflightMode.WARN:
            applied.append(msgspec.structs.replace(finding, severity=Severity.WARNING))
    return tuple(applied)
