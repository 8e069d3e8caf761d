"""The record of a run that outlives its pods and jobs: what was run, what it printed and its curves. All calls block.

archive/jobs/<uid>.json                 the summary of a job; slot 0 replaces it
archive/history/<uid>.json.gz           the curves of a job; the pod with rank 0 extends them
archive/log/<uid>/<segment>.gz          consecutive lines of one container, each preceded by its Unix time
archive/failed.json                     the attempts and slots in which failures began; their logs are deleted last
archive/results.json                    the names of the published results; see `results.py`
archive/dropped.json                    the period from which log segments were deleted to meet the size limit

A segment is named `p<incarnation>.<boot>.<first line>.a<attempt>.s<slot>`. It has one writer, which replaces it with a
longer version until it is full, so a quiet job creates few objects. Lines are numbered per container, which lets a
reader detect gaps and join the archive with the log of a live pod.

Tenants can write these objects, so readers bound what they decompress and skip what they cannot parse.
"""

import gzip
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from itertools import groupby
from typing import Any, TypeVar

import msgspec

from ciuic_api.history import extend_history
from ciuic_api.plurals import format_count
from ciuic_api.pod_log import LogLine, Position, parse_line
from ciuic_api.records import History
from ciuic_store.backends.base import ObjectInfo, ObjectNotFoundError, Store
from ciuic_store.backends.transfers import run_concurrently

MAX_LOG_BYTES = 1024**3
MAX_SEGMENTS = 10_000
"""The compressed log of a run is kept within these limits. See `select_excess`."""
MAX_FAILED_PODS = 2000
SEGMENT_BYTES = 1024**2
"""A segment is full once its uncompressed lines have this size."""
MAX_DECODED_BYTES = 8 * 1024**2
MAX_CONCURRENCY = 16

_SEGMENT = re.compile(r"([\w-]+)/p(\d{1,18})\.(\d{1,18})\.(\d{1,18})\.a(\d{1,18})\.s(-?\d{1,9})\.gz")
_STORED_LINE = re.compile(r"(\d{1,11}\.\d+) (.*)", re.DOTALL)

T = TypeVar("T")


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A job as its first pod last saw it. Times are Unix seconds."""

    namespace: str
    name: str
    uid: str
    created: float
    updated: float
    """The last time at which the job was known to exist."""
    command: tuple[str, ...] = ()
    """The redacted command, which is empty for the built-in trainer."""
    image: str | None = None
    owner: str | None = None
    nodes: int = 1
    ranks_per_node: int = 1
    accelerator: str = ""
    spec: dict[str, Any] = {}
    """The redacted spec, with hashes in place of the values of variables."""
    attempt: int = 0
    """The number of the last attempt."""
    step: int | None = None
    approximate_step: bool = False
    from_log: tuple[str, ...] = ()
    """This and `approximate_step` have the meaning that they have in the job's status."""
    state: str | None = None
    """Complete, Failed, Suspending or Suspended. None means unknown, as for a job that was deleted while it ran."""
    reason: str | None = None
    message: str | None = None

    @property
    def final_state(self) -> str | None:
        """The state to show once the job is gone. The pods of a stopped job exit while it is still Suspending."""
        return "Suspended" if self.state == "Suspending" else self.state


@dataclass(frozen=True, order=True)
class Segment:
    """Identifies consecutive log lines of one container that belong to the same attempt and slot."""

    job_uid: str
    incarnation: int
    start: Position
    attempt: int
    slot: int

    @property
    def name(self) -> str:
        boot, number = self.start
        return f"{self.job_uid}/p{self.incarnation}.{boot}.{number:09d}.a{self.attempt}.s{self.slot}.gz"


class _DroppedPeriod(msgspec.Struct, frozen=True):
    since: float
    until: float


