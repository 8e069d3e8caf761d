"""Warns when checkpoints do not protect a job as its user expects.

A custom script may not save the checkpoints that the job manages, or may leave outputs behind. A final checkpoint may
not fit in the pods' grace period; the steps that a drain has lost for that reason are reported too.
"""

import zlib
from dataclasses import replace

from ciuic.protocol.records import Finding
from ciuic_api.names import WORKSPACE_PATH
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import INACTIVE_STATES, TERMINAL, DrainDeadline, JobStatus, State
from ciuic_api.status.problems import MAX_FINDINGS
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import CheckpointUse
from ciuic_operator.model.plan import KEEP, Detection, EmitEvent, Notice, Plan
from ciuic_operator.model.status import find_warning, is_overdue, join_sentences, update_last_failure, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.requests import UPLOADS_PER_DRAIN, saves_on_request
from ciuic_operator.planner.stop import get_step_seconds, rank_grace_seconds
from ciuic_operator.pods.sizing import TERMINATION_GRACE_SECONDS, termination_grace_seconds

UNUSED_SECONDS = 1800.0
"""After this time, a script that shows no sign of saving checkpoints causes an alert."""
FIELD = "podTemplate.spec.terminationGracePeriodSeconds"
CLEAR_FRACTION = 0.8
"""The warning stays until the uploads fit in this part of the grace period, so that it does not flap."""


# Custom scripts


def check_checkpoint_unused(world: World, status: JobStatus) -> Detection:
    """Report a script that saves nothing that the job could restore. The result is kept while no script is running."""
    if status.state is State.COMPLETE and world.job.spec.code is not None:
        return None  # Nothing is left to protect, and the working directory is in the store.
    leader = world.get_leader_report(status.attempt)
    if leader is None or (use := leader.checkpoint_use) is None:
        return KEEP
    for slot, report in world.reports.items():
        if report.checkpoint_use is not None and report.checkpoint_use.problem:
            return Notice(report.checkpoint_use.problem, slot)
    if _saves_checkpoints(status, use):
        return None
    checkpoint = world.job.spec.checkpoint
    has_ignored_directory = status.state is State.COMPLETE and checkpoint is not None and checkpoint.directory
    # A local run says at its first step whether it is protected.
    is_late = use.running_seconds >= UNUSED_SECONDS and world.local_command is None
    if has_ignored_directory or is_late:
        return Notice("The script has saved no checkpoint that the job can restore.", remedy=_describe_remedy(world))
    return None if status.state is State.FAILED else KEEP


def remember_unprotected_save(world: World, status: JobStatus) -> JobStatus:
    """Record the first save that is lost with its pod, so that its warning outlives the attempt and the job's end.

    Only a job without a store has such saves.
    """
    paths = [use.unprotected_save for use in world.checkpoint_uses if use.unprotected_save]
    if status.unprotected_save is not None or not paths:
        return status
    return update_status(status, unprotected_save=paths[0])


def check_findings(world: World, status: JobStatus) -> Detection:
    """Report the settings that weaken the script's checkpoints.

    A script that is still starting has not shown them yet.
    """
    uses = world.checkpoint_uses
    findings = list({finding.cause: finding for use in uses for finding in use.findings}.values())
    have_all_trained = len(uses) == world.job.nodes and world.has_attempt_stepped
    if not findings and not have_all_trained and status.unprotected_save == world.job.status.unprotected_save:
        return KEEP
    if status.unprotected_save is not None and not world.job.has_store:
        findings.insert(0, _describe_unprotected_save(world, status.unprotected_save))
    if not findings:
        return None
    findings = findings[:MAX_FINDINGS]
    return Notice(
        join_sentences(*(finding.cause for finding in findings)),
        remedy=join_sentences(*(finding.remedy for finding in findings)) or None,
        findings=tuple(f"{zlib.crc32(finding.cause.encode()):08x}" for finding in findings),
    )


def _describe_unprotected_save(world: World, path: str) -> Finding:
    cause = f"The script has saved {path}, which the job does not store. It is lost with the pod."
    if world.job.nodes > 1:
        cause += " The other pods do not get it, so the ranks may restart at different steps."
    return Finding(cause, "Save on a volume that all pods mount, or set checkpoint.path in a new job.")


def check_automatic_saves(world: World, status: JobStatus) -> Notice | None:
    """Report automatic saves that have worked and then stopped. `status.saves` explains those that never began."""
    if status.saves is None or status.saves.automatic is None or status.state is not State.RUNNING:
        return None
    limitation = status.saves.automatic.limitation
    before = world.job.status.saves.automatic if world.job.status.saves else None
    has_worked = before is not None and bool(before.cost_milliseconds or before.overhead_percent)
    findings = ("AutomaticSavesStopped",)
    was_reported = any(warning.findings == findings for warning in status.warnings)
    if limitation is None or not (has_worked or was_reported):
        return None
    return Notice(limitation.cause, remedy=limitation.remedy, findings=findings)


def check_outputs(world: World, status: JobStatus) -> Detection:
    """Name the outputs that are not in the store once their upload has ended or is overdue."""
    if world.job.status.state in TERMINAL:
        return KEEP if status.state in TERMINAL else None
    wait = status.wait
    is_late = wait is not None and wait.kind is WaitKind.RESULTS and is_overdue(wait, world.now)
    if not is_late and status.state not in TERMINAL:
        return None
    for slot, report in world.reports.items():
        if report.attempt == status.attempt and (messages := report.list_agent_warnings(Reason.OUTPUTS_NOT_SAVED)):
            return Notice(messages[0], slot)
    if omitted := [use.omitted_results for use in world.checkpoint_uses if use.omitted_results]:
        remedy = "If you need such files, write them to a volume or to checkpoint.directory."
        return Notice(omitted[0], remedy=remedy)
    return _check_lack_of_outputs(world, status)


