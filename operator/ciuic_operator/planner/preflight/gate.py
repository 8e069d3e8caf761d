"""Holds back the ranks until the current set of pods has passed preflight and none has a broken GPU.

Each pod runs its own checks first. The operator then compares the pods and may request measurements, once per set of
pods. If the spec may be the cause of a failed check, the job waits for the user. If the node is the cause, the pod
moves to another.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from ciuic_api.reasons import Reason
from ciuic_api.signatures import DRIVER_TOO_OLD, Scope
from ciuic_api.status.job import ExclusionReason, JobStatus
from ciuic_api.status.preflight import MAX_ENTRIES, MAX_TABLE_ROWS, PreflightFinding, PreflightStatus, RankVariable
from ciuic_api.status.problems import MAX_FINDINGS
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_api.wire.interfaces import AUTO, build_interface_variables
from ciuic_api.wire.preflight import (
    RDMA_UNAVAILABLE,
    TRAINER_UNUSABLE,
    GpuFact,
    Interface,
    Preflight,
    PreflightMode,
    PreflightProblem,
    Severity,
    apply_mode,
)
from ciuic_operator.model.plan import (
    Notice,
    Plan,
    delete_pods,
    make_blocked_plan,
    make_plan,
    make_wait_plan,
    starting_state,
)
from ciuic_operator.model.status import have_ranks_run, join_sentences, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.checkpoints.snapshots import is_store_stale, startup_wait_seconds
from ciuic_operator.planner.placement.node_exclusion import (
    EXCLUSION_RETRY_SECONDS,
    decide_exclusion,
    list_recent_exclusions,
    needs_free_nodes,
)
from ciuic_operator.planner.placement.pods import pod_age_seconds
from ciuic_operator.planner.recovery.failure_policy import repair_hardware
from ciuic_operator.planner.recovery.repairs import is_on_every_node
from ciuic_operator.planner.stop import StopResult, assess_checkpoint, wait_for_checkpoint
from ciuic_operator.watchdog.faults import Fault, describe_preflight_failure, find_gpu_faults
from ciuic_operator.watchdog.heartbeats import UNREACHABLE_SECONDS

from .benchmark import BenchmarkProgress, evaluate_benchmark
from .facts import compare_facts, compare_ports, describe_pods
from .interfaces import NetworkSelection, select_interface

MAX_NODE_CHANGES = 2
"""After preflight has failed on this many nodes, the pod is not moved again, because the node is probably not the
cause."""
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
    slow: Mapping[int, PreflightProblem]
    """The pods that work, but whose RDMA ports would slow down the others, by slot."""


def run_preflight(world: World) -> Plan | World:
    """Return a plan while ranks must wait, or else the world with the results in its status.

    All agents must be quiesced.
    """
    previous = world.job.status.preflight
    pods_hash = _hash_pods(world)
    if previous is not None and previous.passed_pods_hash == pods_hash:
        return world
    assessment = assess_pods(world)
    plan = _decide(_record(world, assessment.status), assessment)
    if plan is None:
        return _record(world, assessment.status.model_copy(update={"passed_pods_hash": pods_hash}))
    return replace(plan, probes=assessment.selection.probes, benchmarks=assessment.benchmark.requests)


def record_failed_checks(world: World) -> World:
    """Return the world with the preflight results in its status if a pod has failed its own checks."""
    reports = world.reports.values()
    has_failed_probe = any(fault.signature for report in reports for fault in report.gpu_faults)
    if has_failed_probe or any(map(describe_preflight_failure, reports)):
        return _record(world, assess_pods(world).status)
    return world


def get_selected_interface(status: JobStatus) -> Interface | None:
    """Return the interface of slot 0 that `network.interface: Auto` selected, if any."""
    if status.preflight is None or status.preflight.interface is None or not status.preflight.interfaces:
        return None
    selected = status.preflight.interfaces[0]
    return Interface(name=selected.name, address=selected.address, has_pod_ip=selected.pod_network)


def check_preflight(world: World, status: JobStatus) -> Notice | None:
    """Report the findings that do not prevent training."""
    if status.preflight is None or world.job.spec.preflight.mode is PreflightMode.DISABLED:
        return None
    warnings = [finding for finding in status.preflight.findings if finding.severity is Severity.WARNING]
    if not warnings:
        return None
    codes = tuple(dict.fromkeys(str(finding.code) for finding in warnings))[:MAX_FINDINGS]
    return Notice(join_sentences(*(f"{finding.code}: {finding.message}" for finding in warnings)), findings=codes)


def _hash_pods(world: World) -> str:
    """Identify the pods, their interfaces and their GPU health.

    These change only after a lost link or a device error.
    """
    identity = [
        (world.current_pods[slot].uid, _list_hardware(report.preflight))
        for slot, report in world.reports.items()
        if report.preflight is not None
    ]
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]


def _list_hardware(result: Preflight) -> list[str]:
    interfaces = [entry.name for entry in result.interfaces if entry.up]
    return interfaces + [
        result.facts[fact] for fact in GpuFact if fact in result.facts and fact is not GpuFact.FREE_MEMORY
    ]


def _record(world: World, preflight: PreflightStatus) -> World:
    return world.with_status(update_status(world.job.status, preflight=preflight))


def _decide(world: World, assessment: Assessment) -> Plan | None:
    if len(assessment.errors) == 1 and assessment.node_errors:
        return handle_failed_checks(world, assessment.node_errors)
    if assessment.errors:
        message = join_sentences(f"Preflight failed: {assessment.errors[0].full_message}")
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, message)
    if assessment.selection.pending:
        message = "Measuring the network interfaces of the pods."
    elif assessment.benchmark.requests:
        message = "Running the all-reduce benchmark."
    else:
        return _replace_slow_node(world, assessment)
    is_new = world.job.status.reason != Reason.RUNNING_PREFLIGHT
    return make_wait_plan(world, WaitKind.PREFLIGHT, Reason.RUNNING_PREFLIGHT, message, urgent=is_new)


def _replace_slow_node(world: World, assessment: Assessment) -> Plan | None:
    """Exclude one slow node if the limit allows it and another node is free.

    Otherwise the job starts with a warning.
    """
    policy = world.job.spec.preflight
    replacements = assessment.status.replacements + 1
    if policy.mode is not PreflightMode.REQUIRE or replacements > policy.max_replacements:
        return None
    knows_free_nodes = world.free_nodes or needs_free_nodes(world)
    if assessment.slow and not knows_free_nodes:  # They are looked up while a job waits with this reason.
        message = "Looking for a free node to replace a slow one."
        return make_wait_plan(
            world, WaitKind.PREFLIGHT, Reason.RUNNING_PREFLIGHT, message, urgent=True, recheck_after=1.0
        )
    for slot, finding in assessment.slow.items():
        node = world.current_pods[slot].node
        fault = Fault(reason=Reason.PREFLIGHT_FAILED, slot=slot, node=node, cause=finding.message)
        status, excluded, note = decide_exclusion(world, world.job.status, fault)
        if excluded:
            status = update_status(
                status, preflight=assessment.status.model_copy(update={"replacements": replacements})
            )
            count = f"This is replacement {replacements} of at most {policy.max_replacements}."
            state = starting_state(status)
            message = join_sentences(finding.message, note, count)
            return make_plan(world, status, state, Reason.PREFLIGHT_FAILED, message, urgent=True)
    return None


# Unhealthy pods


def handle_unhealthy_pods(world: World) -> Plan | None:
    """Handle a failed preflight check or a broken GPU. Pods move one at a time, because free nodes may be scarce."""
    failed = {
        slot: report.preflight.errors[0]
        for slot, report in world.reports.items()
        if report.preflight is not None and report.preflight.errors
    }
    if failed:
        return handle_failed_checks(world, failed)
    return _handle_broken_gpu(world)


def handle_failed_checks(world: World, failed: Mapping[int, PreflightProblem]) -> Plan:
    """Move the first of the failed slots to another node, or wait for the user if the spec may be the cause."""
    slot, problem = next(iter(failed.items()))
    is_image_mismatch = problem.code in (DRIVER_TOO_OLD.name, TRAINER_UNUSABLE)
    if is_image_mismatch or not have_ranks_run(world.job.status) or len(failed) > max(1, world.job.nodes // 2):
        notice = Notice(
            join_sentences(f"Preflight failed: {problem.message}"), slot, remedy=join_sentences(problem.remedy) or None
        )
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, notice)
    # The same spec has passed before, so the advice to change it is left out.
    pod = world.current_pods[slot]
    return _move_failing_pod(world, pod, join_sentences(f"Preflight failed ({pod.location}): {problem.message}"))


def _handle_broken_gpu(world: World) -> Plan | None:
    """Repair or leave a pod whose GPUs do not work, or else wait. Starting ranks there would cause a crash loop."""
    fault = next(find_gpu_faults(world), None)
    if fault is None:
        return None
    assert fault.slot is not None
    repair = repair_hardware(world, world.job.status, fault)
    pod = world.current_pods[fault.slot]
    left = list_recent_exclusions(world, EXCLUSION_RETRY_SECONDS, ExclusionReason.GPU_FAULT)
    is_new = pod_age_seconds(world, pod) < startup_wait_seconds(world)
    if fault.scope is Scope.SPEC:
        advice = "Every node would have this error. No node is excluded, and the job starts when it is gone."
    elif not repair.note and is_on_every_node(world, fault):
        advice = "All nodes have this error. No node is excluded, and the job starts when it is gone."
    elif is_new and len(left) >= MAX_NODE_CHANGES and fault.scope is not Scope.CONTAINER:
        advice = f"The job has just left {len(left)} other nodes with GPU errors, so it waits before it tries another."
    elif not repair.note:
        advice = (
            "No other node is free. The job resumes automatically when the GPU recovers or a node becomes available."
        )
    else:
        status = repair.status
        notice = fault.to_notice(repair.note)
        return make_plan(world, status, starting_state(status), Reason.GPU_FAULT, notice, urgent=True)
    return make_blocked_plan(world, Reason.GPU_FAULT, fault.to_notice(advice))


def _move_failing_pod(world: World, pod: Pod, summary: str) -> Plan:
    if startup_wait_seconds(world) < UNREACHABLE_SECONDS:
        message = f"{summary} The pod is not replaced yet because the problem may be temporary."
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, message)
    assessment = assess_checkpoint(world, StopCause.REPLACEMENT, (pod,))
    message = f"{summary} The pod is not replaced yet because it holds a newer checkpoint than the store."
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, message, reason=Reason.PREFLIGHT_FAILED)
    if assessment.outcome is StopResult.IMPOSSIBLE and is_store_stale(world):
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, message)
    failed = list_recent_exclusions(world, startup_wait_seconds(world), ExclusionReason.PREFLIGHT_FAILED)
    if len(failed) >= MAX_NODE_CHANGES and pod_age_seconds(world, pod) < startup_wait_seconds(world):
        cause = f"{summary} Preflight also failed on {' and '.join(failed)}."
        remedy = "Repair one of these nodes or correct the job's spec."
        return make_blocked_plan(world, Reason.PREFLIGHT_FAILED, Notice(cause, remedy=remedy))
    fault = Fault(reason=Reason.PREFLIGHT_FAILED, slot=pod.slot, node=pod.node, cause=summary)
    status, excluded, note = decide_exclusion(world, world.job.status, fault)
    if not excluded:
        remedy = f"Repair node {pod.node}, and the job will resume automatically."
        return make_blocked_plan(
            world, Reason.PREFLIGHT_FAILED, Notice(f"{summary} No other node is free.", remedy=remedy)
        )
    message = join_sentences(summary, note)
    actions = delete_pods([pod], "its preflight checks failed")
    return make_plan(
        world, status, starting_state(status), Reason.PREFLIGHT_FAILED, message, actions=actions, urgent=True
    )


# Combining the results of all pods


def assess_pods(world: World) -> Assessment:
    """Select the interface, compare the pods and evaluate the benchmark. Every slot must have reported."""
    spec = world.job.spec
    previous = world.job.status.preflight or PreflightStatus()
    results = [report.preflight or Preflight() for report in world.reports.values()]
    rdma_errors = _find_mixed_transports(results)
    for slot, error in rdma_errors.items():
        others = [finding for finding in results[slot].findings if finding.code != error.code]
        results[slot] = structs.replace(results[slot], findings=(error, *others))

    selection = NetworkSelection()
    findings = _merge_pod_findings(world, results)
    if spec.network.interface == AUTO:
        selection = select_interface(results, [report.boot for report in world.reports.values()], previous.interface)
        findings += _check_selection(selection, previous)

    facts = {slot: result.facts for slot, result in enumerate(results)}
    facts |= {slot: facts[slot] | {"MTU": str(member.mtu)} for slot, member in enumerate(selection.members)}
    comparison = compare_facts(world, facts)
    ports = compare_ports(world, results)
    findings = list(apply_mode((*findings, *comparison.findings, *ports.findings), spec.preflight.mode))
    errors = [finding for finding in findings if finding.severity is Severity.ERROR]

    interface = selection.members[0].name if selection.members else None
    benchmark = BenchmarkProgress()
    if spec.preflight.benchmark and not errors and not selection.pending:
        benchmark = evaluate_benchmark(world, results, interface or "")
    findings = [*benchmark.failures, *findings]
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
        slow=ports.slow,
    )


def _to_status_finding(problem: PreflightProblem) -> PreflightFinding:
    return PreflightFinding(
        code=problem.code, severity=problem.severity, message=problem.message, remedy=problem.remedy
    )


def _find_mixed_transports(results: Sequence[Preflight]) -> dict[int, PreflightProblem]:
    """Return an error for each slot without RDMA if other slots have it, because NCCL could not connect them."""
    errors = {
        slot: structs.replace(finding, severity=Severity.ERROR)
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
        first = next(iter(by_slot.values()))
        pods = [world.current_pods[slot] for slot in by_slot]
        merged.append(structs.replace(first, message=f"in {describe_pods(pods)}, {first.message}"))
    return merged


def _check_selection(selection: NetworkSelection, previous: PreflightStatus) -> list[PreflightProblem]:
    if selection.pending:
        return []
    reasons = "; ".join(f"{entry.name}: {entry.reason}" for entry in selection.candidates)
    if not selection.members:
        message = f"no interface connects all pods ({reasons or 'pod 0 has none'})"
        remedy = "allow TCP on all ports between the job's pods in firewalls and NetworkPolicies"
        severity = Severity.ERROR
        # If earlier pods were connected, a node is at fault. Partition detection finds it once the ranks have started.
        if previous.peak_megabits_per_second:
            severity = Severity.WARNING
            remedy = "earlier pods were connected, so check whether a node is overloaded or has lost its network"
        return [PreflightProblem(code="InterfaceUnreachable", message=message, remedy=remedy, severity=severity)]
    speed = selection.candidates[0].megabits_per_second
    peak = previous.peak_megabits_per_second
    if speed < DEGRADED_RATIO * peak:
        message = f"the best network reaches {speed} Mbit/s, but earlier pods reached {peak} Mbit/s ({reasons})"
        remedy = "repair the network of the newest pod's node, or exclude it with `kubectl deepseek avoid-node`"
        return [PreflightProblem(code="InterfaceDegraded", message=message, remedy=remedy, severity=Severity.WARNING)]
    return []


def _list_variables(world: World, leader: Preflight, interface: str | None) -> tuple[RankVariable, ...]:
    variables = {variable.name: variable for variable in leader.variables}
    if interface is not None:
        reason = "selected by network.interface: Auto"
        for selected in build_interface_variables(world.job.spec.vendor.interface_env, [interface], reason):
            if not variables.get(selected.name, selected).overridden:
                variables[selected.name] = selected
    return tuple(
        RankVariable(name=variable.name, value=variable.value, reason=variable.reason)
        for variable in list(variables.values())[:MAX_TABLE_ROWS]
    )
