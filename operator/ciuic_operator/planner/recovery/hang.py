"""Confirms that a stall is a hang and restarts the job.

A job is stalled when fresh reports from all slots show that every rank has exceeded its phase timeout. The operator
then collects diagnostics. A stall is confirmed as a hang if a second signal points to a cause, or if it lasts several
times the timeout. While it waits, it asks again for diagnostics that are incomplete or need a confirmation.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.signatures import GPU_TIMED_OUT, Scope, Signature, find_signature
from ciuic_api.spec.watchdog import Detector
from ciuic_api.status.job import JobStatus
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import Diagnostics, Stack
from ciuic_operator.model.plan import Notice, Plan, keep_state, make_wait_plan, set_warning
from ciuic_operator.model.status import (
    find_warning,
    join_sentences,
    seconds_since,
    timestamp,
    update_status,
)
from ciuic_operator.model.world import World
from ciuic_operator.watchdog import gpu_faults, gpu_usage, hang_attribution, stack_reads
from ciuic_operator.watchdog.faults import Fault, find_gpu_faults
from ciuic_operator.watchdog.hang_detection import (
    Stall,
    StallAssessment,
    assess_stall,
    describe_ended_rank,
    find_stall,
    find_stalled_command,
    has_passed_short_limit,
    needs_another_read,
)
from ciuic_operator.watchdog.heartbeats import find_partition_for_stall

from .failure_policy import restart_or_fail

DIAGNOSTICS_TIMEOUT_SECONDS = 10.0
"""The operator waits this long for stack traces before it decides without the missing ones."""
EXTENDED_FINDING = "ProcessGroupTimeout"
"""This finding of the NoProgress warning sends a second alert when only the script's own timeout delays the restart."""
REREAD_FINDING = "StacksReadAgain"
"""This finding updates the warning when a later read has completed or refuted what the first one showed."""


def handle_hang(world: World) -> Plan | None:
    """Collect diagnostics for a stalled job, and restart it once a hang is confirmed and the watchdog mode allows
    it."""
    if (gpu_fault := _find_stalled_gpu_fault(world)) is not None:
        status, diagnostics = collect_diagnostics(world)
        if diagnostics is None:
            return wait_for_diagnostics(world, status, gpu_fault.cause)
        return restart_or_fail(world, status, attach_diagnostics(world, status, gpu_fault, diagnostics))
    stall = find_stall(world)
    if stall is None:
        return None
    summary = _describe_stall(world, stall)
    status, diagnostics = collect_diagnostics(world)
    if diagnostics is None and status.earlier_stacks_hash is not None:
        return keep_state(world)  # The message of the earlier read stays until this one arrives.
    if diagnostics is None:
        return wait_for_diagnostics(world, status, summary)
    return _judge_stall(world, stall, summary, diagnostics)


def _judge_stall(world: World, stall: Stall, summary: str, diagnostics: Mapping[int, Diagnostics]) -> Plan:
    """Restart the job if the diagnostics of a stall confirm a fault, and otherwise say why it keeps waiting."""
    job = world.job
    status = world.job.status
    stacks = [stack for bundle in diagnostics.values() for stack in bundle.stacks]
    verdict = assess_stall(world, stall, stacks)
    suspect = verdict.suspect
    if verdict.collective is not None:
        summary = f"{summary} All ranks wait in {verdict.collective.name}."
    fault = _find_infrastructure_fault(world, stall, summary, verdict)
    if fault is None and _is_storage_outage(world, stacks, suspect):
        message = f"No rank has made progress since step {world.current_step} because ranks are waiting for data files."
        return _report_stall(world, status, message, remedy="Check the storage. Training continues when it responds.")
    if fault is None and stall.seconds < verdict.hang_seconds:
        return _keep_waiting(world, stall, summary, stacks, verdict)
    if stall.seconds < stall.limit_seconds and verdict.early_evidence:
        summary = f"{summary} This counts as a hang before the timeout, because {verdict.early_evidence}."
    if fault is None:
        fault = blame_hardware(world, _make_hang_fault(world, summary, suspect), diagnostics)
    if not job.watchdog:
        return _report_stall(world, status, "The job is not restarted because the watchdog is disabled.", fault)
    if not job.restarts_on(Detector.HANG):
        message = "The job is not restarted because watchdog.notifyOnly covers hangs."
        return _report_stall(world, status, message, fault)
    fault = attach_diagnostics(world, status, replace(fault, seconds_ago=stall.seconds), diagnostics)
    return restart_or_fail(world, status, fault)


