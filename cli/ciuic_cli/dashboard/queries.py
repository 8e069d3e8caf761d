"""The dashboard's queries.

Each reads from the API server or a store with the user's credentials, and nothing is cached. The results contain no
part of the job's pod template, because its environment variables can hold secrets.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from ciuic_api.names import LABEL_JOB, LABEL_JOB_UID, LABEL_SLOT
from ciuic_api.pod_log import LogLine, parse_line, parse_marker
from ciuic_api.records import History
from ciuic_api.status.job import InternalState
from ciuic_api.terminal import remove_controls
from ciuic_api.wire.agent_config import LINKS_DIRECTORY
from ciuic_store.backends.base import StoreError
from ciuic_store.run_archive import RunArchive, RunSummary, list_runs
from deepseekjob.cluster import records
from deepseekjob.cluster.diagnostics import read_incidents
from deepseekjob.cluster.job_log import JobLog, LogFilter, build_archive_opener, read_archived_log
from deepseekjob.cluster.job_summary import JobSummary, read_preflight, summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import open_links
from deepseekjob.errors import NotFoundError

from . import advice
from .incidents import describe_incident
from .lost_time import break_down_time
from .rank_grid import build_rank_grid
from .runs import ID_SEPARATOR, Stores, describe_archived_run, describe_job_run, format_run_id

POD_LOG_LINES = 4000
"""This many lines are read from a pod, whose ranks share one log."""
MAX_LOG_LINES = 500
MAX_LOG_LINE_CHARACTERS = 2000
LINES_PER_PAGE = 2000


def list_jobs(cluster: Cluster, all_namespaces: bool = False) -> Json:
    return {"jobs": [_serialize_listed_job(job) for job in cluster.list_jobs(all_namespaces)]}


def describe_job(cluster: Cluster, name: str) -> Json:
    job = cluster.get_job(name)
    now = datetime.now(UTC)
    summary = summarize_job(job)
    incidents, records_error = read_incidents(cluster, job)
    table, _ = records.read_if_allowed(records.read_ranks, cluster, job)
    return {
        "job": _serialize_job(summary),
        "run": describe_job_run(job, summary),
        "next": advice.suggest_for_job(summary, cluster.options),
        "incidents": [describe_incident(incident, summary) for incident in incidents],
        "time": break_down_time(summary, incidents, now),
        "ranks": None if table is None else build_rank_grid(table, summary, incidents),
        "preflight": read_preflight(job) or None,
        "records_error": records_error,
    }


def get_history(cluster: Cluster, name: str) -> Json:
    job = cluster.get_job(name)
    history = records.read_if_allowed(records.read_history, cluster, job)[0] or History()
    return _serialize_history(history) | {"run": describe_job_run(job, summarize_job(job))}


def describe_failure(cluster: Cluster, name: str, attempt: str) -> Json:
    job = cluster.get_job(name)
    summary = summarize_job(job)
    incidents, records_error = read_incidents(cluster, job)
    incident = {incident.attempt: incident for incident in incidents}.get(int(attempt))
    if incident is None:
        raise NotFoundError(f"job {name} has no recorded failure in attempt {attempt}")
    table, _ = records.read_if_allowed(records.read_ranks, cluster, job)
    return {
        "job": _serialize_job(summary),
        "incident": describe_incident(incident, summary),
        "evidence": incident.evidence,
        "attempts": [each.attempt for each in incidents],
        "next": advice.suggest_for_incident(summary, incident, incidents, table, cluster.options),
        "records_error": records_error,
    }


def read_log(cluster: Cluster, name: str, rank: str) -> Json:
    """Return the last lines of a rank and of its agent from the rank's newest pod."""
    job = cluster.get_job(name)
    summary = summarize_job(job)
    slot = int(rank) // summary.ranks_per_node
    selector = f"{LABEL_JOB}={name},{LABEL_JOB_UID}={job['metadata']['uid']},{LABEL_SLOT}={slot}"
    pods = summarize_job(job, cluster.list_objects(f"/api/v1/namespaces/{cluster.namespace}/pods", selector)).pods
    started = [pod for pod in pods if pod.ready_to_log]
    if not started:
        return {"pod": None, "lines": []}
    pod = started[-1]
    lines: list[LogLine] = []
    for text in cluster.log_lines(pod.name, tail=POD_LOG_LINES):
        line = parse_line(text, 0.0, None, slot, None)
        if line.rank in (None, int(rank)) and parse_marker(text) is None:
            if lines and lines[-1].is_unfinished and lines[-1].rank == line.rank:
                lines.pop()
            lines.append(line)
    return {"pod": pod.name, "node": pod.node, "lines": [*map(_serialize_line, lines[-MAX_LOG_LINES:])]}