class RunArchive:
    """Reads and writes the archive below a run's prefix. All methods raise StoreError."""

    def __init__(self, store: Store, prefix: str, last_job: RunSummary | None = None) -> None:
        """With `last_job`, the curves and the log are those that this job has left, without what later jobs added."""
        self._store = store
        self._last_job = last_job
        self._prefix = f"{prefix}/archive"
        self._starts = f"{prefix}/starts/"

    # --- Earlier runs ---

    def has_completed(self, job_uid: str) -> bool:
        summary = self._read(f"{self._prefix}/jobs/{job_uid}.json", RunSummary)
        return summary is not None and summary.state == "Complete"

    def put_run_start(self, attempt: int) -> None:
        self._store.put(f"{self._starts}{attempt}", b"Lower attempts belong to earlier runs.\n")

    def read_run_start(self) -> int:
        """Return the first attempt of the current run, or 0 if no other run precedes it."""
        last = self._last_job
        return max((start for start in self.list_run_starts() if last is None or start <= last.attempt), default=0)

    def list_run_starts(self) -> list[int]:
        names = (entry.key.removeprefix(self._starts) for entry in self._store.list(self._starts))
        return [int(name) for name in names if re.fullmatch(r"[0-9]{1,18}", name)]

    def list_earlier_jobs(self) -> set[str]:
        """Return the UIDs of the jobs that belong to the runs before the current one."""
        start = self.read_run_start()
        if not start:
            return set()
        return {summary.uid for summary in self.list_summaries() if summary.attempt < start}

    def _list_job_objects(self, directory: str) -> list[ObjectInfo]:
        """Return the objects whose key has the UID of a job after `directory`, up to those of `last_job`."""
        if self._last_job is None:
            return self._store.list(directory)
        last = _get_order(self._last_job)
        uids = [summary.uid for summary in self.list_summaries() if _get_order(summary) <= last]
        prefixes = tuple(f"{directory}{uid}{end}" for uid in {*uids, self._last_job.uid} for end in "./")
        return [entry for entry in self._store.list(directory) if entry.key.startswith(prefixes)]

    # --- Summaries and curves ---

    def list_summaries(self) -> list[RunSummary]:
        """Return the jobs that have used the run. The last one has the highest attempt."""
        summaries = (self._read(entry.key, RunSummary) for entry in self._store.list(f"{self._prefix}/jobs/"))
        return sorted(filter(None, summaries), key=_get_order)

    def read_summary(self) -> RunSummary | None:
        """Return the job that last trained the run, or None if the run has no archive."""
        return next(reversed(self.list_summaries()), None)

    def put_summary(self, summary: RunSummary) -> None:
        self._store.put(f"{self._prefix}/jobs/{summary.uid}.json", msgspec.json.encode(summary))

    def read_history(self) -> History:
        """Return the curves of all jobs of the current run. They have no GPU samples, because no pod sees all GPUs."""
        earlier = {f"{self._prefix}/history/{uid}.json.gz" for uid in self.list_earlier_jobs()}
        entries = self._list_job_objects(f"{self._prefix}/history/")
        histories = (self._read(entry.key, History) for entry in entries if entry.key not in earlier)
        with_samples = [history for history in histories if history is not None and history.samples]
        return reduce(extend_history, sorted(with_samples, key=lambda history: history.samples[0].time), History())

    def extend_history(self, job_uid: str, new: History) -> None:
        """Append to the curves of a job. The call can be repeated."""
        key = f"{self._prefix}/history/{job_uid}.json.gz"
        history = extend_history(self._read(key, History) or History(), new)
        self._store.put(key, gzip.compress(msgspec.json.encode(history), 6))

    def _read(self, key: str, model: type[T]) -> T | None:
        try:
            data, _ = self._store.get(key)
            if key.endswith(".gz"):
                data = _decompress(data)
            return msgspec.json.decode(data, type=model)
        except (ObjectNotFoundError, ValueError, zlib.error, msgspec.DecodeError, RecursionError):
            return None

    # --- The log ---

    def put_segment(self, segment: Segment, lines: Iterable[tuple[float, bytes]]) -> None:
        """Write or replace a segment. Each line is its Unix time and its redacted text, which has no newline."""
        data = b"".join(b"%.6f %s\n" % line for line in lines)
        self._store.put(f"{self._prefix}/log/{segment.name}", gzip.compress(data, 6))

    def list_segments(self, job_uid: str | None = None) -> list[Segment]:
        """Return the segments of one job or of all jobs, sorted by pod and position."""
        root = f"{self._prefix}/log/"
        segments = []
        for entry in self._list_job_objects(root) if job_uid is None else self._store.list(f"{root}{job_uid}/"):
            if match := _SEGMENT.fullmatch(entry.key.removeprefix(root)):
                incarnation, boot, number, attempt, slot = map(int, match.groups()[1:])
                segments.append(Segment(match[1], incarnation, Position(boot, number), attempt, slot))
        return sorted(segments)

    def read_segment(self, segment: Segment) -> list[LogLine]:
        """Return the lines of a segment. A deleted or damaged one has none."""
        lines: list[LogLine] = []
        with suppress(ObjectNotFoundError, zlib.error):
            text = _decompress(self._store.get(f"{self._prefix}/log/{segment.name}")[0]).decode(errors="replace")
            for index, stored in enumerate(text.split("\n")):
                if match := _STORED_LINE.fullmatch(stored):
                    position = Position(segment.start.boot, segment.start.number + index)
                    lines.append(parse_line(match[2], float(match[1]), segment.attempt, segment.slot, position))
        return lines

    def read_pod_log(self, segments: Sequence[Segment], is_wanted: Callable[[Segment], bool]) -> Iterator[LogLine]:
        """Yield the lines of the wanted ones among all `segments` of a pod, with a notice wherever lines are
        missing."""
        for boot, of_container in groupby(segments, lambda segment: segment.start.boot):
            expected: int | None = 0
            for segment in of_container:
                if not is_wanted(segment):
                    expected = None
                elif lines := self.read_segment(segment):
                    if expected is not None and segment.start.number > expected:
                        missing = format_count(segment.start.number - expected, "line")
                        text = f"The store lacks {missing} here, because of its size limit or an outage."
                        position = Position(boot, segment.start.number - 1)
                        yield LogLine(lines[0].time, segment.attempt, segment.slot, None, text, position, True)
                    yield from lines
                    expected = segment.start.number + len(lines)

    def list_notices(self) -> list[LogLine]:
        """Return a notice if the size limit has removed a part of the log. That part may include whole pods."""
        period = self._read(f"{self._prefix}/dropped.json", _DroppedPeriod)
        if period is None:
            return []
        text = (
            f"The log reached its limit of {MAX_LOG_BYTES // 1024**3} GiB or {MAX_SEGMENTS} objects, so lines"
            f" of the next {(period.until - period.since) / 60:.0f} minutes were deleted. Those of rank 0 and of failed"
            " ranks are deleted last."
        )
        return [LogLine(period.since, None, None, None, text, is_notice=True)]

    def add_failed_pods(self, pods: Iterable[tuple[int, int]]) -> None:
        """Record the attempt and the slot of pods in which a failure began. The call can be repeated."""
        recorded = sorted({*self._read_failed_pods(), *pods})
        self._store.put(f"{self._prefix}/failed.json", msgspec.json.encode(recorded[-MAX_FAILED_PODS:]))

    def _read_failed_pods(self) -> set[tuple[int, int]]:
        return self._read(f"{self._prefix}/failed.json", set[tuple[int, int]]) or set()

    def trim_log(self) -> None:
        """Delete a part of the run's log if it exceeds a limit."""
        segments = self._store.list(f"{self._prefix}/log/")
        excess = select_excess(segments, MAX_LOG_BYTES, MAX_SEGMENTS, self._read_failed_pods())
        if not excess:
            return
        key = f"{self._prefix}/dropped.json"
        times = [entry.modified.timestamp() for entry in excess]
        if earlier := self._read(key, _DroppedPeriod):
            times += [earlier.since, earlier.until]
        for entry in excess:  # This comes first, because a full store accepts no writes.
            self._store.delete(entry.key)
        self._store.put(key, msgspec.json.encode(_DroppedPeriod(min(times), max(times))))


