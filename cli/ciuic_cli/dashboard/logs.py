"""The queries of the log view. A line is never cut, and a response says what it leaves out.

Polling reads only the rank's pod. Each response names the last line that was read, and the next request asks for the
lines after it. The complete log also needs the store, so it is read only on request: as a stream from its first line,
of which one page is kept. A search is the same read, with pages of the matching lines.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from ciuic_api.names import LABEL_JOB, LABEL_JOB_UID, LABEL_SLOT
from ciuic_api.pod_log import LogLine, Position
from ciuic_api.terminal import remove_controls
from ciuic_store.run_archive import RunArchive
from deepseekjob.cluster.job_log import (
    JobLog,
    LogFilter,
    build_archive_opener,
    drop_replaced,
    read_archived_log,
    read_container,
)
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import NotFoundError

from .queries import find_run
from .runs import Stores

POD_LOG_LINES = 4000
"""This many lines are read from a pod at first. Its ranks share one log, so a quiet rank can need all of it."""
MAX_CONTAINER_BYTES = 128 * 1024**2
"""The memory for the lines of one container. The kubelet's default of 10 MiB fits."""
MAX_NEWEST_LINES = 500
LINES_PER_PAGE = 2000
CHARACTERS_PER_PAGE = 2_000_000
READ_SECONDS = 120.0
LOG = "logs/{rank:[0-9]{1,9}}"
PAGE = "{page:[1-9][0-9]{0,8}|last}"


class _End(NamedTuple):
    """The last line of a pod that a response has covered, whichever rank has printed it."""

    time: float
    position: Position | None

    def precedes(self, line: LogLine) -> bool:
        # A line has different times in the pod and in the store, but the same position.
        if self.position and line.position and self.position.boot == line.position.boot:
            return self.position < line.position
        return self.time < line.time


@dataclass
class _Page:
    max_lines: int
    number: int = 1
    lines: list[LogLine] = field(default_factory=list)
    characters: int = 0

    def add(self, line: LogLine) -> bool:
        """Add a line and return True, unless the page is full."""
        if len(self.lines) >= self.max_lines or self.characters >= CHARACTERS_PER_PAGE:
            return False
        self.lines.append(line)
        self.characters += len(line.text)
        return True

    def begin_next(self, line: LogLine) -> "_Page":
        return _Page(self.max_lines, self.number + 1, [line], len(line.text))


def build_routes(stores: Stores, job: str, run: str) -> dict[str, Callable[..., object]]:
    """Return the queries by path, given the paths of a job and of an archived run."""
    return {
        f"{job}/{LOG}": read_log,
        f"{job}/{LOG}/{PAGE}": partial(read_complete_log, stores),
        f"{run}/{LOG}/{PAGE}": partial(read_run_log, stores),
    }


def read_log(cluster: Cluster, name: str, rank: str, *, after: str = "null") -> Json:
    """Return the last lines of a rank and of its agent from the rank's newest pod.

    `after` is the `end` of an earlier response as JSON. `has_gap` says that lines may be missing since then.
    """
    try:
        end = msgspec.json.decode(after, type=_End | None)
    except msgspec.DecodeError as error:
        raise NotFoundError(f"`after` is not a place in a log ({error}); reload the page") from error
    job = cluster.get_job(name)
    slot = int(rank) // summarize_job(job).ranks_per_node
    selector = f"{LABEL_JOB}={name},{LABEL_JOB_UID}={job['metadata']['uid']},{LABEL_SLOT}={slot}"
    pods = summarize_job(job, cluster.list_objects(f"/api/v1/namespaces/{cluster.namespace}/pods", selector)).pods
    started = [pod for pod in pods if pod.ready_to_log]
    if not started:
        return {"pod": None, "lines": [], "end": end}
    pod = started[-1]
    for tail in (POD_LOG_LINES, None):
        read = read_container(cluster, pod, tail, MAX_CONTAINER_BYTES)
        new = [line for line in read if end is None or end.precedes(line)]
        selected = list(drop_replaced(line for line in new if line.rank in (None, int(rank))))
        reaches_end = not read or len(new) < len(read)
        if reaches_end or len(selected) > MAX_NEWEST_LINES:
            break
    newest = _Page(MAX_NEWEST_LINES)
    has_all = all(map(newest.add, reversed(selected)))
    return {
        "pod": pod.name,
        "node": pod.node,
        "lines": [*map(_serialize_line, reversed(newest.lines))],
        "end": _End(new[-1].time, new[-1].position) if new else end,
        "has_gap": end is not None and not (reaches_end and has_all),
    }


