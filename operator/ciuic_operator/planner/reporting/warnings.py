"""Keeps `status.warnings` current: the problems that do not change the job's state.

Each warning has an entry in the problem catalog (`ciuic_api.reasons`) and a detector in `DETECTORS`. A detector is a
pure function of the world and of the status that is about to be persisted. It runs in every pass, after the rules, and
returns a `Notice` to raise or update its warning, None to clear it, or `KEEP` to leave it as it is.

Events and alerts follow from the change in the status, so a detector sends neither. An event is emitted whenever the
text of a warning changes, which is why a detector returns `KEEP` instead of a new measurement.

To add a warning, add its entry to the catalog, write its detector here, and list that in `DETECTORS`. A warning that
agents detect needs nothing here, because `_check_agent_warning` shows it.

Some warnings have no detector here, because they belong to a decision: `progress` sets CheckpointStale, `hang` sets
NoProgress, `waits` sets WaitOverdue, `startup` sets SettingsChanged and RunNotContinued, `completion` sets
ExitedWithoutTraining and ResultsNotPublished, and `unmanaged` sets Unmanaged.
"""

from collections.abc import Callable, Iterator, Set
from dataclasses import replace
from functools import partial

from ciuic.protocol.records import AdapterState
from ciuic_api.plurals import format_count
from ciuic_api.reasons import WARNINGS, Reason, rank_warning
from ciuic_api.spec.validation import describe_unknown_label
from ciuic_api.status.job import TERMINAL, Failure, JobStatus, KnownScript, State
from ciuic_api.status.problems import MAX_FINDINGS, SPEC_NOT_APPLIED
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import PodWarning, WarningReason
from ciuic_operator.model.plan import KEEP, Detection, EmitEvent, Notice, Plan, set_warning
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.resume import check_inexact_resume, check_resume
from ciuic_operator.planner.lifecycle.suspension import check_edit_of_failed_job, describe_deferred_update
from ciuic_operator.planner.lifecycle.validation import check_spec
from ciuic_operator.planner.placement import quota, spares
from ciuic_operator.planner.placement.flagged_nodes import check_node_signals
from ciuic_operator.planner.placement.node_exclusion import describe_replacement
from ciuic_operator.planner.preflight.gate import check_preflight
from ciuic_operator.planner.recovery import divergence
from ciuic_operator.planner.recovery.load_fallback import check_abandoned_resumes
from ciuic_operator.planner.waits import check_stuck_pods
from ciuic_operator.watchdog.gpu_faults import describe_degraded_gpu, describe_failed_gpu, describe_unresponsive_driver
from ciuic_operator.watchdog.heartbeats import (
    RECONNECT_GRACE_SECONDS,
    UNREACHABLE_SECONDS,
    find_disconnected_pods,
    find_partition,
)
from ciuic_operator.watchdog.log_rules import find_matches, find_missing_lines, requires_action
from ciuic_operator.watchdog.stragglers import describe_straggler

from .checkpoint_risks import (
    check_automatic_saves,
    check_checkpoint_unused,
    check_findings,
    check_grace_period,
    check_outputs,
    remember_unprotected_save,
)
from .transport import check_transport

DATA_WARNINGS = (WarningReason.RECORDS_TOO_LONG, WarningReason.COLUMNS_UNUSED, WarningReason.RECORDS_SKIPPED)
LIMIT_WARNINGS = (
    WarningReason.BEST_CHECKPOINT_MISSING,
    WarningReason.WARMUP_TOO_LONG,
    WarningReason.PRECISION_UNAVAILABLE,
    WarningReason.SNAPSHOT_MEMORY_LOW,
    WarningReason.KERNEL_UNAVAILABLE,
)
MAX_REASON_CHARACTERS = 64
REPLICATION_LAG_SECONDS = 60
RECENT_STEPS = 128
"""A skipped step is reported for this many steps, which matches the window of the trainer's loss guards."""


