"""Suggests what to do next. The page translates each `kind` into a sentence."""

import shlex
from collections.abc import Sequence

from ciuic_api.names import OBJECT_NAME
from ciuic_api.reasons import Reason, suggest_command
from ciuic_api.records import Incident, RankTable
from ciuic_api.status.job import TERMINAL, State
from ciuic_store.run_archive import RunSummary
from deepseekjob.cluster.job_summary import JobSummary, may_have_outputs
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.location import RunLocation

from .incidents import IncidentState, find_outcome, has_failed_again


def suggest_for_job(job: JobSummary, options: str) -> dict[str, Json]:
    """Return the suggested command for the job's reason and for each of its warnings, by reason."""
    commands = {warning.reason: job.suggest_command(warning, options) for warning in job.warnings}
    commands[job.reason] = job.suggest_command(options=options)
    return {reason: {"kind": "inspect", "command": command} for reason, command in commands.items() if command}


def suggest_download(job: JobSummary, options: str) -> Json | None:
    """Return the command that fetches what a job has left in its store, once the job has ended or was stopped."""
    if job.state not in (*TERMINAL, State.SUSPENDED) or job.attempt < 1:
        return None
    if not may_have_outputs(job):
        return {"kind": "nothing"}
    if job.capabilities.has_managed_loop and job.results_uri is None:
        return _build_download("checkpoint", job.namespace, job.name, options) if job.last_committed else None
    return _build_download("files", job.namespace, job.name, options)


def suggest_archived_download(job: RunSummary, location: RunLocation, options: str, *, is_last: bool) -> Json | None:
    """Return the same for a deleted job. The command names the run, because the job's name may be in use again.

    `is_last` says that no later job has used the run's directory.
    """
    is_trainer = not job.command
    if job.attempt < 1 or not OBJECT_NAME.fullmatch(job.name) or (is_trainer and not is_last):
        return None
    settings = {
        "store": location.path,
        "store-secret": location.secret_name,
        "store-endpoint": location.s3.get("endpoint"),
        "run": location.run,
        "attempt": None if is_last else str(job.attempt),
    }
    options += "".join(f" --{name} {shlex.quote(value)}" for name, value in settings.items() if value)
    kind = "checkpoint" if is_trainer and job.state != State.COMPLETE else "files"
    return _build_download(kind, location.namespace, job.name, options)


def _build_download(kind: str, namespace: str, name: str, options: str) -> Json:
    selection = " --checkpoint latest" if kind == "checkpoint" else ""
    return {"kind": kind, "command": f"kubectl deepseek download {name}{selection} -n {namespace}{options}"}


def suggest_for_incident(
    job: JobSummary, incident: Incident, incidents: Sequence[Incident], ranks: RankTable | None, options: str
) -> list[Json]:
    outcome = find_outcome(incident, job)
    target = f"-n {job.namespace}{options}"
    node = incident.problem.get("node")
    steps: list[Json | None] = [{"kind": outcome}]
    if outcome is IncidentState.STALLED:
        steps.append({"kind": "restart", "command": f"kubectl deepseek restart {job.name} {target}"})
    if outcome is IncidentState.RECOVERED and has_failed_again(incident, job):
        steps[0] = {"kind": "failedAgain"}
    elif outcome is IncidentState.RECOVERED and job.state == State.FAILED:
        steps[0] = {"kind": "recoveredOnce"}
    if outcome is IncidentState.FATAL and job.reason != incident.reason:
        steps.append(_build_step("fix", job, job.reason, options, node, incident.rank))
    elif outcome is not IncidentState.FATAL and job.state == State.FAILED:
        steps.append({"kind": "failed", "reason": job.reason, "command": job.suggest_command(options=options)})
    on_node = sum(each.problem.get("node") == node and each.is_failure for each in incidents)
    # Failures on the only node of a job say nothing about that node.
    has_other_nodes = ranks is not None and any(pod.node not in (None, node) for pod in ranks.pods)
    if node and OBJECT_NAME.fullmatch(node) and on_node > 1 and has_other_nodes and not job.is_finished:
        command = f"kubectl deepseek avoid-node {job.name} {node} {target}"
        if outcome is IncidentState.RECOVERED:
            steps[0] = {"kind": "repeated"}
        steps.append({"kind": "avoid", "command": command, "node": node, "count": on_node})
    if incident is incidents[-1]:  # The commands show the latest failure.
        steps.append(_build_step("inspect", job, incident.reason, options, node, incident.rank))
    return [step for step in steps if step is not None]


def _build_step(
    kind: str, job: JobSummary, reason: str, options: str, node: str | None, rank: int | None
) -> Json | None:
    command = suggest_command(reason, job.namespace, job.name, node, rank, options)
    if command is None:
        return None
    return {"kind": kind, "reason": Reason.parse(reason), "command": command}
