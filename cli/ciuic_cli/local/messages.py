"""The lines that a wrapped command's terminal gets about its protection, its failures and how to continue it.

The program has already shown its own error, so a failure gets one line that says what happened and what follows. The
status and the alerts keep the full cause.
"""

import shlex
import signal

from ciuic.protocol.records import ShellEffect
from ciuic_api import signatures
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure, JobStatus, State
from ciuic_api.wire.messages import MISSING_COMMAND, UNKNOWN_SIGNAL_EXIT_CODE, USAGE_ERROR, CheckpointUse
from ciuic_operator.model.status import join_sentences, seconds_since
from ciuic_operator.model.world import Job, World, find_saved_checkpoint
from ciuic_operator.planner.recovery.local_restarts import (
    RESUME_ADVICE,
    Obstacle,
    Protection,
    allows_all_restarts,
    find_obstacle,
    find_protection,
    get_checkpoint_use,
    has_save,
)
from ciuic_operator.watchdog.faults import Fault, find_faults, signal_name
from deepseekjob.cluster.kube import Json

from .continuation import build_continuation

EXIT_REASONS = (Reason.RANK_FAILED, Reason.RANK_KILLED, Reason.RANK_STOPPED)
SHELL_SIGNAL_OFFSET = 128
OPTIONS = {
    "checkpoint.resumeArgs": "--resume-args",
    "checkpoint.directory": "--checkpoint-directory",
    "checkpoint.pattern": "--checkpoint-pattern",
    "checkpoint.exclude": "--checkpoint-exclude",
    "checkpoint.path": "--store",
}
"""A wrapped command has no spec, so messages name the option that sets a field."""
PASS_FAILURES_ON = "The script needs `set -eo pipefail`, and no `||`, `if` or `&` around the training."
NOT_PROTECTED_YET = f"Not protected so far: no training step was seen. {RESUME_ADVICE}"
NO_LONGER_PROTECTED = "No longer protected: after a crash or a hang, the training that runs now would not be resumed."


def name_options(text: str) -> str:
    for field, option in OPTIONS.items():
        text = text.replace(f"{option} or {field}", option).replace(field, option)
    return text


# The start


def describe_start(job: Job, *, is_continued: bool) -> str:
    status = job.status
    if not is_continued:
        return f"Starting run {job.name}."
    has_checkpoint = status.last_checkpoint is not None or status.last_committed is not None
    has_resume_args = find_protection(job, CheckpointUse()) is Protection.RESUME_ARGS
    if status.has_trained and not has_checkpoint and not has_resume_args:
        return f"Starting run {job.name} again. No checkpoint is known, so it starts over unless it resumes by itself."
    return f"Continuing run {job.name}."


def describe_protection(job: Job, use: CheckpointUse, shell_effect: ShellEffect = ShellEffect.PASSES_ON) -> str:
    """Return the line that says, at the first step, what would happen after a crash or a hang."""
    protection = find_protection(job, use)
    if job.watchdog_config.restarts.max == 0:
        return "Not protected: --max-restarts is 0, so a crash or a hang ends the run."
    if protection is Protection.NONE and allows_all_restarts(job):
        return "Protected only if the command resumes by itself: after a crash or a hang, it starts again unchanged."
    if protection is Protection.NONE:
        return f"Not protected: after a crash or a hang, the command is not restarted. {RESUME_ADVICE}"
    if shell_effect is ShellEffect.MAY_HIDE and not allows_all_restarts(job):
        return f"Protected only if the shell script fails when its training does. {PASS_FAILURES_ON}"
    if protection is Protection.RESUME_ARGS:
        return f"Protected: after a crash or a hang, the command starts again with {_join_resume_args(job)} added."
    if protection is Protection.ADAPTER:
        framework = use.adapter or "the framework"
        return f"Protected from the first checkpoint on: after a crash or a hang, {framework} resumes from it."
    return "Protected from the first checkpoint on, if the command loads it when it starts again."


def describe_missing_resume(job: Job) -> str:
    """Return the line for a restart that trains without having loaded a save, if it has got --resume-args."""
    if find_protection(job, CheckpointUse()) is not Protection.RESUME_ARGS:
        return ""
    return (
        f"warning: with {_join_resume_args(job)}, the command has loaded none of its earlier saves with torch.load."
        " Unless it reads them in another way, it trains from the beginning and may overwrite them. Check"
        " --resume-args."
    )


def _join_resume_args(job: Job) -> str:
    assert job.spec.checkpoint is not None
    return shlex.join(job.spec.checkpoint.resume_args or ())


# Failures


def describe_failure(world: World, status: JobStatus) -> str:
    """Describe the newest failure of `status` and what follows. `world` is what the planner has seen."""
    failure = status.failure_history[-1]
    if failure.reason == Reason.RESUME_FAILED and status.state is State.FAILED:
        return join_sentences(failure.cause, failure.remedy or "")
    faults = find_faults(world) if failure.reason in EXIT_REASONS else []
    fault = next((fault for fault in faults if fault.rank == failure.rank), None)
    fault = fault or Fault(reason=Reason.parse(failure.reason), slot=None, cause=failure.cause)
    outcome = (
        _describe_restart(world, status) if status.state is not State.FAILED else _describe_end(world, status, fault)
    )
    lines = [join_sentences(_describe_fault(world, failure, fault), outcome)]
    if failure.reason == Reason.HANG:
        lines.append(f"To see where it was waiting:  deepseekjob diagnostics {world.job.name}")
    elif failure.signature == signatures.OUTPUT_DIRECTORY_IN_USE.name:
        lines.append(signatures.OUTPUT_DIRECTORY_IN_USE.remedy.en)
    return "\n".join(lines)


