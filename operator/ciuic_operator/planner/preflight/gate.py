"""Holds back the ranks until the current set of pods has passed preflight."""

import hashlib
from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.status.preflight import PreflightStatus
from ciuic_api.status.problems import MAX_FINDINGS
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.preflight import Interface, PreflightMode, Severity
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import Notice, make_blocked_plan, make_plan, make_wait_plan, starting_state
from ciuic_operator.core.status import update_status
from ciuic_operator.diagnosis.faults import Fault, describe_preflight_failure
from ciuic_operator.planner.placement.node_exclusion import decide_exclusion
from ciuic_operator.planner.placement.preflight import handle_failed_checks

from .assessment import Assessment, assess_pods


def run_preflight(world: World) -> Plan | World:
    """Return a plan while ranks must wait, or else the world with the results in its status. All agents must be quiesced."""
    previous, pods_hash = world.job.status.preflight, _hash_pods(world)
    if previous is not None and previous.passed_pods_hash == pods_hash:
        return world
    assessment = assess_pods(world)
    plan = _decide(_record(world, assessment.status), assessment)
    if plan is None:
        return _record(world, assessment.status.model_copy(update={"passed_pods_hash": pods_hash}))
    return replace(plan, probes=assessment.selection.probes, benchmarks=assessment.benchmark.requests)


def record_failed_checks(world: World) -> World:
    """Return the world with the preflight results in its status if a pod has failed its own checks."""
    if any(map(describe_preflight_failure, world.reports.values())):
        return _record(world, assess_pods(world).status)
    return world


def get_selected_interface(status: JobStatus) -> Interface | None:
    """Return the interface of slot 0 that `network.interface: auto` selected, if any."""
    if status.preflight is None or status.preflight.interface is None or not status.preflight.interfaces:
        return None
    selected = status.preflight.interfaces[0]
    return Interface(name=selected.name, address=selected.address, has_pod_ip=selected.pod_network)


def check_preflight(world: World, status: JobStatus) -> Notice | None:
    """Report the findings that do not prevent training."""
    if status.preflight is None or world.job.spec.preflight.mode is PreflightMode.OFF:
        return None
    warnings = [finding for finding in status.preflight.findings if finding.severity is Severity.WARNING]
    if not warnings:
        return None
    codes = tuple(dict.fromkeys(str(finding.code) for finding in warnings))[:MAX_FINDINGS]
    return Notice(join_sentences(*(f"{finding.code}: {finding.message}" for finding in warnings)), findings=codes)


def _hash_pods(world: World) -> str:
    """Identify the pods and their interfaces. An agent reports other interfaces only after it has lost a link."""
    identity = [
        (world.current_pods[slot].uid, [entry.name for entry in report.preflight.interfaces if entry.up])
        for slot, report in world.reports.items()
        if report.preflight is not None
    ]
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]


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
        message = "Running the compute and all-reduce benchmark."
    else:
        return _replace_slow_node(world, assessment)
    is_new = world.job.status.reason != Reason.RUNNING_PREFLIGHT
    return make_wait_plan(world, WaitKind.PREFLIGHT, Reason.RUNNING_PREFLIGHT, message, urgent=is_new)


def _replace_slow_node(world: World, assessment: Assessment) -> Plan | None:
    """Exclude one slow node if the limit allows it and another node is free. Otherwise the job starts with a warning."""
    policy, replacements = world.job.spec.preflight, assessment.status.replacements + 1
    if policy.mode is not PreflightMode.REQUIRE or replacements > policy.max_replacements:
        return None
    for slot, finding in assessment.benchmark.slow.items():
        node = world.current_pods[slot].node
        fault = Fault(
            reason=Reason.PREFLIGHT_FAILED, slot=slot, node=node, cause=finding.message, fingerprint=finding.code
        )
        status, excluded, note = decide_exclusion(world, world.job.status, fault)
        if excluded:
            status = update_status(
                status, preflight=assessment.status.model_copy(update={"replacements": replacements})
            )
            count = f"This is replacement {replacements} of at most {policy.max_replacements}."
            state, message = starting_state(status), join_sentences(finding.message, note, count)
            return make_plan(world, status, state, Reason.PREFLIGHT_FAILED, message, urgent=True)
    return None
