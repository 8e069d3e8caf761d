"""The queries of the log view."""

from collections.abc import Callable, Iterable
from functools import partial

from ciuic_api.names import LABEL_JOB, LABEL_JOB_UID, LABEL_SLOT
from ciuic_api.pod_log import LogLine, parse_line, parse_marker
from ciuic_api.terminal import remove_controls
from ciuic_store.run_archive import RunArchive
from deepseekjob.cluster.job_log import JobLog, LogFilter, build_archive_opener, read_archived_log
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation

from .queries import find_run
from .runs import Stores

POD_LOG_LINES = 4000
"""This many lines are read from a pod, whose ranks share one log."""
MAX_LOG_LINES = 500
MAX_LOG_LINE_CHARACTERS = 2000
LINES_PER_PAGE = 2000

LOG = "logs/{rank:[0-9]{1,9}}"
PAGE = "{page:[1-9][0-9]{0,8}|last}"


def build_routes(stores: Stores, job: str, run: str) -> dict[str, Callable[..., object]]:
    """Return the queries by path, given the paths of a job and of an archived run."""
    return {
        f"{job}/{LOG}": read_log,
        f"{job}/{LOG}/{PAGE}": partial(read_complete_log, stores),
        f"{run}/{LOG}/{PAGE}": partial(read_run_log, stores),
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


def read_run_log(stores: Stores, cluster: Cluster, run: str, rank: str, page: str) -> Json:
    location, summary = find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        selection = LogFilter.of_rank(int(rank), summary.ranks_per_node, agent=True)
        return _select_page(read_archived_log(RunArchive(store, location.prefix), selection), page)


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