def _describe_fault(world: World, failure: Failure, fault: Fault) -> str:
    code = fault.exit_code
    if code is None or fault.error_type == MISSING_COMMAND:
        return failure.cause  # The program has not shown this itself.
    if fault.signature in (signatures.OUT_OF_MEMORY, signatures.NODE_OUT_OF_MEMORY) and code < 0:
        what = "killed for lack of memory"
    elif code == UNKNOWN_SIGNAL_EXIT_CODE:
        what = "killed by a signal"
    elif code < 0:
        what = f"killed ({signal_name(-code)})"
    elif fault.error_type not in ("", USAGE_ERROR):
        what = f"failed ({fault.error_type})"
    elif code - SHELL_SIGNAL_OFFSET in (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGTERM):
        what = f"exited with code {code} ({signal_name(code - SHELL_SIGNAL_OFFSET)})"
    else:
        what = f"exited with code {code}"
    if world.has_attempt_stepped:
        what += _describe_position(world, failure.step)
    if len(world.ranks) > 1 and failure.rank is not None:
        return f"Rank {failure.rank}: {what}."
    return f"{what[0].upper()}{what[1:]}."


def _describe_position(world: World, step: int) -> str:
    """Counted steps begin at the restored checkpoint. If only the script knows that one, they begin at 0."""
    status = world.job.status
    if not world.counts_steps or status.attempt == 1:
        return f" at step {step}"
    return f" at about step {step}" if status.restored else f" {format_count(step, 'step')} after its start"


def _describe_restart(world: World, status: JobStatus) -> str:
    job = world.job
    use = get_checkpoint_use(world)
    text = "Restarting"
    if (seconds := round(-seconds_since(status.next_start_time, world.now))) > 0:
        text += f" in {seconds} s"
    failure = status.failure_history[-1]
    is_checkpoint_kept = failure.checkpoint is None and status.rollback is None
    has_automatic_save = any(report.automatic_checkpoints for report in world.attempt_reports)
    has_step = has_automatic_save or (use.newest is not None and not use.newest.is_mirrored and use.newest.step)
    if has_step and is_checkpoint_kept and status.last_checkpoint is not None:
        text += f" from step {status.last_checkpoint.trained_step}"
    elif status.has_trained and find_protection(job, use) is Protection.RESUME_ARGS:
        text += f" with {_join_resume_args(job)}"
    if failure.counts_toward_limit:
        text += f" ({status.failures_without_progress} of {job.watchdog_config.restarts.max})"
    return f"{text}."


def _describe_end(world: World, status: JobStatus, fault: Fault) -> str:
    assert world.local_command is not None
    if status.reason == Reason.RESTART_LIMIT_EXCEEDED:
        restarts = format_count(world.job.watchdog_config.restarts.max, "restart")
        return f"Not restarted, because it has reached its limit of {restarts} without a newer checkpoint."
    obstacle = find_obstacle(world, world.local_command, fault)
    if obstacle is Obstacle.HIDDEN_FAILURE:
        return f"Not restarted, because the command went on and exited with code 0. {PASS_FAILURES_ON}"
    return "Not restarted." if obstacle is None else f"Not restarted, because {obstacle}."


# The end


def describe_saved_work(job: Job, use: CheckpointUse, body: Json, *, has_failed_to_start: bool = False) -> str:
    """Say which step of an unfinished run is saved, and how to continue it. `body` is the stored form of `job`.

    A command that `has_failed_to_start` would fail again, so the user must change something first.
    """
    status = job.status
    protection = find_protection(job, use)
    newest = use.newest
    if newest is not None and has_save(job, use):
        if newest.step is None or newest.is_mirrored:
            saved = "A checkpoint is saved, but its step is unknown."
        elif (status.observed_step or 0) > newest.step:
            saved = f"Step {newest.step} is saved, and the steps after it are not saved."
        else:
            saved = f"Step {newest.step} is saved."
    elif (earlier := find_saved_checkpoint(job, status)) is not None and not use.running_seconds:
        # The command was not started.
        return f"Checkpoint {earlier.step} is saved. To continue:  {build_continuation(body)}"
    elif not status.has_trained:
        return "No step or save was seen."
    elif protection is Protection.RESUME_ARGS:
        saved = "Its own saves are not watched."
    elif protection is Protection.NONE:
        saved = "No save was seen."
    else:
        return "No save was seen, so the next start begins again."
    if use.overridden_edit or (use.has_other_facts and use.has_ignored_checkpoint):
        return f"{saved} To continue from it all the same:  {build_continuation(body, '--resume', job.name)}"
    if use.other_training:
        return f"{saved} Once the script trains as before, continue with:  {build_continuation(body)}"
    remedy = next((finding.remedy for finding in use.findings if finding.affects_resume), "")
    if protection is Protection.NONE and use.stage and remedy:
        return f"{saved} The next start begins again. {remedy}"
    if protection is Protection.NONE or use.has_ignored_checkpoint:
        command = build_continuation(body, "--resume-args=OPTION")
        return f"{saved} If the program has an OPTION to resume, continue with:  {command}"
    if has_failed_to_start:
        return f"{saved} Once the error above is corrected, continue with:  {build_continuation(body)}"
    return f"{saved} To continue:  {build_continuation(body)}"
