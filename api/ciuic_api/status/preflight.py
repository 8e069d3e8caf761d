"""The model of `status.internal.preflight`."""

from typing import Annotated

from ciuic_api.schema import Schema, Truncated
from ciuic_api.wire.preflight import Severity

MAX_ENTRIES = 8
MAX_TABLE_ROWS = 24

Label = Annotated[str, Truncated(80)]


class PreflightFinding(Schema):
    """A problem that a preflight check found."""

    code: Label
    """A stable identifier of the problem. See docs/cluster/network.md."""
    severity: Severity
    """An Error prevents the ranks from starting."""
    message: Annotated[str, Truncated(512)]
    """A description of the problem and the affected pods."""
    remedy: Annotated[str, Truncated(512)]
    """How to resolve the problem."""


class ComparedFact(Schema):
    """One value of a property that is compared across pods."""

    name: Label
    """The property, such as torch or MTU."""
    value: Label
    """The version or setting."""
    pods: int
    """The number of pods with this value."""
    outliers: Annotated[str | None, Truncated(160)] = None
    """The first pods with this value. Absent for the most common value."""


class InterfaceCandidate(Schema):
    """A network that `network.interface: Auto` considered."""

    name: Label
    """The name of the interface in slot 0."""
    address: Label
    """The address and prefix length of the interface in slot 0."""
    pod_network: bool = False
    """Whether the interface has the pod's IP address."""
    megabits_per_second: int = 0
    """The lowest TCP throughput between two pods, or 0 if the network is unusable."""
    reason: Annotated[str, Truncated(160)] = ""
    """Why the interface was selected or rejected."""


class RankVariable(Schema):
    """An environment variable that has a default value for the ranks."""

    name: Label
    """The name of the variable."""
    value: Annotated[str, Truncated(160)]
    """The value in slot 0."""
    reason: Annotated[str, Truncated(160)]
    """Why the variable has this value."""


class BenchmarkSummary(Schema):
    """The results of `preflight.benchmark`."""

    all_reduce_megabits_per_second: int | None = None
    """The bus bandwidth of all-reduce between all ranks. Absent if the job has one rank."""
    port_megabits_per_second: int | None = None
    """The total rate of a typical pod's RDMA ports, counting at most one for each rank. Absent without RDMA."""


class PreflightStatus(Schema):
    """The latest preflight results. `kubectl deepseek doctor` displays them."""

    passed_pods_hash: str | None = None
    """Identifies the set of pods that has passed. They are not checked again."""
    findings: Annotated[tuple[PreflightFinding, ...], Truncated(MAX_ENTRIES)] = ()
    """The problems that were found, errors first."""
    facts: Annotated[tuple[ComparedFact, ...], Truncated(MAX_TABLE_ROWS)] = ()
    """The versions and settings of the pods."""
    interface: Annotated[str | None, Truncated(80)] = None
    """The interface that `network.interface: Auto` selected."""
    interfaces: Annotated[tuple[InterfaceCandidate, ...], Truncated(MAX_TABLE_ROWS)] = ()
    """The interfaces that were considered, starting with the selected one."""
    peak_megabits_per_second: int = 0
    """The highest throughput of any interface that was selected for this job."""
    variables: Annotated[tuple[RankVariable, ...], Truncated(MAX_TABLE_ROWS)] = ()
    """The tuning variables that the agent sets for the ranks."""
    benchmark: BenchmarkSummary | None = None
    replacements: int = 0
    """The number of nodes that have been replaced because of their RDMA ports."""
