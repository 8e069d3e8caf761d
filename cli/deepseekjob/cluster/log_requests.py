"""Answers a request for a log. It selects the ranks and the attempt, and reads the store if the job was deleted."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

from ciuic_api.plurals import format_count
from ciuic_api.pod_log import LogLine
from ciuic_api.status.job import Failure
from ciuic_store.run_archive import RunArchive
from deepseekjob.errors import ClientError, NotFoundError

from .job_log import JobLog, LogFilter, build_archive_opener, make_notice, read_archived_log
from .job_summary import JobSummary, summarize_job
from .kube import Cluster, Json
from .location import RunLocation
from .store import locate_run, open_run_store

FAILED_RANK = "failed"


@dataclass(frozen=True, kw_only=True)
class LogRequest:
    """The arguments of `Job.logs`."""

    rank: str
    follow: bool
    tail: int | None
    attempt: int | None
    records: bool


def read_log(
    cluster: Cluster, name: str, store: Json, request: LogRequest, on_poll: Callable[[JobSummary], None]
) -> Iterator[LogLine]:
    """Yield the requested lines. With settings in `store`, only that store is read. Raises ClientError."""
    body = None
    if not store:
        with suppress(NotFoundError):
            body = cluster.get_job(name)
    if body is None:
        yield from _read_archive(cluster, name, locate_run(cluster, name, store), request)
        return

    job = summarize_job(body)
    _check_request(body, job, request)
    attempts = [request.attempt]
    if request.rank != FAILED_RANK:
        selection = parse_rank(request.rank, name, job.nodes, job.ranks_per_node)
    elif (failure := job.last_failure) is None:
        raise ClientError(f"job {name} has had no failure; use --rank all")
    else:
        selection, subject = _select_failed(failure, job.ranks_per_node)
        yield make_notice(f"{subject}{failure.reason}: {failure.cause}")
        if request.attempt is None and not request.follow and failure.attempt:
            attempts.insert(0, failure.attempt)  # A pod that failed before its ranks started has no such lines.

    open_archive = build_archive_opener(cluster, RunLocation.from_job(body), open_run_store)
    for attempt in attempts:
        log = JobLog(cluster, body, replace(selection, attempt=attempt, records=request.records), open_archive)
        if request.follow:
            yield from log.follow(request.tail, on_poll)
            return
        has_lines = False
        for line in log.read(request.tail):
            has_lines |= not line.is_notice
            yield line
        if has_lines:
            return
        if recorded := _list_recorded_output(job.last_failure, selection, request):
            yield from recorded
            return
    if log.job is not None and not any(pod.ready_to_log for pod in log.job.pods):
        state = job.state
        if job.reason:
            state += f", {job.reason}"
        raise ClientError(f"job {name} has no log for --rank {request.rank}; it is {state}: {job.message}")


def _list_recorded_output(failure: Failure | None, selection: LogFilter, request: LogRequest) -> list[LogLine]:
    """Return the output of the last failure from the status. Without a store, nothing else outlives the pods."""
    if failure is None or not failure.output or request.attempt not in (None, failure.attempt):
        return []
    if request.records or request.tail == 0:
        return []
    at = datetime.fromisoformat(failure.at).timestamp()
    lines = [LogLine(at, failure.attempt, failure.slot, failure.rank, text) for text in failure.output.split("\n")]
    if not selection.includes(lines[0]):
        return [make_notice("This rank has no log. To see the output of the last failure, use --rank failed.")]
    notice = make_notice(f"The job's status has kept these last lines of attempt {failure.attempt}.")
    return [notice, *lines[-(request.tail or len(lines)) :]]


def _prints_records(body: Json) -> bool:
    from ciuic_api.training.spec import TrackerKind  # Other requests do not need this large module.

    return TrackerKind.JSON_STDOUT in (body["spec"].get("training") or {}).get("trackers", ())


def _check_request(body: Json, job: JobSummary, request: LogRequest) -> None:
    if request.records and not _prints_records(body):
        raise ClientError(
            f"job {job.name} prints no JSON records;"
            " with the built-in trainer, add JsonStdout to spec.training.trackers"
        )
    if request.attempt is not None and request.attempt > job.attempt and not request.follow:
        raise ClientError(f"--attempt is {request.attempt} but the last attempt of job {job.name} is {job.attempt}")


def _read_archive(cluster: Cluster, name: str, location: RunLocation, request: LogRequest) -> Iterator[LogLine]:
    with open_run_store(cluster, location) as store:
        archive = RunArchive(store, location.prefix)
        summary = archive.read_summary()
        if summary is None:
            raise NotFoundError(
                f"there is no DeepSeekJob {name} in namespace {cluster.namespace}, and no log in {location.uri};"
                " `kubectl deepseek list -A` lists the jobs of all namespaces"
            )
        if request.rank == FAILED_RANK:
            raise ClientError(f"the store does not record which rank of job {name} has failed; use --rank all")
        if request.attempt is not None and request.attempt > summary.attempt:
            raise ClientError(f"--attempt is {request.attempt} but the last attempt of job {name} is {summary.attempt}")
        selection = parse_rank(request.rank, name, summary.nodes, summary.ranks_per_node)
        yield make_notice(f"Reading {location.uri}. The job's last known result: {summary.final_state or 'unknown'}.")
        selection = replace(selection, attempt=request.attempt, records=request.records)
        yield from read_archived_log(archive, selection, request.tail)


def parse_rank(rank: str, name: str, nodes: int, ranks_per_node: int) -> LogFilter:
    """Parse the `--rank` option of the job `name` if it is a rank number or `all`. Raises ClientError."""
    if rank == "all":
        return LogFilter()
    if not rank.isdecimal():
        raise ClientError(f"--rank is {rank!r}; use a number, all or failed")
    number = int(rank)
    world = nodes * ranks_per_node
    if number >= world:
        valid = "0" if world == 1 else f"0 to {world - 1}"
        raise ClientError(
            f"--rank is {number} but job {name} has {format_count(world, 'rank')}; use {valid}, all or failed"
        )
    return LogFilter.of_rank(number, ranks_per_node)


def _select_failed(failure: Failure, ranks_per_node: int) -> tuple[LogFilter, str]:
    """Select the rank or the pod that has failed, and return the words that name it."""
    if failure.rank is not None:
        slot = failure.rank // ranks_per_node if failure.slot is None else failure.slot
        selection = LogFilter(slots=frozenset({slot}), ranks=frozenset({failure.rank}), agent=False)
        return selection, f"rank {failure.rank}, "
    if failure.slot is not None:
        return LogFilter(slots=frozenset({failure.slot})), f"pod {failure.slot}, "
    return LogFilter(), ""
