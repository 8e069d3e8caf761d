"""Combines the preflight results of all pods into the job's `status.internal.preflight`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from ciuic_api.status.preflight import MAX_ENTRIES, MAX_TABLE_ROWS, PreflightFinding, PreflightStatus, RankVariable
from ciuic_api.wire.interfaces import AUTO, build_interface_variables
from ciuic_api.wire.preflight import RDMA_UNAVAILABLE, Preflight, PreflightProblem, Severity, apply_mode
from ciuic_operator.model.world import World

from .benchmark import BenchmarkProgress, evaluate_benchmark
from .facts import compare_facts, describe_pods
from .interfaces import NetworkSelection, select_interface

DEGRADED_RATIO = 0.25
"""A replacement pod causes a warning if it reduces the throughput to less than this fraction."""


@dataclass(frozen=True, kw_only=True)
class Assessment:
    """The preflight results so far, and the measurements that are still needed."""

    status: PreflightStatus
    selection: NetworkSelection
    benchmark: BenchmarkProgress
    errors: Sequence[PreflightProblem]
    node_errors: Mapping[int, PreflightProblem]


def assess_pods(world: World) -> Assessment:
    """Select the interface, compare the pods and evaluate the benchmark. Every slot must have reported."""
    spec, previous = world.job.spec, world.job.status.preflight or PreflightStatus()
    results = [report.preflight or Preflight() for report in world.reports.values()]
    rdma_errors = _find_mixed_transports(results)
    for slot, error in rdma_errors.items():
        others = [finding for finding in results[slot].findings if finding.code != error.code]
        results[slot] = replace(results[slot], findings=(error, *others))

    selection, findings = NetworkSelection(), _merge_pod_findings(world, results)
    if spec.network.interface == AUTO:
        selection = select_interface(results, [report.boot for report in world.reports.values()], previous.interface)
        findings += _check_selection(selection, previous)

    facts = {slot: result.facts for slot, result in enumerate(results)}
    facts |= {slot: facts[slot] | {"MTU": str(member.mtu)} for slot, member in enumerate(selection.members)}
    comparison = compare_facts(world, facts)
    findings = list(apply_mode((*findings, *comparison.findings), spec.preflight.mode))
    errors = [finding for finding in findings if finding.severity is Severity.ERROR]

    interface = selection.members[0].name if selection.members else None
    benchmark = BenchmarkProgress()
    if spec.preflight.benchmark and not errors and not selection.pending:
        benchmark = evaluate_benchmark(world, results, interface or "")
    findings = [*benchmark.slow.values(), *benchmark.failures, *findings]
    findings.sort(key=lambda finding: finding.severity is not Severity.ERROR)

    peak_speed = previous.peak_megabits_per_second
    if selection.candidates:
        peak_speed = max(peak_speed, selection.candidates[0].megabits_per_second)
    status = PreflightStatus(
        findings=tuple(map(_to_status_finding, findings[:MAX_ENTRIES])),
        facts=comparison.rows[:MAX_TABLE_ROWS],
        interface=interface,
        interfaces=selection.candidates,
        variables=_list_variables(world, results[0], interface),
        benchmark=benchmark.summary,
        replacements=previous.replacements,
        peak_megabits_per_second=peak_speed,
    )
    if selection.pending:
        status = status.model_copy(update={"interface": previous.interface, "interfaces": previous.interfaces})
    return Assessment(
        status=status,
        selection=selection,
        benchmark=benchmark,
        errors=errors,
        node_errors={**comparison.node_errors, **rdma_errors},
    )


def _to_status_finding(problem: PreflightProblem) -> PreflightFinding:
    return PreflightFinding(
        code=problem.code, severity=problem.severity, message=problem.message, remedy=problem.remedy
    )


def _find_mixed_transports(results: Sequence[Preflight]) -> dict[int, PreflightProblem]:
    """Return an error for each slot without RDMA if other slots have it, because NCCL could not connect them."""
    errors = {
        slot: replace(finding, severity=Severity.ERROR)
        for slot, result in enumerate(results)
        for finding in result.findings
        if finding.code == RDMA_UNAVAILABLE
    }
    if len(errors) == len(results):
        return {}
    return errors


def _merge_pod_findings(world: World, results: Sequence[Preflight]) -> list[PreflightProblem]:
    """Return one finding for each code and severity, which names the pods that reported it."""
    groups: dict[tuple[str, Severity], dict[int, PreflightProblem]] = {}
    for slot, result in enumerate(results):
        for finding in result.findings[:MAX_TABLE_ROWS]:
            groups.setdefault((finding.code, finding.severity), {}).setdefault(slot, finding)
    merged = []
    for by_slot in groups.values():
        first, pods = next(iter(by_slot.values())), [world.current_pods[slot] for slot in by_slot]
        merged.append(replace(first, message=f"in {describe_pods(pods)}, {first.message}"))
    return merged


def _check_selection(selection: NetworkSelection, previous: PreflightStatus) -> list[PreflightProblem]:
    if selection.pending:
        return []
    reasons = "; ".join(f"{entry.name}: {entry.reason}" for entry in selection.candidates)
    if not selection.members:
        message = f"no interface connects all pods ({reasons or 'pod 0 has none'})"
        remedy = "allow TCP on all ports between the job's pods in firewalls and NetworkPolicies"
        # If earlier pods were connected, a node is at fault. Partition detection finds it once the ranks have started.
        severity = Severity.WARNING if previous.peak_megabits_per_second else Severity.ERROR
        return [PreflightProblem(code="InterfaceUnreachable", message=message, remedy=remedy, severity=severity)]
    speed, peak = selection.candidates[0].megabits_per_second, previous.peak_megabits_per_second
    if speed < DEGRADED_RATIO * peak:
        message = f"the best network reaches {speed} Mbit/s, but earlier pods reached {peak} Mbit/s ({reasons})"
        remedy = "repair the network of the newest pod's node, or exclude it with `kubectl deepseek avoid-node`"
        return [PreflightProblem(code="InterfaceDegraded", message=message, remedy=remedy, severity=Severity.WARNING)]
    return []


def _list_variables(world: World, leader: Preflight, interface: str | None) -> tuple[RankVariable, ...]:
    variables = {variable.name: variable for variable in leader.variables}
    if interface is not None:
        reason = "selected by network.interface: auto"
        for selected in build_interface_variables(world.job.spec.vendor.interface_env, [interface], reason):
            if not variables.get(selected.name, selected).overridden:
                variables[selected.name] = selected
    return tuple(
        RankVariable(name=variable.name, value=variable.value, reason=variable.reason)
        for variable in list(variables.values())[:MAX_TABLE_ROWS]
    )