def _check_lack_of_outputs(world: World, status: JobStatus) -> Notice | None:
    """Say where outputs must be written if every pod has found none.

    A job without `spec.code` gets no warning, because its image often writes to a volume or a service of its own.
    """
    uses = world.checkpoint_uses
    if status.state is not State.COMPLETE or world.job.spec.code is None or len(uses) < world.job.nodes:
        return None
    if not all(use.has_no_outputs and not _saves_checkpoints(status, use) for use in uses):
        return None
    return Notice(
        f"The job has stored no output and no checkpoint, because the command wrote no file below {WORKSPACE_PATH}.",
        remedy="To keep results, write them below the working directory, for example to out/model.pt. Files in /tmp and"
        " elsewhere are lost with the pod, unless they are on a mounted volume.",
    )


def _saves_checkpoints(status: JobStatus, use: CheckpointUse) -> bool:
    return use.detected or status.last_checkpoint is not None or status.restored is not None


def _describe_remedy(world: World) -> str:
    checkpoint = world.job.spec.checkpoint
    if checkpoint is None or checkpoint.directory is None:
        if world.job.spec.code is not None:
            return f"Make the script save its state below the working directory, {WORKSPACE_PATH}, and load it again."
        return "Unless the script saves with PyTorch, set checkpoint.directory to its output directory in a new job."
    remedy = f"Check that the script saves below {checkpoint.directory}"
    if checkpoint.pattern is not None:
        remedy += f", with names that match {checkpoint.pattern}"
    if checkpoint.completion_marker is not None:
        return f"{remedy}, and that each save ends with a file that matches {checkpoint.completion_marker}."
    if checkpoint.pattern:
        return f"{remedy}."
    return f"{remedy}. If it does, name its checkpoints in checkpoint.pattern."


# Grace periods


def check_grace_period(world: World, status: JobStatus) -> Detection:
    """Report steps or uploads that are too slow for a drain.

    The first message is kept, so that new measurements emit no events.
    """
    if status.state in INACTIVE_STATES:
        return None
    seconds = max((report.upload.duration_seconds for report in world.reports.values()), default=0.0)
    step_seconds = get_step_seconds(world)
    period_seconds = termination_grace_seconds(world.job)
    needed_seconds = step_seconds + UPLOADS_PER_DRAIN * seconds
    is_step_too_long = step_seconds > rank_grace_seconds(world)
    before = find_warning(status, Reason.GRACE_PERIOD_TOO_SHORT)
    # Missing measurements, as after a restart of the operator or the ranks, do not resolve the warning.
    is_unknown = not seconds or status.state is not State.RUNNING or bool(world.unreported_pods)
    if before is not None and (is_unknown or is_step_too_long or needed_seconds > CLEAR_FRACTION * period_seconds):
        return KEEP
    if not seconds or (needed_seconds <= period_seconds and not is_step_too_long):
        return None
    suggested_seconds = max(TERMINATION_GRACE_SECONDS, 2 * (needed_seconds + step_seconds))
    return Notice(
        f"A drain may lose steps. It must finish a step ({step_seconds:.0f} s) within {rank_grace_seconds(world)} s,"
        f" and up to {UPLOADS_PER_DRAIN} uploads ({seconds:.0f} s each) within the grace period of {period_seconds} s.",
        remedy=f"Set {FIELD} to {suggested_seconds:.0f}.",
    )


def report_drain_loss(world: World, plan: Plan) -> Plan:
    """Record the grace period of a drain, and explain the loss if the next attempt has to repeat steps."""
    status = plan.status
    deadline = plan.status.drain_deadline
    if plan.reason is Reason.DRAINING and (deadline is None or deadline.attempt != status.attempt):
        return _record_deadline(world, plan)
    lost = status.lost_steps - world.job.status.lost_steps
    if deadline is None or deadline.attempt != status.previous_attempt or not lost or status.last_failure is None:
        return plan
    period_seconds = termination_grace_seconds(world.job)
    if deadline.grace_seconds < period_seconds:
        advice = f"The pod requests {period_seconds} s. Do not shorten that, for example with --grace-period."
    elif not saves_on_request(world):
        return plan  # Many scripts do not save on SIGTERM, however long they get.
    else:
        advice = f"If the step or the upload needed more time, raise {FIELD}."
    cause = (
        f"The drain lost {format_count(lost, 'step')}, because no final checkpoint was saved within the grace period of"
        f" {deadline.grace_seconds} s."
    )
    event = EmitEvent(reason=Reason.GRACE_PERIOD_TOO_SHORT, message=f"{cause} {advice}")
    status = update_last_failure(status, cause=join_sentences(status.last_failure.cause, cause), remedy=advice)
    status = update_status(status, drain_deadline=None)
    return replace(plan, status=status, urgent=True, actions=(*plan.actions, event))


def _record_deadline(world: World, plan: Plan) -> Plan:
    pods = (pod for slot, pod in world.newest_pods.items() if slot in range(world.job.nodes))
    periods = [pod.deletion_grace_seconds for pod in pods if pod.deletion_grace_seconds]
    if not periods:
        return plan
    deadline = DrainDeadline(attempt=plan.status.attempt, grace_seconds=min(periods))
    return replace(plan, status=update_status(plan.status, drain_deadline=deadline), urgent=True)