def read_complete_log(stores: Stores, cluster: Cluster, name: str, rank: str, page: str, *, search: str = "") -> Json:
    """Return a page of the log of all attempts of a job that exists, from its pods and its store."""
    job = cluster.get_job(name)
    open_archive = build_archive_opener(cluster, RunLocation.from_job(job), stores.open)
    selection = _select_slot(int(rank), summarize_job(job).ranks_per_node)
    log = JobLog(cluster, job, selection, open_archive, MAX_CONTAINER_BYTES)
    # The problem concerns every page, and not only the one with its notice.
    lines = (line for line in log.read() if not (line.is_notice and line.text == log.problem))
    return _select_page(lines, int(rank), page, search) | {"problem": log.problem}


def read_run_log(stores: Stores, cluster: Cluster, run: str, rank: str, page: str, *, search: str = "") -> Json:
    location, summary = find_run(stores, cluster, run)
    with stores.open(cluster, location) as store:
        selection = _select_slot(int(rank), summary.ranks_per_node)
        lines = read_archived_log(RunArchive(store, location.prefix, summary), selection)
        return _select_page(lines, int(rank), page, search)


def _select_slot(rank: int, ranks_per_node: int) -> LogFilter:
    """Select all lines of a rank's pods, so that the deadline is also checked while only other ranks print."""
    return LogFilter(slots=frozenset({rank // max(ranks_per_node, 1)}), records=None)


def _select_page(lines: Iterable[LogLine], rank: int, wanted: str, search: str) -> Json:
    """Return a page of a rank's lines that contain a text in any case, or the last page if there are fewer.

    Notices of missing lines match every text. `stopped_at` is the time of the line at which the deadline has passed.
    The `place` of a line is its page and its index there in the log without a search.
    """
    deadline = time.monotonic() + READ_SECONDS
    search = search.lower()
    page = _Page(LINES_PER_PAGE)
    unfiltered = _Page(LINES_PER_PAGE)
    places: list[tuple[int, int]] = []
    has_more = False
    last = stopped_at = None
    for line in lines:
        if time.monotonic() > deadline:
            stopped_at = line.time
            break
        # The state of a progress bar arrives after newer lines of other ranks.
        if not line.is_notice and (last is None or not line.is_unfinished or line.time > last.time):
            last = line
        if line.rank not in (None, rank):
            continue
        if not unfiltered.add(line):
            unfiltered = unfiltered.begin_next(line)
        if search and not line.is_notice and search not in remove_controls(line.text).lower():
            continue
        if not page.add(line):
            if has_more := str(page.number) == wanted:
                break
            page = page.begin_next(line)
            places.clear()
        places.append((unfiltered.number, len(unfiltered.lines) - 1))
    return {
        "page": page.number,
        "has_more": has_more,
        "stopped_at": stopped_at,
        "lines": [_serialize_line(line) | {"place": place} for line, place in zip(page.lines, places, strict=True)],
        "end": last and _End(last.time, last.position),
    }


def _serialize_line(line: LogLine) -> Json:
    return {
        "agent": line.rank is None,
        "notice": line.is_notice,
        "unfinished": line.is_unfinished,
        "attempt": line.attempt,
        "time": line.time,
        "text": remove_controls(line.text),
    }
