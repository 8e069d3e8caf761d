"""Reports problems that do not restart the job as warning conditions and events."""

from dataclasses import replace

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import find_rule_errors
from ciuic_api.status.job import MAX_FINDINGS, TERMINAL, Failure, JobStatus, State
from ciuic_api.wire.messages import RankWarning, WarningReason
from ciuic_operator.core.model import EmitEvent, Plan, World
from ciuic_operator.core.plan_builders import Notice, with_warning
from ciuic_operator.core.status import find_active_condition
from ciuic_operator.diagnosis.gpu_faults import describe_degraded_gpu, describe_failed_gpu, describe_unresponsive_driver
from ciuic_operator.diagnosis.heartbeats import (
    RECONNECT_GRACE_SECONDS,
    UNREACHABLE_SECONDS,
    find_disconnected_pods,
    find_partition,
)
from ciuic_operator.diagnosis.log_rules import find_matches, find_missing_lines, requires_action
from ciuic_operator.diagnosis.stragglers import describe_straggler
from ciuic_operator.planner.messages import join_sentences
from ciuic_operator.planner.placement import quota, spares
from ciuic_operator.planner.placement.stragglers import describe_replacement
from ciuic_operator.planner.preflight.gate import describe_warnings

from .checkpoint_use import update_checkpoint_warnings
from .grace_period import check_grace_period
from .transport import update_transport

GUARD_WARNINGS = frozenset({WarningReason.STEP_SKIPPED, WarningReason.LEARNING_RATE_LOWERED})
STARTUP_WARNINGS = {
    ConditionKind.PRECISION_UNAVAILABLE: WarningReason.PRECISION_UNAVAILABLE,
    ConditionKind.RECORDS_TOO_LONG: WarningReason.RECORDS_TOO_LONG,
}
REPLICATION_LAG_SECONDS = 60
RECENT_STEPS = 128
"""A skipped step is reported for this many steps, which matches the window of the trainer's loss guards."""


def update_warnings(world: World, plan: Plan, deferred_update: str = "") -> Plan:
    """Set or clear every warning condition in a plan, and add events for new warnings.

    `deferred_update` explains why an edit of the spec is not being applied.
    """
    plan = with_warning(world, plan, ConditionKind.UNKNOWN_RECEIVER, Notice(_describe_unknown_receivers(world)))
    plan = with_warning(world, plan, ConditionKind.SPEC_IGNORED, Notice(_describe_ignored_spec(world, deferred_update)))
    plan = with_warning(world, plan, ConditionKind.PREFLIGHT_WARNING, describe_warnings(world, plan.status))
    plan = with_warning(world, plan, ConditionKind.LOG_RULE_TRIGGERED, _check_log_rules(world))
    plan = with_warning(world, plan, ConditionKind.RESOURCE_PRESSURE, _check_resource_pressure(world))
    plan = update_checkpoint_warnings(world, plan)
    plan = with_warning(world, plan, ConditionKind.REPLICATION_LAGGING, _check_replication(world, plan.status))
    plan = update_transport(world, plan)
    plan = with_warning(world, plan, ConditionKind.GPU_FAULT, _check_gpus(world))
    plan = with_warning(world, plan, ConditionKind.GRACE_PERIOD_TOO_SHORT, check_grace_period(world, plan.status))
    plan = with_warning(world, plan, ConditionKind.SPARE_NOT_READY, spares.check_spares(world, plan.status))
    plan = with_warning(
        world, plan, ConditionKind.STEPS_SKIPPED, Notice(_join_trainer_warnings(world, GUARD_WARNINGS, RECENT_STEPS))
    )
    for kind, reason in STARTUP_WARNINGS.items():
        plan = with_warning(world, plan, kind, Notice(_describe_startup_warning(world, plan.status, kind, reason)))
    plan = with_warning(world, plan, ConditionKind.SLOW_RANK, _check_straggler(world, plan.status))
    plan = with_warning(world, plan, ConditionKind.NETWORK_PARTITION, _check_partition(world, plan.status))
    plan = with_warning(world, plan, ConditionKind.OPERATOR_MISMATCH, Notice(_describe_operator_mismatch(world)))
    if not (plan.status.ranks_started and world.unreported_pods and world.server_uptime_seconds <= UNREACHABLE_SECONDS):
        # A restarted operator cannot tell whether an agent is unreachable until the full timeout has passed.
        plan = with_warning(world, plan, ConditionKind.AGENT_UNREACHABLE, _check_heartbeats(world, plan))
    return _emit_diagnostics_events(world, plan)