def update_warnings(world: World, plan: Plan) -> Plan:
    """Run every detector, and add an event for each warning that is new or has changed."""
    # A job that reaches this step is managed. Warnings of another version have no detector that could clear them.
    known = (w for w in plan.status.warnings if w.reason in WARNINGS and w.reason != Reason.UNMANAGED)
    current = tuple(sorted(known, key=lambda warning: rank_warning(warning.reason)))  # Versions differ in their order.
    status = _remember_script(world, update_status(plan.status, warnings=current))
    is_reconnecting = world.reconnecting
    if not is_reconnecting:
        status = remember_unprotected_save(world, status)
    for reason, detect in DETECTORS.items():
        # Right after the operator has started, missing reports are no evidence that a problem has cleared.
        if is_reconnecting and find_warning(status, reason) is not None:
            continue
        detection = detect(world, status)
        if detection is not None or status.warnings:
            status = set_warning(world, status, reason, detection)
    events = (*_list_warning_events(world.job.status, status), *_list_diagnostics_events(world.job.status, status))
    return replace(plan, status=status, actions=(*plan.actions, *events))


def _list_warning_events(before: JobStatus, after: JobStatus) -> Iterator[EmitEvent]:
    for warning in after.warnings:
        previous = find_warning(before, warning.reason)
        is_new = previous is None or (previous.cause, previous.findings) != (warning.cause, warning.findings)
        if is_new and warning.reason != after.reason:  # The job's state has its own event.
            yield EmitEvent(reason=Reason.parse(warning.reason), message=warning.describe())


def _list_diagnostics_events(before: JobStatus, after: JobStatus) -> Iterator[EmitEvent]:
    """Yield an event for each new diagnostics URI, which usually becomes known after the failure or stall was
    reported."""
    sources = [
        (before.last_failure, after.last_failure, "the failure"),
        (find_warning(before, Reason.NO_PROGRESS), find_warning(after, Reason.NO_PROGRESS), "the stall"),
    ]
    for previous, current, subject in sources:
        if current is None or current.diagnostics_uri is None:
            continue
        if previous is not None and previous.diagnostics_uri == current.diagnostics_uri:
            continue
        attempt = current.attempt if isinstance(current, Failure) else after.attempt
        # A final period would be copied as part of the URI.
        message = f"Diagnostics for {subject} in attempt {attempt} were saved to {current.diagnostics_uri}"
        yield EmitEvent(reason=Reason.parse(current.reason), message=message)


# Detectors


def _check_snapshots(world: World, status: JobStatus) -> Notice | None:
    if stopped := check_automatic_saves(world, status):
        return stopped
    slots = [
        slot for slot, report in world.reports.items() if report.replication_failing_seconds > REPLICATION_LAG_SECONDS
    ]
    if not slots or status.state is not State.RUNNING:
        return None
    cause = (
        "Peer replication is not keeping up, so losing a pod would lose all steps since the last uploaded checkpoint."
    )
    remedy = "The pod's log shows the cause."
    if not world.job.capabilities.has_checkpoint_directory:
        remedy += " If snapshots are overwritten, set a longer interval in training.snapshots.everySteps."
    return Notice(cause, min(slots), remedy=remedy)


def _check_ignored_settings(world: World, status: JobStatus) -> Notice | None:
    notices = list(filter(None, (_check_ignored_spec(world, status), _check_labels(world), _check_receivers(world))))
    if not notices:
        return None
    return Notice(
        join_sentences(*(notice.cause for notice in notices)),
        remedy=join_sentences(*(notice.remedy or "" for notice in notices)) or None,
        findings=tuple(finding for notice in notices for finding in notice.findings),
    )


