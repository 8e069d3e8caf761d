"""Decides whether the command of a local run is started again. docs/guides/one-machine.md explains it to users.

A pod's command is written to be repeated. A person's command is not: a second start may overwrite the model that the
first one has left. It is therefore restarted only to continue its training. Otherwise a failure ends the run as it
would end the bare command, and a command that is still running gets only a warning.
"""

import enum
import signal

from ciuic.protocol.records import ShellEffect
from ciuic.protocol.variables import needs_declared_save
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import AgentState, CheckpointUse
from ciuic_operator.model.plan import Notice, Plan, fail_job, keep_state, make_wait_plan, set_warning
from ciuic_operator.model.status import find_warning
from ciuic_operator.model.world import Job, LocalCommand, World
from ciuic_operator.planner.checkpoints.other_training import SEED_ADVICE
from ciuic_operator.watchdog.faults import Fault

from .failure_history import record_failure

REQUESTED_REASONS = (Reason.RESTART_REQUESTED, Reason.ROLLED_BACK)
DELIBERATE_EXIT_CODES = (-signal.SIGINT, -signal.SIGTERM, 128 + signal.SIGINT, 128 + signal.SIGTERM)
BELIEVED_TRAINING_SECONDS = 10.0
"""With --resume-args, a command whose steps cannot be seen counts as training after this time."""
RESUME_ADVICE = (
    "If it has an option to resume, pass that in --resume-args. If it resumes by itself, set --max-restarts."
)


class Protection(enum.Enum):
    """The way in which a restart would continue the training."""

    RESUME_ARGS = enum.auto()
    ADAPTER = enum.auto()
    DECLARED_CHECKPOINT = enum.auto()
    NONE = enum.auto()


class Obstacle(enum.StrEnum):
    """Completes the sentence "The command is not restarted, because"."""

    INTERRUPTED = "it was asked to stop"
    IGNORED_CHECKPOINT = "it would start over"
    HIDDEN_FAILURE = "it has exited with code 0 despite this failure"
    NOT_TRAINED = "no step or save was seen since it last started"
    TRAINING_ENDED = "its training had ended"
    NO_CHECKPOINT = "it has no checkpoint to continue from"
    UNPROTECTED = "nothing would make it continue its training"


def allows_all_restarts(job: Job) -> bool:
    restarts = job.watchdog_config.restarts
    return "max" in restarts.model_fields_set and restarts.max > 0


def get_checkpoint_use(world: World) -> CheckpointUse:
    """Return what was last observed in the current attempt, even if its agent has since died."""
    for agent in world.agents.values():
        if agent.report.attempt == world.job.status.attempt and agent.report.checkpoint_use is not None:
            return agent.report.checkpoint_use
    return CheckpointUse()


def find_protection(job: Job, use: CheckpointUse) -> Protection:
    settings = job.spec.checkpoint
    if settings is None:
        return Protection.NONE
    if settings.resume_args and not needs_declared_save(settings.resume_args):
        return Protection.RESUME_ARGS
    if use.adapter or (use.newest is not None and use.newest.framework and not use.stage):
        return Protection.ADAPTER
    if settings.resume_args or settings.directory or settings.pattern or settings.completion_marker:
        return Protection.DECLARED_CHECKPOINT
    return Protection.NONE


def has_attempt_trained(world: World, command: LocalCommand) -> bool:
    """Return whether the current attempt has completed a step or a save, or the user's options say that it may have.

    The steps and saves of Keras or JAX cannot be seen.
    """
    job = world.job
    use = get_checkpoint_use(world)
    saves = [save for report in world.attempt_reports for save in report.local_checkpoints]
    if world.has_attempt_stepped or (has_save(job, use) and any(save.attempt == job.status.attempt for save in saves)):
        return True
    is_stopped = command.is_interrupted or job.spec.run_policy.suspend
    has_run = use.running_seconds >= BELIEVED_TRAINING_SECONDS or (is_stopped and use.running_seconds > 0)
    return has_run and find_protection(job, use) is Protection.RESUME_ARGS


def has_save(job: Job, use: CheckpointUse) -> bool:
    """Return whether there is a save of the script's own. In a directory that the user has declared, any file is
    one."""
    is_declared = job.spec.checkpoint is not None and job.spec.checkpoint.directory is not None
    return use.newest is not None and (is_declared or not use.newest.is_mirrored)


