"""The dashboard's queries.

Each reads from the API server or a store with the user's credentials, and nothing is cached. The results contain no
part of the job's pod template, because its environment variables can hold secrets. `differences.py` has the exception.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from ciuic_api.reasons import Reason
from ciuic_api.records import History
from ciuic_api.status.job import InternalState, State
from ciuic_api.wire.agent_config import LINKS_DIRECTORY
from ciuic_store.backends.base import StoreError
from ciuic_store.run_archive import RunArchive, RunSummary, list_runs
from deepseekjob.cluster import records
from deepseekjob.cluster.diagnostics import read_incidents
from deepseekjob.cluster.job_summary import JobSummary, get_command, read_preflight, summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import open_links
from deepseekjob.errors import NotFoundError

from . import advice
from .attention import is_blocked, rate_urgency
from .differences import RunSpec, find_differences
from .incidents import describe_incident
from .lost_time import break_down_time
from .rank_grid import build_rank_grid
from .runs import ID_SEPARATOR, JOB_SEPARATOR, Stores, describe_archived_run, describe_job_run, format_run_id

# These patterns keep request text from changing the path or the query of a Kubernetes API call, and from
# naming a directory outside the store's path.
NAMESPACE_PATTERN = r"[a-z0-9][a-z0-9-]*"
JOB_PATTERN = r"[a-z0-9][a-z0-9.-]*"
RUN_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]*(?:~~?[A-Za-z0-9_][A-Za-z0-9._-]*)*"
COMPARED_PATH = re.compile(rf"(?P<section>jobs|runs)/(?P<namespace>{NAMESPACE_PATTERN})/(?P<name>{RUN_PATTERN})")
MAX_COMPARED = 8


def list_jobs(cluster: Cluster, all_namespaces: bool = False) -> Json:
    """Return the jobs in the order of the list, each with the group in which it is counted."""
    now = datetime.now(UTC)
    rows = []
    for job in cluster.list_jobs(all_namespaces):
        summary = summarize_job(job)
        urgency = rate_urgency(summary, now)
        rows.append((urgency, serialize_job(summary) | {"run": describe_job_run(job, summary), "group": urgency.group}))
    rows.sort(key=lambda row: (row[0], row[1]["name"], row[1]["namespace"]))
    return {"jobs": [job for _, job in rows]}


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
        "download": advice.suggest_download(summary, cluster.options) if RunLocation.from_job(job) else None,
        "requests": _read_requests(cluster, job) if summary.reason == Reason.UNSCHEDULABLE else None,
        "incidents": [describe_incident(incident, summary) for incident in incidents],
        "time": break_down_time(summary, incidents, now),
        "ranks": None if table is None else build_rank_grid(table, summary, incidents),
        "preflight": read_preflight(job) or None,
        "records_error": records_error,
    }


def _read_requests(cluster: Cluster, job: Json) -> dict[str, Json] | None:
    """Return what each container of a pod without a node requests. Unlike the spec, the pod has all defaults."""
    for pod in cluster.list_pods(job):
        if not pod["spec"].get("nodeName"):
            requests = {each["name"]: each.get("resources", {}).get("requests") for each in pod["spec"]["containers"]}
            return {name: amounts for name, amounts in requests.items() if amounts} or None
    return None


def get_history(cluster: Cluster, name: str) -> Json:
    job = cluster.get_job(name)
    history = records.read_if_allowed(records.read_history, cluster, job)[0] or History()
    return _serialize_history(history) | {"run": describe_job_run(job, summarize_job(job))}


def list_deleted_jobs(stores: Stores, cluster: Cluster) -> Json:
    """Return the namespace's archived jobs that no longer exist, newest first, and the stores that were read."""
    location = stores.locate(cluster, cluster.namespace)
    if location is None:
        return {"stores": [], "runs": []}
    existing = {job["metadata"]["uid"] for job in cluster.list_jobs()}
    with stores.open(cluster, location) as store:
        runs = list_runs(store, location.prefix)
        with suppress(StoreError):  # Runs with a chosen name are here, but the keys may be limited to the namespace.
            runs |= list_runs(store, location.path_prefix)
        links = open_links(store, location).list_linked()
    jobs = {
        f"{format_run_id(location, prefix)}{JOB_SEPARATOR}{job.uid}": job
        for prefix, of_run in runs.items()
        for job in of_run
        if job.namespace == of_run[-1].namespace == cluster.namespace
    }
    # The page addresses a run in another path by its link, so that a URL cannot name that path.
    links = [link for link in links if link.prefix not in runs and link.last_job.namespace == cluster.namespace]
    jobs |= {format_run_id(location, link.key): link.job for link in links}
    deleted = [
        describe_archived_run(job) | {"id": run_id}
        for run_id, job in sorted(jobs.items(), key=lambda entry: -entry[1].created)
        if job.uid not in existing
    ]
    other_paths = {location.move_to(link.prefix).path for link in links} - {location.path}
    return {"stores": [location.path, *sorted(other_paths)], "runs": deleted}


