"""The dashboard's queries.

Each reads from the API server or a store with the user's credentials, and nothing is cached. The results contain no
part of the job's pod template, because its environment variables can hold secrets.
"""

from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from ciuic_api.records import History
from ciuic_api.status.job import InternalState
from ciuic_api.wire.agent_config import LINKS_DIRECTORY
from ciuic_store.backends.base import StoreError
from ciuic_store.run_archive import RunArchive, RunSummary, list_runs
from deepseekjob.cluster import records
from deepseekjob.cluster.diagnostics import read_incidents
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


def list_jobs(cluster: Cluster, all_namespaces: bool = False) -> Json:
    return {"jobs": [_serialize_listed_job(job) for job in cluster.list_jobs(all_namespaces)]}


def describe_job(cluster: Cluster, name: str) -> Json:
    job = cluster.get_job(name)
    now = datetime.now(UTC)
    summary = summarize_job(job)
    incidents, records_error = read_incidents(cluster, job)
    table, _ = records.read_if_allowed(records.read_ranks, cluster, job)
    return {
        "job": serialize_job(summary),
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
    location, summary = find_run(stores, cluster, run)
    return {"run": describe_archived_run(summary), "uri": location.uri}


def get_run_history(stores: Stores, cluster: Cluster, run: str) -> Json:
    location, summary = find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        history = RunArchive(store, location.prefix).read_history()
    return _serialize_history(history) | {"run": describe_archived_run(summary)}


def find_run(stores: Stores, cluster: Cluster, run: str) -> tuple[RunLocation, RunSummary]:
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
    return serialize_job(summary) | {"run": describe_job_run(job, summary)}


def serialize_job(job: JobSummary) -> Json:
    """Return the summary with snake_case keys.

    The large parts of the status are left out, because a list has many jobs.
    """
    unused = InternalState.model_fields.keys() - {"counts_saves"}
    fields = job.model_dump(mode="json", exclude={"failure_history", "conditions", *unused})
    last_failure = job.last_failure.model_dump(mode="json") if job.last_failure is not None else None
    warnings = [warning.model_dump(mode="json") for warning in job.other_warnings]
    return fields | {"last_failure": last_failure, "started": job.started, "other_warnings": warnings}