def find_obstacle(world: World, command: LocalCommand, fault: Fault) -> Obstacle | None:
    """Return why a fault must not restart the command, or None if the usual restart policy applies."""
    status = world.job.status
    use = get_checkpoint_use(world)
    if fault.reason in REQUESTED_REASONS:
        return None
    if command.is_interrupted:
        return Obstacle.INTERRUPTED
    if allows_all_restarts(world.job) or fault.exit_action is not None:
        return None
    if use.has_ignored_checkpoint:
        return Obstacle.IGNORED_CHECKPOINT
    if command.exit_code == 0 and command.shell_effect is not ShellEffect.ONLY_PIPE_HIDES:
        return Obstacle.HIDDEN_FAILURE
    if fault.rank is not None and fault.exit_code in DELIBERATE_EXIT_CODES:
        return Obstacle.INTERRUPTED
    if fault.checkpoint is not None:
        return None  # An older checkpoint may load.
    # One restart may fail before it trains, for example because the GPU's memory was not free yet.
    if command.trained_attempt is None or status.attempt > command.trained_attempt + 1:
        return Obstacle.NOT_TRAINED

    protection = find_protection(world.job, use)
    if protection is Protection.RESUME_ARGS:
        return None
    if use.has_training_ended:
        return Obstacle.TRAINING_ENDED
    if protection is Protection.NONE:
        return Obstacle.UNPROTECTED
    has_automatic_save = any(report.automatic_checkpoints for report in world.attempt_reports)
    if not has_save(world.job, use) and not has_automatic_save:
        return Obstacle.NO_CHECKPOINT
    return None


def refuse_restart(world: World, status: JobStatus, fault: Fault) -> Plan | None:
    """Return the plan for a fault that must not restart a local command. Return None for any other fault or job."""
    command = world.local_command
    if command is None:
        return None
    reports = world.attempt_reports
    if not world.stale_agents and any(report.state is AgentState.EXITED and report.is_collecting for report in reports):
        return keep_state(world)  # The last save, or the end of the training, may not be reported yet.
    obstacle = find_obstacle(world, command, fault)
    if obstacle is None:
        return None

    notice = fault.to_notice(f"The command is not restarted, because {obstacle}.")
    is_running = any(report.state is AgentState.RUNNING for report in reports)
    has_failed = any(report.failure is not None for report in reports)
    if is_running and has_failed and command.is_interrupted:
        return keep_state(world)  # The other ranks may be saving.
    if is_running and not has_failed:
        return _warn(world, status, notice._replace(findings=(str(fault.reason),)))
    if obstacle is Obstacle.IGNORED_CHECKPOINT:
        cause = "The script was ended before its first update, because it had not loaded its checkpoint."
        remedy = RESUME_ADVICE
        use = get_checkpoint_use(world)
        if use.other_training:
            cause = f"{use.other_training} It was ended before its first update."
            remedy = "Undo the change, or start a new training with --name NEW_NAME and an output directory of its own."
        if use.has_other_facts:
            remedy = f"{remedy} {SEED_ADVICE}"
        fault = Fault(reason=Reason.RESUME_FAILED, slot=None, cause=cause, remedy=remedy)
        notice = fault.to_notice()
    return fail_job(world, record_failure(world, status, fault), fault.reason, notice)


def _warn(world: World, status: JobStatus, notice: Notice) -> Plan:
    previous = find_warning(status, Reason.NO_PROGRESS)
    if previous is None or previous.findings != notice.findings:  # The message has counters.
        status = set_warning(world, status, Reason.NO_PROGRESS, notice)
    return make_wait_plan(world, WaitKind.PROGRESS, Reason.NO_PROGRESS, notice, status=status)


def refuse_start_without_checkpoint(world: World) -> Plan | None:
    """Fail a local command whose restart was allowed for a checkpoint that has since turned out to be unusable."""
    job = world.job
    failure = job.status.last_failure
    if world.local_command is None or failure is None or not job.status.failures_without_progress:
        return None
    has_resume_args = find_protection(job, CheckpointUse()) is Protection.RESUME_ARGS
    has_rules = bool(job.watchdog_config.exit_code_rules)
    if has_resume_args or has_rules or allows_all_restarts(job) or failure.reason in REQUESTED_REASONS:
        return None
    cause = f"{failure.cause} The command is not restarted, because {Obstacle.NO_CHECKPOINT}."
    return fail_job(world, job.status, Reason.CHECKPOINTS_LOST, Notice(cause, remedy="To start over, begin a new run."))
