"""The messages about a job that accompany its log."""

import re
from collections.abc import Collection

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.status.problems import Problem
from ciuic_api.status.resume import CONTINUED, UNCOMPARED, ResumeOutcome
from deepseekjob.cluster.job_summary import JobSummary


class ProgressReporter:
    """Describes a job's state and its warnings, once for each change."""

    def __init__(
        self,
        stop_command: str | None,
        *,
        first_attempt: int = 0,
        shows_states: bool = True,
        hidden_warnings: Collection[Reason] = (),
    ) -> None:
        """Failures before `first_attempt` are old news. A progress bar can take the place of the normal states.

        Without `stop_command`, the caller describes failures and restarts itself.
        """
        self._first_attempt = first_attempt
        self._shows_states = shows_states
        self._stop_command = stop_command
        self._hidden_warnings = hidden_warnings
        self._reported: set[str] = set()

    def describe_changes(self, job: JobSummary) -> str | None:
        texts: dict[str, str] = {}
        # The state's message may name a failure so briefly that no poll sees it.
        failure = job.last_failure
        is_explained = failure is not None and job.state == State.RESTARTING and job.reason == failure.reason
        shows_failures = self._stop_command is not None
        if shows_failures and failure is not None and failure.attempt >= self._first_attempt and not job.is_finished:
            key = f"failure {failure.attempt}"
            problem = job.problem if is_explained and job.problem else failure  # It also has the count of restarts.
            texts[key] = f"Attempt {failure.attempt} ended: {_describe_problem(problem)}"
            has_just_restarted = job.state == State.RUNNING and bool(self._reported) and key not in self._reported
            is_restarting = job.state == State.RESTARTING or has_just_restarted or "stop" in self._reported
            if is_restarting:
                texts["stop"] = f"The job restarts by itself. To stop it:  {self._stop_command}"
        if not self._shows_states and (job.problem is None or job.state == State.RUNNING or not shows_failures):
            resume = job.resume
            if job.problem is not None and job.state == State.RUNNING:
                findings = [warning.findings for warning in job.warnings if warning.reason == job.reason]
                texts[f"{job.reason} {findings}"] = _describe_problem(job.problem)
            if (
                resume
                and resume.checkpoint
                and resume.attempt == job.attempt >= self._first_attempt
                and resume.outcome in CONTINUED
            ):
                outcome = resume.describe_outcome()  # It changes if the comparison of the data arrives later.
                text = f"Resumed from checkpoint {resume.checkpoint.step}: {outcome}."
                if resume.outcome is ResumeOutcome.VERIFIED and not job.capabilities.has_managed_loop:
                    text += f" {UNCOMPARED}"
                texts[f"resume {resume.attempt} {outcome}"] = text
        elif job.state == State.RUNNING:
            texts[job.state] = f"Running on {format_count(job.nodes, 'pod')}."
        elif job.reason == Reason.BACK_OFF:  # Each wait is shown, although only its numbers differ.
            texts[f"backoff {failure and failure.attempt}"] = f"{job.state}: {job.message}"
        elif job.reason and job.state not in TERMINAL and not is_explained:
            text = f"{job.state}: {job.message}"
            if job.problem:
                text = f"{job.state}: {_describe_problem(job.problem)}"
            texts[re.sub(r"\d+", "", text)] = text  # Another count or pod is not worth a line.
        for warning in job.other_warnings:
            if job.state != State.FAILED and warning.reason not in self._hidden_warnings:
                texts[warning.reason] = f"warning: {_describe_problem(warning)}"
        changes = [text for key, text in texts.items() if key not in self._reported]
        self._reported = set(texts)
        return "\n".join(changes) or None


def _describe_problem(problem: Problem) -> str:
    return f"{problem.cause} {problem.remedy or ''}".strip()