def read_complete_log(stores: Stores, cluster: Cluster, name: str, rank: str, page: str) -> Json:
    """Return a page of the log of all attempts of a job that exists, from its pods and its store."""
    job = cluster.get_job(name)
    open_archive = build_archive_opener(cluster, RunLocation.from_job(job), stores.open)
    selection = LogFilter.of_rank(int(rank), summarize_job(job).ranks_per_node, agent=True)
    return _select_page(JobLog(cluster, job, selection, open_archive).read(), page)


def list_deleted_jobs(stores: Stores, cluster: Cluster) -> Json:
    """Return the namespace's archived runs whose last job no longer exists, newest first."""
    location = stores.locate(cluster, cluster.namespace)
    if location is None:
        return {"uri": None, "runs": []}
    existing = {job["metadata"]["uid"] for job in cluster.list_jobs()}
    with stores.open(cluster, location) as store:
        summaries = list_runs(store, location.prefix)
        with suppress(StoreError):  # Runs with a chosen name are here, but the keys may be limited to the namespace.
            summaries |= list_runs(store, location.path_prefix)
        linked = open_links(store, location).list_linked()
    # The page addresses a run in another path by its link, so that a URL cannot name that path.
    summaries |= {run.key: run.job for run in linked if run.job == run.last_job and run.prefix not in summaries}
    runs = [
        describe_archived_run(summary) | {"id": format_run_id(location, prefix)}
        for prefix, summary in sorted(summaries.items(), key=lambda entry: -entry[1].created)
        if summary.namespace == cluster.namespace and summary.uid not in existing
    ]
    return {"uri": location.path, "runs": runs}


def describe_run(stores: Stores, cluster: Cluster, run: str) -> Json:
    location, summary = _find_run(stores, cluster, run)
    return {"run": describe_archived_run(summary), "uri": location.uri}


def get_run_history(stores: Stores, cluster: Cluster, run: str) -> Json:
    location, summary = _find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        history = RunArchive(store, location.prefix).read_history()
    return _serialize_history(history) | {"run": describe_archived_run(summary)}


def read_run_log(stores: Stores, cluster: Cluster, run: str, rank: str, page: str) -> Json:
    location, summary = _find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        selection = LogFilter.of_rank(int(rank), summary.ranks_per_node, agent=True)
        return _select_page(read_archived_log(RunArchive(store, location.prefix), selection), page)


def _find_run(stores: Stores, cluster: Cluster, run: str) -> tuple[RunLocation, RunSummary]:
    location = stores.require(cluster, run)
    summary = None
    with stores.open(cluster, location) as store:
        match run.split(ID_SEPARATOR):
            case [cluster.namespace, directory, name, uid] if directory == LINKS_DIRECTORY:
                for linked in open_links(store, location).list_linked(name):
                    if linked.job.uid == uid and linked.last_job.namespace == cluster.namespace:
                        return location.move_to(linked.prefix), linked.last_job
            case _:
                summary = RunArchive(store, location.prefix).read_summary()
    if summary is None:
        raise NotFoundError(f"there is no archived run in {location.uri}")
    return location, summary


def _select_page(lines: Iterable[LogLine], page: str) -> Json:
    """Return a page by its number, or else the last one. Reading stops there, and only one page is held in memory."""
    number = 1
    has_more = False
    shown: list[LogLine] = []
    for line in lines:
        if len(shown) == LINES_PER_PAGE:
            if str(number) == page:
                has_more = True
                break
            number = number + 1
            shown = []
        shown.append(line)
    return {"page": number, "has_more": has_more, "lines": [*map(_serialize_line, shown)]}


def _serialize_line(line: LogLine) -> Json:
    text = remove_controls(line.text)[:MAX_LOG_LINE_CHARACTERS]
    return {
        "agent": line.rank is None,
        "notice": line.is_notice,
        "attempt": line.attempt,
        "time": line.time,
        "text": text,
    }


def _serialize_history(history: History) -> Json:
    """Return each entry as an object. A named metric becomes a field such as `values.accuracy`."""
    lists = {
        field: [msgspec.structs.asdict(entry) for entry in entries]
        for field, entries in msgspec.structs.asdict(history).items()
    }
    for sample in lists["samples"]:
        sample |= {f"values.{name}": value for name, value in sample.pop("values").items()}
    for sample in lists["gpus"]:
        sample |= sample.pop("summaries")
    return lists


def _serialize_listed_job(job: Json) -> Json:
    summary = summarize_job(job)
    return _serialize_job(summary) | {"run": describe_job_run(job, summary)}


def _serialize_job(job: JobSummary) -> Json:
    """Return the summary with snake_case keys.

    The large parts of the status are left out, because a list has many jobs.
    """
    unused = InternalState.model_fields.keys() - {"counts_saves"}
    fields = job.model_dump(mode="json", exclude={"failure_history", "conditions", *unused})
    last_failure = job.last_failure.model_dump(mode="json") if job.last_failure is not None else None
    warnings = [warning.model_dump(mode="json") for warning in job.other_warnings]
    return fields | {"last_failure": last_failure, "started": job.started, "other_warnings": warnings}