def _emit_diagnostics_events(world: World, plan: Plan) -> Plan:
    """Emit an event with the diagnostics URI, which usually becomes known after the failure or stall was reported."""
    before, after = world.job.status, plan.status
    sources = [
        (before.last_failure, after.last_failure, "the failure"),
        (
            find_active_condition(before, ConditionKind.STALLED),
            find_active_condition(after, ConditionKind.STALLED),
            "the stall",
        ),
    ]
    for previous, current, subject in sources:
        if (
            current is None
            or current.diagnostics_uri is None
            or (previous is not None and previous.diagnostics_uri == current.diagnostics_uri)
        ):
            continue
        attempt = current.attempt if isinstance(current, Failure) else after.attempt
        # A final period would be copied as part of the URI.
        message = f"Diagnostics for {subject} in attempt {attempt} were saved to {current.diagnostics_uri}"
        event = EmitEvent(reason=Reason.parse(current.reason), message=message)
        plan = replace(plan, actions=(*plan.actions, event))
    return plan


def _check_replication(world: World, status: JobStatus) -> Notice:
    slots = [
        slot for slot, report in world.reports.items() if report.replication_failing_seconds > REPLICATION_LAG_SECONDS
    ]
    if not slots or status.state is not State.RUNNING:
        return Notice("")
    message = (
        "Peer replication is not keeping up, so losing a pod would lose all steps since the last uploaded checkpoint."
        f" The log of slot {min(slots)} shows the cause. If snapshots are overwritten, raise checkpoint.memory.everySteps."
    )
    return Notice(message, slot=min(slots))


def _describe_unknown_receivers(world: World) -> str:
    """Describe the receivers that the job cannot use, without revealing those of other namespaces."""
    unknown = sorted({route.receiver for route in world.job.spec.alerts or ()} - world.receivers)
    if not unknown:
        return ""
    known = ", ".join(sorted(world.receivers))
    allowed = f"may use only these receivers: {known}" if known else "has no receivers"
    names = ", ".join(unknown)
    return (
        f"spec.alerts names {names}, but namespace {world.job.namespace} {allowed}."
        " Correct the name, or ask your administrator to allow this namespace in the chart's alerts.receivers."
    )


def _describe_ignored_spec(world: World, deferred: str) -> str:
    """Describe the settings that cannot be applied to a running job. They never stop training."""
    job, status = world.job, world.job.status
    if status.attempt == 0 or status.state in (*TERMINAL, State.SUSPENDED):
        return deferred
    messages = [deferred] if deferred else [message for _, message in job.problems]
    messages += quota.list_unapplied_settings(world)
    if any(report.hook_missing for report in world.attempt_reports):
        messages.append(
            "startupHook is not loaded, so hang detection is limited and the Trainer is not resumed. If a script sets"
            " PYTHONPATH, keep the existing value: `export PYTHONPATH=$PYTHONPATH:.`. Use Python 3.9 or later without -I,"
            " -E or -S."
        )
    return join_sentences(*messages[:4])


def _check_log_rules(world: World) -> Notice:
    """Report invalid log rules, and triggered rules whose action is only to notify."""
    errors = find_rule_errors(world.job.watchdog_config.log_rules)
    triggered = [
        finding
        for finding in (*find_matches(world), *find_missing_lines(world))
        if not requires_action(world.job, finding)
    ]
    messages = {f"{name}/invalid": join_sentences(error, "The rule is ignored.") for name, error in errors.items()}
    messages |= {finding.key: finding.message for finding in triggered}
    if triggered:
        return _combine_findings(messages, triggered[0].slot, triggered[0].rank)
    return _combine_findings(messages)


def _combine_findings(messages: dict[str, str], slot: int | None = None, rank: int | None = None) -> Notice:
    """Join the first few messages, which are keyed by the identifier of their finding."""
    keys = tuple(messages)[:MAX_FINDINGS]
    return Notice(join_sentences(*(messages[key] for key in keys)), slot, rank, keys)


def _check_resource_pressure(world: World) -> Notice:
    """Report the pod with the most resource warnings. Other pods are not counted, because each change would emit an event."""
    affected = [(slot, report.resource_pressure) for slot, report in world.reports.items() if report.resource_pressure]
    if not affected:
        return Notice()
    slot, problems = max(affected, key=lambda entry: len(entry[1]))
    pod = world.current_pods[slot]
    others = " Other pods are also under resource pressure." if len(affected) > 1 else ""
    return Notice(f"Pod {pod.name} (node {pod.node or 'none'}) {', and '.join(problems)}.{others}", slot)