def _check_receivers(world: World) -> Notice | None:
    """Report the receivers that the job cannot use, without revealing those of other namespaces."""
    unknown = sorted({route.receiver for route in world.job.spec.alerts or ()} - world.receivers)
    if not unknown:
        return None
    allowed = "has no receivers"
    if world.receivers:
        allowed = f"may use only these receivers: {', '.join(sorted(world.receivers))}"
    return Notice(
        f"spec.alerts names {', '.join(unknown)}, but namespace {world.job.namespace} {allowed}.",
        remedy="Correct the name, or ask your administrator to allow this namespace in the chart's alerts.receivers.",
        findings=("UnknownReceiver",),
    )


def _check_ignored_spec(world: World, status: JobStatus) -> Notice | None:
    """Report the settings that cannot be applied to a running job. They never stop training."""
    job = world.job
    deferred = describe_deferred_update(world)
    if job.status.attempt == 0 or job.status.state in (*TERMINAL, State.SUSPENDED):
        return Notice(deferred, findings=(SPEC_NOT_APPLIED,)) if deferred else check_edit_of_failed_job(job)
    messages = [deferred] if deferred else [message for _, message in job.problems]
    messages += quota.list_unapplied_settings(world)
    remedy = None
    if any(report.hook_missing for report in world.attempt_reports):
        messages.append("The startup hook is not loaded, so hang detection is limited and the Trainer is not resumed.")
        remedy = (
            "If a script sets PYTHONPATH, keep the existing value: `export PYTHONPATH=$PYTHONPATH:.`. Use Python 3.9 or"
            " later without -I, -E or -S."
        )
    disabled = job.spec.hook.disabled_adapters or ()
    for adapter in status.adapters:
        if adapter.state is AdapterState.UNKNOWN and adapter.name in disabled:
            messages.append(
                f"hook.disabledAdapters names {adapter.name}, but there is no such adapter. {adapter.message}"
            )
            remedy = "Correct the name, or remove it."
        elif adapter.state is AdapterState.FAILED and adapter.name not in disabled:
            messages.append(adapter.message)
            remedy = f"Correct the adapter, or add {adapter.name} to hook.disabledAdapters."
        elif adapter.state is AdapterState.UNSUPPORTED and adapter.name not in disabled:
            if adapter.message not in messages:  # An old PyTorch affects several adapters.
                messages.append(adapter.message)
            remedy = f"Upgrade it, or add {adapter.name} to hook.disabledAdapters and resume in the script."
    if not messages:
        return None
    return Notice(join_sentences(*messages[:MAX_FINDINGS]), remedy=remedy, findings=(SPEC_NOT_APPLIED,))


def _check_unknown_fields(world: World, status: JobStatus) -> Notice | None:
    if not world.job.unknown_fields:
        return None
    fields = ", ".join(f"spec.{field}" for field in world.job.unknown_fields[:MAX_FINDINGS])
    return Notice(f"This version of the operator does not know {fields}.")


def _check_labels(world: World) -> Notice | None:
    for key in world.job.labels:
        if message := describe_unknown_label(key):
            return Notice(message, findings=("UnknownLabel",))
    return None


def _check_log_rules(world: World, status: JobStatus) -> Notice | None:
    """Report triggered log rules whose action is only to notify."""
    triggered = [
        finding
        for finding in (*find_matches(world), *find_missing_lines(world))
        if not requires_action(world.job, finding)
    ]
    messages = {finding.key: finding.message for finding in triggered}
    if not messages:
        return None
    keys = tuple(messages)[:MAX_FINDINGS]
    cause = join_sentences(*(messages[key] for key in keys))
    return Notice(cause, triggered[0].slot, triggered[0].rank, findings=keys)


def _check_resource_pressure(world: World, status: JobStatus) -> Notice | None:
    """Report the pod with the most resource warnings.

    Other pods are not counted, because each change would emit an event.
    """
    affected = []
    for slot, report in world.reports.items():
        if messages := report.list_agent_warnings(Reason.RESOURCE_PRESSURE):
            affected.append((slot, messages))
    if not affected:
        return None
    slot, problems = max(affected, key=lambda entry: len(entry[1]))
    cause = f"{'This machine' if world.is_attended else 'A pod'} {', and '.join(problems)}."
    if len(affected) > 1:
        cause += " Other pods are also under resource pressure."
    return Notice(cause, slot)


