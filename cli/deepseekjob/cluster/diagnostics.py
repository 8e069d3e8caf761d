"""Reads a job's failures and stalls, and what its agents have collected about them.

The operator keeps a summary of each incident, the `Evidence`, which every reader of the job can see. If the job has a
store, each agent also uploads a complete file. These files replace the summary, and are converted to the same form.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import PurePosixPath

import msgspec
from msgspec.structs import replace

from ciuic_api.pod_log import RECORDED_ERROR_NOTE
from ciuic_api.reasons import Reason
from ciuic_api.records import Evidence, Failures, Incident, RankLines
from ciuic_api.stacks import group_stacks
from ciuic_api.wire.messages import Collective, Stack
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_warning

from .job_summary import JobSummary, summarize_job
from .kube import Cluster, Json
from .location import RunLocation
from .records import read_failures, read_if_allowed
from .store import open_run_store

RANK_FAILURE_REQUEST = 0
"""Diagnostics collected because a rank failed have this request number. Requests for stalls are numbered from 1."""
MAX_LINES = 20
FILE_NAME = re.compile(r"slot-[0-9-]{1,40}\.json")
"""Other names are ignored, because `--save` would let a job choose the name of a file on this machine."""
TRACEBACK_HEADER = "Traceback (most recent call last):"


@dataclass(frozen=True)
class Diagnostics:
    incident: Incident
    evidence: Evidence
    uri: str | None = None
    """The directory with the agents' files. It is None if there is only the operator's summary."""
    files: Mapping[str, bytes] = field(default_factory=dict)
    pods: tuple[Json, ...] = ()
    """The content of the files that concern the incident, sorted by slot."""


def read_incidents(cluster: Cluster, job: Json) -> tuple[list[Incident], str]:
    """Return a job's incidents, oldest first, and the reason if the user may not read their evidence.

    Raises ClientError.
    """
    failures, error = read_if_allowed(read_failures, cluster, job)
    return merge_incidents(summarize_job(job), (failures or Failures()).incidents), error


def merge_incidents(job: JobSummary, recorded: Iterable[Incident]) -> list[Incident]:
    """Return all known incidents, oldest first. The status takes precedence, because the record is written later."""
    by_attempt = {incident.attempt: incident for incident in recorded}
    for failure in job.failure_history:
        problem = failure.to_json()
        known = by_attempt.get(failure.attempt)
        if known is None or not known.is_failure:
            known = Incident(failure.attempt, _to_seconds(failure.failed_at or failure.at), problem, is_failure=True)
        # Both places shorten old causes, but at different ages.
        problem["cause"] = max(failure.cause, known.problem.get("cause", ""), key=len)
        by_attempt[failure.attempt] = replace(known, problem=problem)
    has_failed = job.last_failure is not None and job.last_failure.attempt == job.attempt
    if job.reason == Reason.NO_PROGRESS and job.problem is not None and not has_failed:
        since = job.wait.since if job.wait is not None else job.state_since
        known = by_attempt.get(job.attempt) or Incident(job.attempt, _to_seconds(since), {}, is_failure=False)
        by_attempt[job.attempt] = replace(known, problem=known.problem | job.problem.to_json())
    return [by_attempt[attempt] for attempt in sorted(by_attempt)]


def _to_seconds(time: str | None) -> float:
    return datetime.fromisoformat(time).timestamp() if time else 0.0


def read_diagnostics(cluster: Cluster, job: Json, incident: Incident) -> Diagnostics | None:
    """Return the diagnostics of an incident, or None if there are none. Raises ClientError for an invalid file."""
    location = RunLocation.from_job(job)
    # The pods of a failed job exit right after their upload, so the operator may not have recorded the URI. Without a
    # failed rank, the attempt's directory may hold only an unrelated stall.
    may_have_files = "diagnosticsURI" in incident.problem or incident.rank is not None or not incident.is_failure
    if location is not None and may_have_files:
        directory = f"diagnostics/a{incident.attempt}"
        if files := _read_files(cluster, location, directory):
            return parse_diagnostics(incident, f"{location.uri}/{directory}", files)
    evidence = incident.evidence
    if evidence is None or not (evidence.stacks or evidence.output):
        return None
    return Diagnostics(incident, evidence)


def _read_files(cluster: Cluster, location: RunLocation, directory: str) -> dict[str, bytes]:
    try:
        with open_run_store(cluster, location) as store:
            listed = store.list_files(f"{location.prefix}/{directory}/")
            keys = [key for key in listed if FILE_NAME.fullmatch(PurePosixPath(key).name)]
            return {PurePosixPath(key).name: content for key, content in zip(keys, store.get_all(keys), strict=True)}
    except ClientError as error:  # The store's outage may be the cause of the incident.
        report_warning(f"the complete diagnostics cannot be read: {error}")
        return {}


def parse_diagnostics(incident: Incident, uri: str, files: Mapping[str, bytes]) -> Diagnostics:
    """Parse the files about failed ranks or, if there are none, those about the last stall. Raises ClientError."""
    by_request: dict[int, dict[int, Json]] = {}
    for file, content in files.items():
        try:
            document = json.loads(content)
            by_request.setdefault(int(document["number"]), {})[int(document["slot"])] = document
        except (ValueError, TypeError, KeyError) as error:
            raise ClientError(f"{file} is not a valid diagnostics file: {error}") from error
    request = RANK_FAILURE_REQUEST if RANK_FAILURE_REQUEST in by_request else max(by_request)
    pods = tuple(document for _, document in sorted(by_request[request].items()))
    stacks = []
    output = []
    for rank in list_ranks(pods):
        if "stacks" in rank:
            stacks.append(read_stack(rank))
        if rank.get("exit_code"):
            output.append(RankLines(rank["rank"], _select_last_lines(rank.get("last_lines", ()))))
    evidence = Evidence(
        stalled=request != RANK_FAILURE_REQUEST,
        pods=len(pods),
        stacks=tuple(group_stacks(stacks, find_suspect(incident))),
        output=tuple(output),
    )
    return Diagnostics(incident, evidence, uri, files, pods)


def list_ranks(pods: Iterable[Json]) -> list[Json]:
    return [rank for pod in pods for rank in pod.get("ranks", ())]


def find_suspect(incident: Incident) -> int | None:
    return incident.rank if incident.reason == Reason.HANG else None


def read_stack(process: Json) -> Stack:
    """Return the most recently sampled stack of a process's main thread, and its last collective."""
    if samples := [threads for threads in process["stacks"] if threads]:
        frames = tuple(samples[-1][0]["frames"])
    else:
        frames = (f"its stack could not be read: {process['unread']}",)
    return Stack(
        rank=int(process["rank"]),
        process_state=str(process.get("process_state", "")),
        cpu_share=float(process.get("cpu_share", 0.0)),
        frames=frames,
        collectives=tuple(msgspec.convert(call, Collective) for call in process.get("collectives", ())[-1:]),
    )


def _select_last_lines(output: Iterable[object]) -> tuple[str, ...]:
    """Return the last lines, extended to the start of the last traceback, whose first frames show the user's own
    code."""
    lines = tuple(map(str, output))
    start = max(0, len(lines) - MAX_LINES)
    if tracebacks := [index for index, line in enumerate(lines) if TRACEBACK_HEADER in line]:
        start = min(start, tracebacks[-1])
    if RECORDED_ERROR_NOTE in lines:
        start = min(start, lines.index(RECORDED_ERROR_NOTE))
    return lines[start:]