def describe_run(stores: Stores, cluster: Cluster, run: str) -> Json:
    location, summary = find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        last = RunArchive(store, location.prefix).read_summary() or summary
    download = advice.suggest_archived_download(summary, location, cluster.options, is_last=last.uid == summary.uid)
    return {"run": describe_archived_run(summary), "uri": location.uri, "download": download}


def get_run_history(stores: Stores, cluster: Cluster, run: str) -> Json:
    location, summary = find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        history = RunArchive(store, location.prefix, summary).read_history()
    return _serialize_history(history) | {"run": describe_archived_run(summary)}


def find_run(stores: Stores, cluster: Cluster, run: str) -> tuple[RunLocation, RunSummary]:
    """Return the run and the job that an address names. Later jobs may have used the same directory."""
    directory, _, job_uid = run.partition(JOB_SEPARATOR)
    location = stores.require(cluster, directory)
    with stores.open(cluster, location) as store:
        match directory.split(ID_SEPARATOR):
            case [cluster.namespace, links, name, uid] if links == LINKS_DIRECTORY:
                for linked in open_links(store, location).list_linked(name):
                    if linked.job.uid == uid and linked.last_job.namespace == cluster.namespace:
                        return location.move_to(linked.prefix), linked.job
            case _:
                for job in reversed(RunArchive(store, location.prefix).list_summaries()):
                    if job_uid in ("", job.uid):
                        return location, job
    raise NotFoundError(f"there is no archived run in {location.uri}")


def compare_runs(stores: Stores, cluster: Cluster, *, runs: str = "") -> Json:
    """Return the settings in which runs differ. `runs` has their paths below `/api/`, separated by commas."""
    paths = [COMPARED_PATH.fullmatch(path) for path in runs.split(",")]
    if len(paths) > MAX_COMPARED or not all(paths):
        raise NotFoundError(f"a comparison takes the addresses of 1 to {MAX_COMPARED} jobs")
    specs = []
    for path in filter(None, paths):
        scope = cluster.with_namespace(path["namespace"])
        if path["section"] == "jobs":
            spec = scope.get_job(path["name"]).get("spec") or {}
            specs.append(RunSpec(get_command(spec), spec))
        else:
            _, summary = find_run(stores, scope, path["name"])
            specs.append(RunSpec(summary.command, summary.spec, is_archived=True))
    return {"columns": find_differences(specs)}


def _serialize_history(history: History) -> Json:
    """Return each entry as an object. A named metric becomes a field such as `values.accuracy`."""
    lists = {
        field: [msgspec.structs.asdict(entry) for entry in entries]
        for field, entries in msgspec.structs.asdict(history).items()
    }
    for sample in lists["samples"]:
        sample |= {f"values.{name}": value for name, value in sample.pop("values").items()}
    first_steps = {sample.attempt: sample.step for sample in reversed(history.samples)}
    for start in lists["attempts"]:  # A script may start over, although a checkpoint was restored.
        if start["restored_step"] and start["attempt"] in first_steps:
            start["restored_step"] = max(0, min(start["restored_step"], first_steps[start["attempt"]] - 1))
    for sample in lists["gpus"]:
        sample |= sample.pop("summaries")
    return lists


def serialize_job(job: JobSummary) -> Json:
    """Return the summary with snake_case keys.

    The large parts of the status are left out, because a list has many jobs.
    """
    unused = InternalState.model_fields.keys() - {"counts_saves"}
    fields = job.model_dump(mode="json", exclude={"failure_history", "conditions", *unused})
    last_failure = job.last_failure.model_dump(mode="json") if job.last_failure is not None else None
    warnings = [warning.model_dump(mode="json") for warning in job.other_warnings]
    return fields | {
        "last_failure": last_failure,
        "started": job.started if _has_run(job) else None,
        "other_warnings": warnings,
        "is_blocked": is_blocked(job),
        "retry_time": job.retry_time,
        "restarts_toward_limit": job.restarts_toward_limit,
        "is_problem_past": _is_problem_past(job),
    }


def _is_problem_past(job: JobSummary) -> bool:
    """Return whether the job's problem was observed only on pods that it has released. It may be solved by now."""
    if job.release is None or job.problem is None or job.problem != job.release.blocker:
        return False
    return job.retry_time is not None or job.reason != job.problem.reason


def _has_run(job: JobSummary) -> bool:
    """Return whether ranks have ever started. A job has a start time as soon as its pods are created."""
    signs = (job.ranks_started, job.min_uptime_reached, job.highest_step, job.goodput, job.failure_history)
    return job.state in (State.RUNNING, State.COMPLETE) or any(signs)