def _check_agent_warning(reason: Reason, world: World, status: JobStatus) -> Notice | None:
    """Report the first pod whose agent has this warning."""
    for slot, report in sorted(world.reports.items()):
        if messages := report.list_agent_warnings(reason):
            return Notice(join_sentences(*messages), slot)
    return None


def _check_gpus(world: World, status: JobStatus) -> Notice | None:
    """Report the most severe GPU fault of each pod, whether or not it causes a restart."""
    faults: dict[str, Notice] = {}
    for slot, report in world.reports.items():
        if not report.gpu_faults:
            continue
        pod = world.current_pods[slot]
        for severity, describe in (
            ("broken", describe_failed_gpu),
            ("degraded", describe_degraded_gpu),
            ("unresponsive", describe_unresponsive_driver),
        ):
            if (notice := describe(report)) is not None:
                faults[f"{pod.name}/{severity}"] = notice._replace(slot=slot, pod=pod.name, node=pod.node)
                break
    if not faults:
        return None
    # The warning has the location and remedy of the first fault. The others give theirs in the text.
    first, *others = list(faults.values())[:MAX_FINDINGS]
    notes = (f"In pod {other.pod} (node {other.node}): {other.cause} {other.remedy}" for other in others)
    return first._replace(cause=join_sentences(first.cause, *notes), findings=tuple(faults)[:MAX_FINDINGS])


def _list_recent_warnings(world: World, reasons: Set[str]) -> list[PodWarning]:
    warnings = [warning for reason, warning in world.rank_warnings.items() if reason in reasons]
    if not warnings:
        return []
    current_step = max((rank.step for rank in world.attempt_reports[0].ranks), default=0)
    return [warning for warning in warnings if current_step - warning.step <= RECENT_STEPS]


def _check_other_warnings(world: World, status: JobStatus) -> Detection:
    """Report all other reasons under one name, so that none is lost and a rank cannot raise a warning of the
    operator."""
    others = world.rank_warnings.keys() - {*DATA_WARNINGS, *LIMIT_WARNINGS, WarningReason.DIVERGING}
    recent = _list_recent_warnings(world, others)[:MAX_FINDINGS]
    if not recent:
        return KEEP if world.job.status.state in TERMINAL else None
    findings = tuple(warning.reason[:MAX_REASON_CHARACTERS] for warning in recent)
    before = find_warning(status, Reason.TRAINER_WARNING)
    if before is not None and before.findings == findings:
        return KEEP  # A warning can repeat at every step.
    return Notice(join_sentences(*(warning.message for warning in recent)), findings=findings)


def _check_divergence(world: World, status: JobStatus) -> Detection:
    if world.job.spec.command is not None:
        return divergence.check_script(world, status)
    recent = _list_recent_warnings(world, {WarningReason.DIVERGING})
    return Notice(join_sentences(recent[0].message)) if recent else None


def _check_lasting_warnings(reasons: tuple[WarningReason, ...], world: World, status: JobStatus) -> Detection:
    """Report warnings that the trainer sends once. They are kept until another attempt trains without them."""
    sent = tuple(reason.value for reason in reasons if reason in world.rank_warnings)
    is_known = status.state in (State.RUNNING, State.COMPLETE) and len(world.attempt_reports) == world.job.nodes
    # A restarted trainer sends them again one by one, which must not repeat the alert.
    if sent and (is_known or not any(set(sent) < set(warning.findings) for warning in status.warnings)):
        cause = join_sentences(*(world.rank_warnings[reason].message for reason in sent))
        return Notice(cause, findings=sent[:MAX_FINDINGS])
    before = world.job.status
    if before.success is not None or before.state in TERMINAL:
        return KEEP
    return None if is_known else KEEP


