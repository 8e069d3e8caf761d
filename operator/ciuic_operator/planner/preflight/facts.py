"""Compares versions and settings across the pods of a job."""

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ciuic_api.plurals import format_count
from ciuic_api.status.preflight import ComparedFact
from ciuic_api.wire.preflight import RDMA_PORTS, GpuFact, Preflight, PreflightProblem, Severity, make_warning
from ciuic_operator.model.status import have_ranks_run
from ciuic_operator.model.world import Pod, World

MAX_FACTS = 20
MAX_VALUES = 3
MAX_NAMED_PODS = 3
_OVERRIDE = "to start anyway, set preflight.mode: Warn"
_RECREATE = f"then suspend and resume the job; {_OVERRIDE}"
_PIN = "pin spec.image by digest"
_VERSION = ("VersionMismatch", Severity.ERROR, f"give all pods the same image and mounted packages, {_RECREATE}")
_OTHER = ("SettingMismatch", Severity.WARNING, "configure all nodes in the same way")
_RULES = {
    **dict.fromkeys(("Python", "torch", "CUDA", "NCCL", "DeepSpeed"), _VERSION),
    "image": ("ImageMismatch", Severity.ERROR, f"{_PIN}; {_OVERRIDE}"),
    "MTU": ("MtuMismatch", Severity.ERROR, f"set the same MTU on all nodes, {_RECREATE}"),
    "driver": ("DriverMismatch", Severity.WARNING, "install the same driver version on all nodes"),
    "THP": ("HugePagesMismatch", Severity.WARNING, "use the same transparent huge page setting on all nodes"),
}
"""The code, severity and remedy for a difference in each fact."""


class Comparison(NamedTuple):
    rows: tuple[ComparedFact, ...]
    findings: tuple[PreflightProblem, ...]
    node_errors: Mapping[int, PreflightProblem]
    """The errors that moving a pod to another node can fix, by slot."""


def describe_pods(pods: Sequence[Pod]) -> str:
    """Name the first pods and their nodes, and count the others."""
    named = ", ".join(f"{pod.name} (node {pod.node or 'none'})" for pod in pods[:MAX_NAMED_PODS])
    if len(pods) > MAX_NAMED_PODS:
        named += f" and {len(pods) - MAX_NAMED_PODS} more"
    return named


def compare_facts(world: World, facts: Mapping[int, Mapping[str, str]]) -> Comparison:
    """Find the pods that differ from the majority, or from the oldest pod in a tie. Unknown values are not compared."""
    groups: dict[str, dict[str, list[Pod]]] = {name: {} for name in _RULES}
    for pod in sorted(world.current_pods.values(), key=lambda pod: pod.incarnation):
        for name, value in {**facts[pod.slot], "image": pod.image_digest}.items():
            if value and (name in groups or len(groups) < MAX_FACTS):
                groups.setdefault(name, {}).setdefault(value, []).append(pod)
    rows = []
    findings = []
    node_errors = {}
    for name, by_value in groups.items():
        if not by_value:
            continue
        (common, majority), *others = sorted(by_value.items(), key=lambda item: -len(item[1]))[:MAX_VALUES]
        rows.append(ComparedFact(name=name, value=common, pods=len(majority)))
        rows += [
            ComparedFact(name=name, value=value, pods=len(pods), outliers=describe_pods(pods)) for value, pods in others
        ]
        if not others or name in (*GpuFact, RDMA_PORTS):
            continue
        code, severity, remedy = _RULES.get(name, _OTHER)
        if name == "MTU" and world.job.spec.network.interface is None:
            # The collective library may use another interface, and TCP adapts to the smaller MTU.
            severity = Severity.WARNING
            remedy = "set the same MTU on all nodes"
        if name in ("image", "Python") and have_ranks_run(world.job.status):
            # Rebuilding a tag must not stop a recovery, as long as the training libraries still match.
            severity = Severity.WARNING
            remedy = _PIN
        differences = " and ".join(f"{value} in {describe_pods(pods)}" for value, pods in others)
        message = f"{name} is {differences}, but {common} in {format_count(len(majority), 'other pod')}"
        findings.append(PreflightProblem(code=code, message=message, remedy=remedy, severity=severity))
        if name == "MTU" and severity is Severity.ERROR:
            node_errors = {pod.slot: findings[-1] for _, pods in others for pod in pods}
    return Comparison(tuple(rows), tuple(findings), node_errors)


class PortComparison(NamedTuple):
    findings: tuple[PreflightProblem, ...]
    slow: Mapping[int, PreflightProblem]
    """The pods with less bandwidth than the typical one, for which another node is probably better, by slot."""


def compare_ports(world: World, results: Sequence[Preflight]) -> PortComparison:
    """Compare the total rate of the pods' RDMA ports. A pod without any fails another check."""
    totals = {
        slot: sum(result.port_megabits_per_second)
        for slot, result in enumerate(results)
        if result.port_megabits_per_second
    }
    if len(set(totals.values())) <= 1:
        return PortComparison((), {})
    slots = sorted(totals, key=totals.__getitem__)

    def describe_ports(slot: int) -> str:
        ports = format_count(len(results[slot].port_megabits_per_second), "usable RDMA port")
        return f"{describe_pods([world.current_pods[slot]])} has {ports} with {totals[slot] / 1000:g} Gb/s in total"

    def describe_difference(slot: int) -> PreflightProblem:
        message = f"pod {describe_ports(slot)}, but {describe_ports(slots[-1])}"
        if results[slot].unused_ports:
            message += f". Unused in the slower pod: {results[slot].unused_ports}"
        remedy = "check the cables of the slower node, or exclude it with `kubectl deepseek avoid-node`"
        return make_warning("RdmaPortMismatch", message, remedy)

    typical = statistics.median_high(totals.values())
    slow = {slot: describe_difference(slot) for slot in slots if totals[slot] < typical}
    return PortComparison(tuple(map(describe_difference, list(slow)[:MAX_NAMED_PODS] or slots[:1])), slow)