def _check_gpus(world: World) -> Notice:
    """Report the most severe GPU fault of each pod, whether or not it causes a restart."""
    messages: dict[str, str] = {}
    slots: list[int] = []
    for slot, report in world.reports.items():
        if not report.gpu_faults:
            continue
        pod = world.current_pods[slot]
        for severity, describe in (
            ("broken", describe_failed_gpu),
            ("degraded", describe_degraded_gpu),
            ("unresponsive", describe_unresponsive_driver),
        ):
            if description := describe(report):
                messages[f"{pod.name}/{severity}"] = f"{description} (pod {pod.name}, node {pod.node or 'none'})"
                slots.append(slot)
                break
    return _combine_findings(messages, min(slots, default=None))


def _join_trainer_warnings(world: World, reasons: frozenset[str], steps: int | None = None) -> str:
    """Join rank 0's warnings with the given reasons from the current attempt, optionally only from the last `steps` steps."""
    leader, status = world.reports.get(0), world.job.status
    if leader is None or not status.ranks_started or leader.attempt != status.attempt:
        return ""
    current_step = max((rank.step for rank in leader.ranks), default=0)

    def is_recent(warning: RankWarning) -> bool:
        return steps is None or current_step - warning.step <= steps

    return join_sentences(
        *(warning.message for warning in leader.warnings if warning.reason in reasons and is_recent(warning))
    )


def _describe_startup_warning(world: World, status: JobStatus, kind: ConditionKind, reason: WarningReason) -> str:
    """Return a warning that the trainer sends when it starts. It is kept across a restart until training resumes."""
    before = find_active_condition(status, kind)
    is_known = status.state in (State.RUNNING, *TERMINAL) and 0 in world.reports
    return _join_trainer_warnings(world, frozenset({reason})) or ("" if before is None or is_known else before.message)


def _check_straggler(world: World, status: JobStatus) -> Notice:
    """Report a sustained straggler. The first message is kept, so that new measurements do not emit more events."""
    straggler = status.slow_rank
    description = describe_straggler(straggler)
    if straggler is None or not description:
        return Notice()
    before = find_active_condition(status, ConditionKind.SLOW_RANK)
    if before is not None and before.rank == straggler.rank:
        return Notice(before.message, before.slot, before.rank)
    slot = straggler.rank // world.job.spec.ranks_per_node
    pod = world.current_pods.get(slot)
    location = pod.location if pod is not None else f"slot {slot}"
    message = f"Rank {straggler.rank} ({location}) {description}. {describe_replacement(world)}"
    return Notice(message, slot, straggler.rank)


def _check_heartbeats(world: World, plan: Plan) -> Notice:
    """Report agents that stop sending heartbeats during training. The message omits counters so that it stays stable."""
    is_running = plan.status.ranks_started and plan.status.state not in TERMINAL
    unreachable = find_disconnected_pods(world) if is_running else []
    if not unreachable:
        return Notice()
    pod, others = unreachable[0], " and others" if len(unreachable) > 1 else ""
    message = (
        f"The operator has received no heartbeat from pod {pod.name} (node {pod.node or 'none'}){others} for more than a minute."
        " The job is not restarted, but hangs cannot be detected. Check whether a NetworkPolicy or firewall blocks the"
        " connection."
    )
    return Notice(message, pod.slot)


def _check_partition(world: World, status: JobStatus) -> Notice:
    """Report pods that cannot reach each other, without waiting for the much longer hang timeout."""
    if not status.ranks_started:
        return Notice()
    before, partition = (
        find_active_condition(status, ConditionKind.NETWORK_PARTITION),
        find_partition(world, UNREACHABLE_SECONDS),
    )
    if before is not None and (partition is not None or world.stale_agents):
        return Notice(before.message, before.slot)  # Reporting a different pair would emit another event.
    if partition is None or any(
        world.slot_agents[slot].stable_seconds < RECONNECT_GRACE_SECONDS for slot in partition.slots
    ):
        return Notice()
    names = " and ".join(
        f"{pod.name} (node {pod.node})" for pod in map(world.current_pods.__getitem__, partition.slots)
    )
    message = (
        f"Pods {names} have been unable to reach each other for more than a minute. Training may stall, and in-memory"
        " checkpoints are not replicated between them. Check whether a NetworkPolicy or firewall blocks the connection."
    )
    return Notice(message, partition.isolated_slot)


def _describe_operator_mismatch(world: World) -> str:
    """Describe the pods that this operator cannot monitor because they are bound to another installation."""
    if not world.other_operator_pods:
        return ""
    addresses = ", ".join(
        sorted({pod.server_identity.partition("#")[0] or "an unknown address" for pod in world.other_operator_pods})
    )
    names = ", ".join(pod.name for pod in world.other_operator_pods[:4]) + (
        ", ..." if len(world.other_operator_pods) > 4 else ""
    )
    return (
        f"The agents of {names} are bound to another installation of the operator at {addresses}. Training continues, but"
        " failures are not detected. Suspend and resume the job to move it to this installation."
    )
