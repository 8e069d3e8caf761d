"""Describes what a restart of a custom script would run and load, so that a mistake shows before the first failure."""

import shlex

from ciuic.protocol.variables import DIRECTORY_ENV, build_resume_variables
from ciuic_api.spec.resume_args import build_resume_args
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.resume import COMMAND_MAX, RestartPreview
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Report
from ciuic_operator.model.world import Job
from ciuic_operator.planner.recovery.load_fallback import has_abandoned_resumes

WORD_MAX = 256


def preview_restart(job: Job, status: JobStatus, leader: Report | None) -> RestartPreview | None:
    """Describe what a restart of a custom script would run and load, so that a mistake shows before the first failure."""
    settings = job.spec.checkpoint
    if settings is None or job.spec.command is None or status.last_checkpoint is None or status.state is State.COMPLETE:
        return None
    if leader is None or leader.checkpoint_use is None or leader.attempt != status.attempt or not status.ranks_started:
        return status.on_restart
    newest, words = leader.checkpoint_use.newest, job.spec.full_command
    variables, path, adapter = build_resume_variables("", None), None, None
    if newest is not None:
        variables, path = build_resume_variables(newest.path, newest.step), newest.path[:COMMAND_MAX]
        words = (*words, *build_resume_args(job.spec))
        is_doubted = any(finding.affects_resume for finding in leader.checkpoint_use.findings)
        if settings.automatic_resume and not has_abandoned_resumes(status) and not is_doubted:
            adapter = newest.framework or None
    if CheckpointId(status.last_checkpoint.step, status.last_checkpoint.attempt) in leader.automatic_checkpoints:
        path = None
    variables[DIRECTORY_ENV] = settings.directory or ""
    shown = []
    for word in words:
        for name, value in variables.items():  # Other variables may hold secrets.
            word = word.replace(f"$({name})", value)
        shown.append(_shorten(word, WORD_MAX))
    return RestartPreview(command=_shorten(shlex.join(shown), COMMAND_MAX), path=path, adapter=adapter)


def _shorten(text: str, limit: int) -> str:
    """Leave out the middle, because the end of a command has the resume arguments."""
    if len(text) <= limit:
        return text
    half = (limit - 1) // 2
    return f"{text[:half]}…{text[-half:]}"