def _keep_waiting(world: World, stall: Stall, summary: str, stacks: list[Stack], verdict: StallAssessment) -> Plan:
    """Warn of a stall that is not a hang yet, and request the stacks again if that is due."""
    status = world.job.status
    is_complete = stack_reads.is_complete(world, stacks)
    notice = Notice(join_sentences(summary, _describe_verdict(world, verdict, is_complete=is_complete)))
    if verdict.is_extended:
        remedy = "If the job hangs, run `kubectl deepseek restart`. To restart sooner, set watchdog.timeouts."
        notice = notice._replace(remedy=remedy, findings=(EXTENDED_FINDING,))
    if is_complete and status.earlier_stacks_hash is not None:
        notice = notice._replace(findings=(*notice.findings, REREAD_FINDING))
    if not needs_another_read(world, stall, stacks, verdict):
        return _warn(world, status, notice)
    stacks_hash = status.earlier_stacks_hash or (stack_reads.hash_stacks(stacks) if is_complete else "")
    status = update_status(_request_diagnostics(world), earlier_stacks_hash=stacks_hash)
    return replace(_warn(world, status, notice), urgent=True, recheck_after=1.0)


def report_stalled_command(world: World) -> Plan | None:
    """Report a command that is inactive after its workers succeeded. A restart could repeat finished training."""
    if (stalled := find_stalled_command(world)) is None:
        return None
    slot, timeout_seconds = stalled
    message = (
        f"All ranks exited successfully, but the command ({world.current_pods[slot].location}) is still running and has"
        f" had no output or I/O for {int(timeout_seconds)} s. The job is not restarted because the command may still be"
        " working."
    )
    return _report_stall(world, world.job.status, message, remedy="If it hangs, run `kubectl deepseek restart`.")


def _find_stalled_gpu_fault(world: World) -> Fault | None:
    """Find a broken GPU in a pod with a stalled rank.

    That rank cannot recover, so the other ranks' timeouts are ignored.
    """
    job = world.job
    if not job.restarts_on(Detector.GPU_FAULT):
        return None
    for fault in find_gpu_faults(world):
        assert fault.slot is not None
        running = (rank for rank in world.reports[fault.slot].ranks if rank.exit_code is None)
        stall_seconds = [
            rank.stalled_seconds for rank in running if rank.stalled_seconds >= world.phase_timeout_seconds(rank.phase)
        ]
        if stall_seconds or has_passed_short_limit(world):
            return replace(fault, seconds_ago=max(stall_seconds, default=world.inactive_seconds))
    return None


def blame_hardware(world: World, fault: Fault, diagnostics: Mapping[int, Diagnostics]) -> Fault:
    """Locate a stall at a node whose driver or log shows a hardware error.

    The stacks and errors of other ranks follow from it.
    """
    if not world.job.restarts_on(Detector.GPU_FAULT):
        return fault
    if (confirmed := next(find_gpu_faults(world), None)) is not None:
        return replace(confirmed, seconds_ago=fault.seconds_ago)
    errors = _find_logged_hardware_errors(world, diagnostics)
    is_in_all_pods = len(errors) == world.job.nodes > 1
    if not errors or is_in_all_pods or fault.scope is Scope.NODE:
        return fault
    slot = fault.slot if fault.slot is not None and fault.slot in errors else min(errors)
    rank, signature = errors[slot]
    return Fault(
        reason=fault.reason,
        slot=slot,
        rank=rank,
        node=world.current_pods[slot].node,
        cause=join_sentences(f"Rank {rank} has logged this error.", fault.cause),
        seconds_ago=fault.seconds_ago,
    ).with_signature(signature)


def _find_logged_hardware_errors(
    world: World, diagnostics: Mapping[int, Diagnostics]
) -> dict[int, tuple[int, Signature]]:
    """Return a rank that has logged an error of its node, and that error, by slot."""
    errors: dict[int, tuple[int, Signature]] = {}
    for slot, report in world.reports.items():
        logged = [(entry.rank, entry.signature) for entry in report.log if report.attempt == world.job.status.attempt]
        if slot in diagnostics:
            logged += [(entry.rank, entry.signature) for entry in diagnostics[slot].output]
        for rank, name in logged:
            signature = find_signature(name)
            if signature is not None and signature.scope is Scope.NODE:
                errors.setdefault(slot, (rank, signature))
    return errors


def collect_diagnostics(world: World) -> tuple[JobStatus, dict[int, Diagnostics] | None]:
    """Request diagnostics from all agents, and return the updated status and the results by slot.

    The results are None until every agent has responded or the request has timed out.
    """
    status = world.job.status
    if status.diagnostics_request_time is None:
        return _request_diagnostics(world), None
    request = (status.attempt, status.diagnostics_request_id)
    bundles = {
        slot: report.diagnostics
        for slot, report in world.reports.items()
        if report.diagnostics is not None and (report.diagnostics.attempt, report.diagnostics.request_id) == request
    }
    waited_seconds = seconds_since(status.diagnostics_request_time, world.now)
    # A negative age means that the clock was set back, which is treated as a timeout.
    if not world.working_slots <= bundles.keys() and 0 <= waited_seconds < DIAGNOSTICS_TIMEOUT_SECONDS:
        return status, None
    return status, bundles