def _get_order(summary: RunSummary) -> tuple[int, float]:
    return summary.attempt, summary.created


def select_excess(
    objects: Sequence[ObjectInfo], max_bytes: int, max_count: int, failed_pods: Collection[tuple[int, int]] = ()
) -> list[ObjectInfo]:
    """Return the segments to delete: first those of ordinary pods, then of the pod with rank 0, then of failed pods.

    Each of the three groups may keep a quarter of each limit. Otherwise a talkative rank 0 would displace the newest
    lines of a pod that is about to fail. `failed_pods` has pairs of an attempt and a slot.
    """
    ordinary = list[ObjectInfo]()
    first = list[ObjectInfo]()
    failed = list[ObjectInfo]()
    for entry in objects:
        match = _SEGMENT.search(entry.key)
        if match and (int(match[5]), int(match[6])) in failed_pods:
            failed.append(entry)
        elif match and int(match[6]) == 0:
            first.append(entry)
        else:
            ordinary.append(entry)
    excess: list[ObjectInfo] = []
    total_bytes = _sum_bytes(objects)
    for group in (ordinary, first, failed):
        free_bytes = max_bytes - (total_bytes - _sum_bytes(group))
        free_count = max_count - (len(objects) - len(excess) - len(group))
        middle = _select_middle(group, max(free_bytes, max_bytes // 4), max(free_count, max_count // 4))
        excess += middle
        total_bytes -= _sum_bytes(middle)
    return excess


def _sum_bytes(objects: Iterable[ObjectInfo]) -> int:
    return sum(entry.size_bytes for entry in objects)


def _select_middle(objects: Sequence[ObjectInfo], max_bytes: int, max_count: int) -> list[ObjectInfo]:
    """Return the objects beyond the limits.

    The oldest ones may use a quarter of each limit, and the newest ones the rest.
    """
    by_age = sorted(objects, key=lambda entry: (entry.modified, entry.key))
    start = head_bytes = 0
    while start < min(len(by_age), max_count // 4) and head_bytes + by_age[start].size_bytes <= max_bytes // 4:
        head_bytes += by_age[start].size_bytes
        start += 1
    end = start
    total_bytes = _sum_bytes(by_age)
    while total_bytes > max_bytes or len(by_age) - (end - start) > max_count:
        total_bytes -= by_age[end].size_bytes
        end += 1
    return by_age[start:end]


def list_runs(store: Store, path: str) -> dict[str, list[RunSummary]]:
    """Return the jobs of each archived run directly below `path`, such as `<store path>/<namespace>`, by its prefix.

    All directories are read, because their names do not tell which are the newest. Raises StoreError.
    """
    root = f"{path.strip('/')}/".lstrip("/")
    prefixes = [f"{root}{name}" for name in store.list_directories(root)]
    runs = run_concurrently(lambda prefix: RunArchive(store, prefix).list_summaries(), prefixes, MAX_CONCURRENCY)
    return {prefix: jobs for prefix, jobs in zip(prefixes, runs, strict=True) if jobs}


def _decompress(data: bytes) -> bytes:
    return zlib.decompressobj(wbits=31).decompress(data, MAX_DECODED_BYTES)