def _check_stage_size(world: World, status: JobStatus) -> Detection:
    """Report a stage of another size. It may be a smoke test or an evaluation, so it does not fail the job."""
    if world.is_attended and "ranks_per_node" not in world.job.spec.model_fields_set:
        return None
    for report in world.attempt_reports:
        if report.launch is None or report.launch.needs_pods:
            continue
        if world.job.nodes == 1 and report.launch.world_size not in (0, world.job.world_size):
            if status.state not in (State.RUNNING, State.COMPLETE):  # The launch mode may be about to change.
                return KEEP
            workers = format_count(report.launch.world_size, "worker")
            remedy = "The job runs with these workers. For faster restarts, make the two numbers equal."
            return Notice(f"The command starts {workers}, but ranksPerNode is {world.job.world_size}.", remedy=remedy)
        if report.launch.other_world_size:
            workers = format_count(report.launch.other_world_size, "worker")
            return Notice(f"A stage trains with {workers}, but nodes x ranksPerNode is {world.job.world_size}.")
    return KEEP if status.state in TERMINAL else None


def _remember_script(world: World, status: JobStatus) -> JobStatus:
    """Record the first entry script that is reported. An edit of the spec is a deliberate change, and starts over."""
    generation = status.revision.generation if status.revision else 0
    if status.known_script is not None:
        if status.known_script.generation != generation:
            return update_status(status, known_script=None)
        return status
    for report in world.attempt_reports:
        if report.entry_script is not None:
            known = KnownScript(digest=report.entry_script.digest, attempt=report.attempt, generation=generation)
            return update_status(status, known_script=known)
    return status


def _check_script(world: World, status: JobStatus) -> Detection:
    """Report a changed entry script. The warning stays if the change is undone, because the other version has run."""
    known = status.known_script
    if known is None:
        return None
    if find_warning(status, Reason.CODE_CHANGED) is None:
        for report in world.attempt_reports:
            script = report.entry_script
            if script is None or script.digest == known.digest:
                continue
            if report.attempt == known.attempt:
                return Notice(f"The script {script.path} differs between the pods of attempt {known.attempt}.")
            return Notice(f"The script {script.path} changed between attempts {known.attempt} and {report.attempt}.")
    return KEEP


def _check_straggler(world: World, status: JobStatus) -> Detection:
    """Report a sustained straggler. The first message is kept, so that new measurements do not emit more events."""
    straggler = status.slow_rank
    description = describe_straggler(straggler)
    if straggler is None or not description:
        return None
    before = find_warning(status, Reason.SLOW_RANK)
    if before is not None and before.rank == straggler.rank:
        return KEEP
    slot = world.job.find_slot(straggler.rank)
    return Notice(f"Rank {straggler.rank} {description}.", slot, straggler.rank, describe_replacement(world))


def _check_heartbeats(world: World, status: JobStatus) -> Detection:
    """Report agents that stop sending heartbeats during training, or that send them to another operator."""
    if world.other_operator_pods:
        return _describe_other_operator(world)
    if not status.ranks_started:
        return None
    # A restarted operator cannot tell whether an agent is unreachable until the full timeout has passed.
    if world.unreported_pods and world.server_uptime_seconds <= UNREACHABLE_SECONDS:
        return KEEP
    unreachable = find_disconnected_pods(world)
    if not unreachable or status.state in TERMINAL:
        return None
    subject = "Several pods have" if len(unreachable) > 1 else "A pod has"
    cause = f"{subject} sent no heartbeat to the operator for more than a minute, so hangs cannot be detected."
    return Notice(cause, unreachable[0].slot)


def _check_partition(world: World, status: JobStatus) -> Detection:
    """Report pods that cannot reach each other, without waiting for the much longer hang timeout."""
    if not status.ranks_started:
        return None
    before = find_warning(status, Reason.NETWORK_PARTITION)
    partition = find_partition(world, UNREACHABLE_SECONDS)
    if before is not None and (partition is not None or world.stale_agents):
        return KEEP  # Reporting a different pair would emit another event.
    if partition is None:
        return None
    if any(world.slot_agents[slot].stable_seconds < RECONNECT_GRACE_SECONDS for slot in partition.slots):
        return None
    names = partition.name_pods(world)
    message = (
        f"Pods {names} have been unable to reach each other for more than a minute. Training may stall, and in-memory"
        " checkpoints are not replicated between them."
    )
    return Notice(message, partition.isolated_slot)