def _request_diagnostics(world: World) -> JobStatus:
    status = world.job.status
    number = status.diagnostics_request_id + 1
    return update_status(status, diagnostics_request_id=number, diagnostics_request_time=timestamp(world.now))


def attach_diagnostics(world: World, status: JobStatus, fault: Fault, diagnostics: Mapping[int, Diagnostics]) -> Fault:
    """Add the URI of the diagnostics to a fault. The operator has known of the fault since it requested them."""
    known_seconds = seconds_since(status.diagnostics_request_time, world.now)
    uri = select_diagnostics_uri(diagnostics, fault.slot)
    return replace(fault, reported_seconds_ago=known_seconds, diagnostics_uri=uri)


def select_diagnostics_uri(diagnostics: Mapping[int, Diagnostics], slot: int | None) -> str | None:
    """Return the URI of a diagnostics bundle, preferring the one from the suspect slot."""
    uris = {source_slot: bundle.uri for source_slot, bundle in diagnostics.items() if bundle.uri}
    if slot in uris:
        return uris[slot]
    return next(iter(uris.values()), None)


def wait_for_diagnostics(world: World, status: JobStatus, summary: str) -> Plan:
    """Build a plan that persists the diagnostics request and waits for the stack traces."""
    is_new = status.diagnostics_request_id != world.job.status.diagnostics_request_id
    message = join_sentences(summary, "Collecting stack traces.")
    return make_wait_plan(
        world,
        WaitKind.PROGRESS,
        Reason.NO_PROGRESS,
        message,
        status=status,
        urgent=is_new,
        recheck_after=1.0,
    )


def _report_stall(
    world: World, status: JobStatus, message: str, fault: Fault | None = None, remedy: str | None = None
) -> Plan:
    """Raise the NoProgress warning without restarting the job. If `fault` is known, `message` follows its cause."""
    notice = Notice(message, remedy=remedy)
    if fault is not None:
        notice = fault.to_notice(message)._replace(findings=(str(fault.reason),))
    return _warn(world, status, notice)


def _warn(world: World, status: JobStatus, notice: Notice) -> Plan:
    # The message contains counters, so the warning changes only when there is a new finding.
    previous = find_warning(status, Reason.NO_PROGRESS)
    if previous is None or not set(notice.findings) <= set(previous.findings):
        status = set_warning(world, status, Reason.NO_PROGRESS, notice)
    return make_wait_plan(world, WaitKind.PROGRESS, Reason.NO_PROGRESS, notice, status=status)


def _describe_stall(world: World, stall: Stall) -> str:
    """Describe a stall.

    A timeout that has not passed is left out, because the stack traces may decide before it does.
    """
    duration = f"{int(stall.seconds)} s"
    if stall.seconds >= stall.limit_seconds:
        duration = f"{duration} (timeout {int(stall.limit_seconds)} s)"
    position = f"step {world.current_step}"
    if world.job.status.approximate_step:
        position = f"about {position}"
    if stall.phase is not Phase.STEP:
        position += f", in the {stall.phase} phase"
    nobody = "No rank has" if len(world.ranks) != 1 else "The program has not"
    summary = f"{nobody} made progress for {duration} at {position}."
    if stall.phase is Phase.SCRIPT:
        summary = f"{nobody} written output or shown other activity for {duration}."
    sentences = (summary, gpu_usage.describe_idle_gpus(world.attempt_reports), describe_ended_rank(world))
    return " ".join(filter(None, sentences))


def _describe_verdict(world: World, verdict: StallAssessment, *, is_complete: bool) -> str:
    """Explain why a stall is not treated as a hang yet."""
    suspect = verdict.suspect
    evidence = "Stack traces show no suspect rank." if len(world.ranks) != 1 else ""
    if not is_complete:
        evidence = "The stack traces are incomplete, so another read may shorten the wait."
    if suspect is not None and suspect.rank is not None:
        evidence = f"{suspect.label} may be {_describe_blocking(world)}: {suspect.explanation}"
    blocked = verdict.collective
    if blocked is not None and blocked.hang_seconds < verdict.hang_seconds:
        limit = f"If the stacks stay the same, the stall will be treated as a hang after {int(blocked.hang_seconds)} s."
        return join_sentences(evidence, limit)
    if verdict.is_extended:
        evidence = join_sentences(
            evidence, "The job keeps waiting because the script has raised its process group's timeout."
        )
    if math.isfinite(verdict.hang_seconds):
        return join_sentences(evidence, f"The stall will be treated as a hang after {int(verdict.hang_seconds)} s.")
    return join_sentences(
        evidence,
        "The job is not restarted because the script may still be working. To allow a restart, set watchdog.timeouts.",
    )


