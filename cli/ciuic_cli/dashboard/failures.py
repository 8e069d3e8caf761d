"""The query of the failure page: one failure with its evidence and the advice for it."""

from msgspec.structs import replace

from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_api.records import Evidence
from ciuic_api.terminal import remove_controls
from ciuic_api.wire.messages import MAX_OUTPUT_LINE_CHARACTERS
from deepseekjob.cluster import records
from deepseekjob.cluster.diagnostics import read_incidents
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.errors import NotFoundError

from . import advice
from .incidents import describe_incident
from .queries import serialize_job


def describe_failure(cluster: Cluster, name: str, attempt: str) -> Json:
    job = cluster.get_job(name)
    summary = summarize_job(job)
    incidents, records_error = read_incidents(cluster, job)
    incident = {incident.attempt: incident for incident in incidents}.get(int(attempt))
    if incident is None:
        raise NotFoundError(f"job {name} has no recorded failure in attempt {attempt}")
    table, _ = records.read_if_allowed(records.read_ranks, cluster, job)
    return {
        "job": serialize_job(summary),
        "incident": describe_incident(incident, summary),
        "evidence": incident.evidence and _prepare_evidence(incident.evidence),
        "recorded_error_note": RECORDED_ERROR_NOTE,
        "attempts": [each.attempt for each in incidents],
        "next": advice.suggest_for_incident(summary, incident, incidents, table, cluster.options),
        "records_error": records_error,
    }


def _prepare_evidence(evidence: Evidence) -> Evidence:
    output = (replace(rank, lines=tuple(map(_prepare_line, rank.lines))) for rank in evidence.output)
    return replace(evidence, output=tuple(output))


def _prepare_line(line: str) -> str:
    """Remove escape sequences, and mark a line that has the length at which the agent cuts it."""
    return remove_controls(line) + ("…" if len(line) >= MAX_OUTPUT_LINE_CHARACTERS else "")