def _describe_other_operator(world: World) -> Notice:
    addresses = ", ".join(sorted({pod.server_identity for pod in world.other_operator_pods}))
    names = ", ".join(pod.name for pod in world.other_operator_pods[:4])
    if len(world.other_operator_pods) > 4:
        names += ", ..."
    return Notice(
        f"The agents of {names} are bound to another installation of the operator at {addresses}."
        " Training continues, but failures are not detected.",
        remedy="Suspend and resume the job to move it to this installation: run `kubectl deepseek stop`, and then"
        " `kubectl deepseek resume`.",
    )


def _check_throttling(world: World, status: JobStatus) -> Notice | None:
    if not world.is_slowed:
        return None
    return Notice(f"The jobs in namespace {world.job.namespace} have used more than their share of the operator's CPU.")


DETECTORS: dict[Reason, Callable[[World, JobStatus], Detection]] = {
    Reason.INVALID_SPEC: check_spec,
    # An entry below replaces this default for its reason.
    **{reason: partial(_check_agent_warning, reason) for reason in WARNINGS if reason.entry.is_from_agent},
    Reason.SPEC_IGNORED: _check_ignored_settings,
    Reason.UNKNOWN_FIELD: _check_unknown_fields,
    Reason.NAMESPACE_THROTTLED: _check_throttling,
    Reason.PREFLIGHT_WARNING: check_preflight,
    Reason.LOG_RULE_TRIGGERED: _check_log_rules,
    Reason.RESOURCE_PRESSURE: _check_resource_pressure,
    Reason.RESUME_UNVERIFIED: partial(check_resume, ResumeOutcome.UNVERIFIED),
    Reason.RESUME_INEXACT: check_inexact_resume,
    Reason.RESUME_MISMATCH: partial(check_resume, ResumeOutcome.MISMATCH),
    Reason.RESUME_FAILED: partial(check_resume, ResumeOutcome.FAILED),
    Reason.RESUME_ABANDONED: check_abandoned_resumes,
    Reason.CHECKPOINT_AT_RISK: check_findings,
    Reason.OUTPUTS_NOT_SAVED: check_outputs,
    Reason.CHECKPOINT_UNUSED: check_checkpoint_unused,
    Reason.SNAPSHOTS_FAILING: _check_snapshots,
    Reason.GRACE_PERIOD_TOO_SHORT: check_grace_period,
    Reason.TRANSPORT_DEGRADED: check_transport,
    Reason.GPU_FAULT: _check_gpus,
    Reason.NODE_FLAGGED: check_node_signals,
    Reason.SPARE_NOT_READY: partial(spares.check_spares, Reason.SPARE_NOT_READY),
    Reason.REPLACEMENT_NOT_READY: partial(spares.check_spares, Reason.REPLACEMENT_NOT_READY),
    Reason.DIVERGED: _check_divergence,
    Reason.DATA_UNUSED: partial(_check_lasting_warnings, DATA_WARNINGS),
    Reason.TRAINER_LIMITED: partial(_check_lasting_warnings, LIMIT_WARNINGS),
    Reason.TRAINER_WARNING: _check_other_warnings,
    Reason.WORLD_SIZE_MISMATCH: _check_stage_size,
    Reason.CODE_CHANGED: _check_script,
    Reason.SLOW_RANK: _check_straggler,
    Reason.NETWORK_PARTITION: _check_partition,
    Reason.AGENT_UNREACHABLE: _check_heartbeats,
    Reason.POD_STUCK: check_stuck_pods,
}
"""The detectors run in this order, and each sees the results of those before it."""