def _is_storage_outage(world: World, stacks: list[Stack], suspect: hang_attribution.Suspect | None) -> bool:
    """Return whether a stall is caused by a data storage outage, which a restart cannot fix.

    A single blocked pod among several is not an outage. Jobs without phases or with a data timeout are exempt.
    """
    spec = world.job.spec
    if not world.job.capabilities.has_managed_loop or world.job.watchdog_config.timeouts.data_seconds is not None:
        return False
    blocked_slots = {rank // spec.ranks_per_node for rank in hang_attribution.find_ranks_waiting_for_storage(stacks)}
    if len(blocked_slots) >= min(2, world.job.nodes):
        return True
    ranks = (rank for report in world.reports.values() for rank in report.ranks if rank.exit_code is None)
    return suspect is None and all(rank.phase == Phase.DATA for rank in ranks)


def _find_infrastructure_fault(world: World, stall: Stall, summary: str, verdict: StallAssessment) -> Fault | None:
    """Attribute a stall to a GPU driver or a partition, once its timeout has passed or a collective proves a hang."""
    blocked = verdict.collective
    if blocked is not None and blocked.is_confirmed:
        stall = replace(stall, limit_seconds=min(stall.limit_seconds, blocked.hang_seconds))
    if stall.seconds < stall.limit_seconds or math.isinf(verdict.hang_seconds):
        return None
    return _find_driver_fault(world, summary, verdict.suspect) or _find_network_fault(world, stall, summary)


def _find_driver_fault(world: World, summary: str, suspect: hang_attribution.Suspect | None) -> Fault | None:
    """Attribute a stall to an unresponsive GPU driver, unless the suspect rank is in another pod."""
    job = world.job
    if job.restarts_on(Detector.HANG) and not job.restarts_on(Detector.GPU_FAULT):
        return None
    for slot, report in world.reports.items():
        driver = gpu_faults.describe_unresponsive_driver(report)
        is_suspected = suspect is None or suspect.rank in (None, *(rank.rank for rank in report.ranks))
        if driver is not None and is_suspected and slot in world.working_slots:
            pod = world.current_pods[slot]
            message = join_sentences(driver.cause, summary)
            return Fault(
                reason=Reason.GPU_FAULT,
                slot=slot,
                node=pod.node,
                cause=message,
                remedy=driver.remedy,
                signature=GPU_TIMED_OUT,
            )
    return None


def _find_network_fault(world: World, stall: Stall, summary: str) -> Fault | None:
    """Attribute a stall to a network partition between pods. This takes precedence over the stack traces."""
    status = world.job.status
    previous = [
        entry
        for entry in status.failure_history
        if entry.reason == Reason.NETWORK_PARTITION and entry.step >= world.current_step
    ]
    # A partition that caused an earlier restart may be older than this stall.
    partition = find_partition_for_stall(world, stall.seconds, math.inf if previous else stall.limit_seconds)
    if partition is None:
        return None
    fault = Fault(reason=Reason.NETWORK_PARTITION, slot=None, cause="")
    if partition.isolated_slot is not None:
        pod = world.current_pods[partition.isolated_slot]
        tried = {entry.node for entry in previous if entry.slot == pod.slot}
        if not tried or (pod.node in tried and world.free_nodes):
            message = f"A pod is connected to the operator, but its peers cannot reach it. {summary}"
            return replace(fault, slot=pod.slot, node=pod.node, cause=message)
    # If moving the pod did not help or is not possible, no single node is blamed.
    return replace(fault, cause=f"Pods {partition.name_pods(world)} cannot reach each other. {summary}")


def _describe_blocking(world: World) -> str:
    return "stuck" if len(world.ranks) == 1 else "blocking the other ranks"


def _make_hang_fault(world: World, summary: str, suspect: hang_attribution.Suspect | None) -> Fault:
    if suspect is None:
        cause = join_sentences(summary, "No suspect rank was identified." if len(world.ranks) != 1 else "")
        return Fault(reason=Reason.HANG, slot=None, cause=cause)
    if suspect.rank is None:
        cause = join_sentences(summary, suspect.explanation)
        return Fault(reason=Reason.HANG, slot=None, cause=cause)
    slot = world.job.find_slot(suspect.rank)
    pod = world.current_pods.get(slot)  # A pod that has finished may be gone.
    return Fault(
        reason=Reason.HANG,
        slot=slot,
        rank=None if suspect.process else suspect.rank,
        node=pod.node if pod else None,
        cause=join_sentences(f"{suspect.label} is {_describe_blocking(world)}: {suspect.explanation}", summary),
    )
