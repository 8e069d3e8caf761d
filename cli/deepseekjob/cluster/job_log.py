"""One log for a whole job, joined from its live pods and from the archive in its store.

Pods have the newest lines, and need no access to the store. The store has the lines of deleted pods and those that the
kubelet has discarded. Opening it can take a temporary pod, so it is read only if the pods lack something.

Invariants:

- No line appears twice. Both sources give a line the same position (see `ciuic_api.pod_log`), and a cursor for each pod
  remembers what was delivered. Any source can therefore be read again after an interruption.
- The lines of one pod keep their order. Those of different pods are ordered by the clocks of their nodes, or as they
  arrive.
- A store that cannot be read gives a notice and not an error, so the live part of the log is always available.
"""

import heapq
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import dropwhile, groupby

from ciuic_api.names import JSON_RECORD_PREFIX
from ciuic_api.pod_log import LINES_PER_MARKER, LogLine, Position, has_position, parse_line, parse_marker
from ciuic_api.status.job import State
from ciuic_store.backends.base import Store
from ciuic_store.run_archive import RunArchive, Segment
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError

from .job_summary import JobSummary, PodSummary, has_ended, summarize_job
from .kube import Cluster, Json
from .location import RunLocation

POLL_SECONDS = 2.0
FAST_POLL_SECONDS = 0.25
FAST_POLLS = 240
"""A job without an open stream is polled faster this many times, so that its first line appears without delay."""
POD_STATUS_POLLS = 40
TAIL_FACTOR = 50
MAX_QUEUED_LINES = 1000
MAX_INCARNATIONS = 1_000_000
LINE_OVERHEAD_BYTES = 500
"""The approximate memory that a parsed line takes in addition to its text."""

StoreOpener = Callable[[Cluster, RunLocation], AbstractContextManager[Store]]
ArchiveOpener = Callable[[], AbstractContextManager[RunArchive]]
_Arrivals = queue.Queue[tuple[int, LogLine | ClientError | None]]
"""Carries the lines of each pod with its incarnation, and then the error that has ended the stream, or None."""


@dataclass(frozen=True, kw_only=True)
class LogFilter:
    """Selects log lines. None matches everything."""

    slots: frozenset[int] | None = None
    ranks: frozenset[int] | None = None
    attempt: int | None = None
    agent: bool = True
    """Whether the lines of the agents are included."""
    records: bool | None = False
    """If true, only structured JSON records are shown. If false, they are hidden."""

    @classmethod
    def of_rank(cls, rank: int, ranks_per_node: int, *, agent: bool = False) -> "LogFilter":
        return cls(slots=frozenset({rank // max(ranks_per_node, 1)}), ranks=frozenset({rank}), agent=agent)

    def includes_slot(self, slot: int) -> bool:
        return self.slots is None or slot in self.slots

    def includes_segment(self, segment: Segment) -> bool:
        return self.includes_slot(segment.slot) and self.attempt in (None, segment.attempt)

    def includes(self, line: LogLine) -> bool:
        if line.is_notice:
            return True
        if self.attempt not in (None, line.attempt):
            return False
        if line.rank is None:
            return self.agent and not self.records
        if self.ranks is not None and line.rank not in self.ranks:
            return False
        if self.records is not None and JSON_RECORD_PREFIX.match(line.text):
            return self.records and not line.is_unfinished
        return not self.records


def read_archived_log(archive: RunArchive, selection: LogFilter, tail: int | None = None) -> Iterator[LogLine]:
    """Yield the stored log of all jobs of the current run or of one attempt, or its last `tail` lines.

    Raises StoreError.
    """
    hidden = set[str]()
    if selection.attempt is None:
        hidden = archive.list_earlier_jobs()
    shown = (segment for segment in archive.list_segments() if segment.job_uid not in hidden)
    pods = groupby(shown, lambda segment: (segment.job_uid, segment.incarnation))
    logs = [_read_stored(archive, list(segments), selection, tail) for _, segments in pods]
    return _merge_pods([*logs, archive.list_notices()], selection, tail)


def read_container(
    cluster: Cluster, pod: PodSummary, tail: int | None, max_bytes: float, *, previous: bool = False
) -> list[LogLine]:
    """Return the last `tail` lines of a container, or as many as fit into `max_bytes` of memory. Raises ClientError."""
    texts = deque[str]()
    size_bytes = 0
    for text in cluster.log_lines(pod.name, previous=previous, tail=tail, timestamps=True):
        texts.append(text)
        size_bytes += len(text) + LINE_OVERHEAD_BYTES
        while size_bytes > max_bytes:
            size_bytes -= len(texts.popleft()) + LINE_OVERHEAD_BYTES
    marker = parse_marker(_split_time(texts[1])[1]) if len(texts) > 1 else None
    if marker and marker[0].number > 0:  # The first line may be only the end of a long one, without its prefix.
        texts.popleft()
    return list(_decode_finite(texts, pod.slot))


def make_notice(text: str) -> LogLine:
    return LogLine(time.time(), None, None, None, text, is_notice=True)


def build_archive_opener(
    cluster: Cluster, location: RunLocation | None, open_store: StoreOpener
) -> ArchiveOpener | None:
    if location is None:
        return None

    @contextmanager
    def open_archive() -> Iterator[RunArchive]:
        with open_store(cluster, location) as store:
            yield RunArchive(store, location.prefix)

    return open_archive


@dataclass
class _Cursor:
    """Remembers how much of one pod's log has been delivered."""

    position: Position = field(default=Position(0, -1))
    time: float = -math.inf
    is_complete: bool = False
    """Whether the last read of the pod has reached the end of its log."""

    def list_new(self, lines: Iterable[LogLine]) -> Iterator[LogLine]:
        """Yield the lines that were not delivered yet, and count them as delivered."""
        since = self.time  # Consecutive lines can have the same time.
        for line in lines:
            is_new = line.time > since if line.position is None else line.position > self.position
            if is_new:
                self.advance(line)
                yield line

    def advance(self, line: LogLine) -> None:
        self.position = line.position or self.position
        self.time = max(self.time, line.time)


class JobLog:
    """Reads the log of an existing job. `job` is the latest summary, or None once the job has been deleted."""

    def __init__(
        self,
        cluster: Cluster,
        job: Json,
        selection: LogFilter,
        open_archive: ArchiveOpener | None,
        max_container_bytes: float = math.inf,
    ) -> None:
        """The lines of a container that do not fit into `max_container_bytes` of memory are read from the store."""
        self._cluster = cluster
        self._body = job
        self._selection = selection
        self._open_archive = open_archive
        self._max_container_bytes = max_container_bytes
        self._cursors: dict[int, _Cursor] = {}
        self._last = summarize_job(job, cluster.list_pods(job))
        self.job: JobSummary | None = self._last
        self.problem: str | None = None
        """The text of the last notice that a source cannot be read."""

    # --- Reading what exists ---

    def read(self, tail: int | None = None) -> Iterator[LogLine]:
        """Yield the lines that exist now. Only the last state of a progress bar is included."""
        self._wait_for_pod_status()
        return self._catch_up(self._list_pods(), self._list_deleted(self._last.next_incarnation), tail)

    def _catch_up(self, pods: Sequence[PodSummary], deleted: set[int], tail: int | None = None) -> Iterator[LogLine]:
        """Yield the undelivered lines of some live pods, and of the deleted pods with the given incarnations."""
        live = {pod.incarnation: self._read_pod(pod, tail) for pod in pods}
        incomplete = {pod.incarnation for pod in pods if not self._is_whole(pod, live[pod.incarnation])}
        lacking = deleted | incomplete
        if self._covers_tail(pods, live.values(), tail):
            lacking.clear()
        for incarnation in deleted:
            self._get_cursor(incarnation).is_complete = True

        def join(stored: dict[int, Iterator[LogLine]], notices: list[LogLine]) -> Iterator[LogLine]:
            logs = [
                self._get_cursor(number).list_new(_join_sources(stored.get(number, ()), live.get(number, [])))
                for number in sorted({*live, *stored})
            ]
            return _merge_pods([*logs, notices], self._selection, tail)

        problem = "the job has no store; set checkpoint.path to keep the whole log"
        if lacking and self._open_archive is not None:
            try:
                with self._open_archive() as archive:
                    segments = archive.list_segments(self._body["metadata"]["uid"])
                    stored = {
                        number: _read_stored(archive, list(of_pod), self._selection, tail)
                        for number, of_pod in groupby(segments, lambda segment: segment.incarnation)
                        if number in lacking
                    }
                    notices = [] if self._has_delivered() else archive.list_notices()
                    yield from join(stored, notices)
                return
            except ClientError as error:
                problem = f"the store cannot be read: {error}"
        if lacking and self._last.attempt:
            self.problem = f"Old lines and those of deleted pods may be missing, because {problem}"
            yield make_notice(self.problem)
        yield from join({}, [])

    def _read_pod(self, pod: PodSummary, tail: int | None) -> list[LogLine]:
        if tail is not None:
            # Reading a whole log is slow, so first try a tail that probably has enough lines of the selected rank.
            lines = self._read_containers(pod, TAIL_FACTOR * tail + LINES_PER_MARKER + 1)
            if sum(map(self._selection.includes, lines)) >= tail:
                return lines
        return self._read_containers(pod, None)

    def _read_containers(self, pod: PodSummary, server_tail: int | None) -> list[LogLine]:
        """Read the log of the pod's previous container, if it has restarted, and then that of its current one."""
        lines: list[LogLine] = []
        for previous in (True, False):
            if previous and not pod.restarts:
                continue
            with _ignore_missing_log():
                lines += read_container(self._cluster, pod, server_tail, self._max_container_bytes, previous=previous)
        return lines

    def _is_whole(self, pod: PodSummary, lines: Sequence[LogLine]) -> bool:
        """Return whether `lines` continue what was delivered, up to the pod's current container and without a gap."""
        cursor = self._get_cursor(pod.incarnation)
        last = cursor.position
        positions = [line.position for line in lines if line.position is not None]
        if not lines:  # The container has just started, or the pod has just been deleted.
            return cursor.is_complete or self._last.attempt == 0 or (pod.running and self._last.state == State.PENDING)
        if len({position.boot for position in positions}) <= pod.restarts:
            return False
        for position in positions:
            expected = last.number + 1 if position.boot == last.boot else 0
            if position > last and position.number != expected:
                return False
            last = max(last, position)
        return True

    def _covers_tail(self, pods: Sequence[PodSummary], logs: Iterable[Sequence[LogLine]], tail: int | None) -> bool:
        """Return whether the live pods have the last `tail` lines, and these are newer than the pods that they
        replaced."""
        if not tail:
            return tail == 0
        times = sorted(line.time for lines in logs for line in lines if self._selection.includes(line))
        created = [datetime.fromisoformat(pod.created).timestamp() for pod in pods if pod.created]
        return len(times) >= tail and times[-tail] >= max(created, default=0.0)

    # --- Following ---

    def follow(
        self, tail: int | None = None, on_poll: Callable[[JobSummary], None] = lambda job: None
    ) -> Iterator[LogLine]:
        """Yield existing and new lines until the job has finished, or was stopped or deleted. Raises ClientError.

        `run` and `logs --follow` spend their time here. One thread for each pod puts its lines into a queue. This loop
        yields them, and reads the job every few seconds to learn of new pods and to call `on_poll`.
        """
        arrived: _Arrivals = queue.Queue(MAX_QUEUED_LINES)
        streams: set[int] = set()
        retry_at: dict[int, float] = {}
        fast_polls = 0
        on_poll(self._last)
        if not self._has_ended():
            yield from self._catch_up(self._list_pods(), self._list_replaced(), tail)
            tail = None
        while not self._has_ended():
            if deleted := self._list_replaced() - streams:
                yield from self._catch_up((), deleted)
            self._start_streams(arrived, streams, retry_at)
            seconds = POLL_SECONDS
            if not streams and fast_polls < FAST_POLLS:
                fast_polls += 1
                seconds = FAST_POLL_SECONDS
            yield from self._receive(arrived, streams, seconds)
            with suppress(ApiUnreachableError):
                self._poll()
                on_poll(self._last)
        # The agent keeps running after the job if it has uploads to finish or if the pod is kept for debugging.
        deadline = time.monotonic() + POLL_SECONDS
        while streams and (remaining_seconds := deadline - time.monotonic()) > 0:
            yield from self._receive(arrived, streams, remaining_seconds)
        self._wait_for_pod_status()
        yield from self._catch_up(self._list_pods(), self._list_deleted(self._last.next_incarnation), tail)

    def _start_streams(self, arrived: _Arrivals, streams: set[int], retry_at: dict[int, float]) -> None:
        """Start a thread for each pod that may have more lines, unless it has one or its last one has just failed."""
        for pod in self._list_pods():
            is_due = pod.incarnation not in streams and time.monotonic() >= retry_at.get(pod.incarnation, 0.0)
            if is_due and (pod.running or not self._get_cursor(pod.incarnation).is_complete):
                streams.add(pod.incarnation)
                retry_at[pod.incarnation] = time.monotonic() + POLL_SECONDS
                threading.Thread(target=self._stream, args=(pod, arrived), daemon=True).start()

    def _stream(self, pod: PodSummary, arrived: _Arrivals) -> None:
        """Pass on a pod's lines until its container exits. The stream starts at the beginning, which has a position."""
        error: ClientError | None = ApiUnreachableError("the log was interrupted")
        cursor = self._get_cursor(pod.incarnation)
        unread = _Cursor(cursor.position, cursor.time)  # Only the consumer knows what has been delivered.
        try:
            if pod.restarts:
                for line in unread.list_new(self._read_containers(pod, None)):
                    arrived.put((pod.incarnation, line))
            texts = self._cluster.log_lines(pod.name, follow=True, timestamps=True)
            for line in unread.list_new(_decode(texts, pod.slot)):
                arrived.put((pod.incarnation, line))
            error = None
        except ClientError as failure:
            error = failure
        finally:
            arrived.put((pod.incarnation, error))

    def _receive(self, arrived: _Arrivals, streams: set[int], seconds: float) -> Iterator[LogLine]:
        """Yield arriving lines for some time, or until a stream ends."""
        deadline = time.monotonic() + seconds
        while (remaining_seconds := deadline - time.monotonic()) > 0:
            try:
                incarnation, item = arrived.get(timeout=remaining_seconds)
            except queue.Empty:
                return
            cursor = self._get_cursor(incarnation)
            if not isinstance(item, LogLine):
                if isinstance(item, ApiRejectedError) and item.code in (401, 403):
                    raise item
                cursor.is_complete = item is None or (cursor.is_complete and isinstance(item, NotFoundError))
                streams.remove(incarnation)
                return
            cursor.advance(item)
            cursor.is_complete = False
            if self._selection.includes(item):
                yield item

    # --- The job and its pods ---

    def _poll(self) -> None:
        try:
            body = self._cluster.get_job(self._last.name)
        except NotFoundError:
            body = None
        if body is not None and body["metadata"]["uid"] == self._body["metadata"]["uid"]:
            self._body = body
            self.job = self._last = summarize_job(body, self._cluster.list_pods(body))
        else:
            self.job, self._last = None, summarize_job(self._body, self._cluster.list_pods(self._body))

    def _has_ended(self) -> bool:
        return self.job is None or has_ended(self._body, self.job)

    def _wait_for_pod_status(self) -> None:
        """Wait a bounded time until the status of the pods has caught up with the job.

        Agents report faster than kubelets. A short job can finish while its pods are still shown as initializing, and
        the kubelet refuses to serve logs until then.
        """
        for _ in range(POD_STATUS_POLLS):
            job = self._last
            has_output = job.attempt > 0 and (job.is_finished or job.state == State.RUNNING)
            scheduled_slots = {pod.slot for pod in job.pods if pod.node}
            if not has_output or scheduled_slots <= {pod.slot for pod in job.pods if pod.ready_to_log}:
                return
            time.sleep(2 * FAST_POLL_SECONDS)
            self._poll()

    def _list_pods(self) -> list[PodSummary]:
        """Return the selected pods that have a log."""
        for pod in self._last.pods:
            if not self._selection.includes_slot(pod.slot):
                self._get_cursor(pod.incarnation).is_complete = True
        return [pod for pod in self._last.pods if self._selection.includes_slot(pod.slot) and pod.ready_to_log]

    def _list_deleted(self, below: int) -> set[int]:
        """Return the incarnations of the pods that do not exist and whose log has not been read to its end."""
        existing = {pod.incarnation for pod in self._last.pods}
        complete = {number for number, cursor in self._cursors.items() if cursor.is_complete}
        return set(range(min(below, MAX_INCARNATIONS))) - existing - complete

    def _list_replaced(self) -> set[int]:
        """Return the deleted pods that are older than a started one. A newer pod may not have been created yet."""
        return self._list_deleted(max((pod.incarnation for pod in self._last.pods if pod.ready_to_log), default=0))

    def _get_cursor(self, incarnation: int) -> _Cursor:
        return self._cursors.setdefault(incarnation, _Cursor())

    def _has_delivered(self) -> bool:
        return any(cursor.time > -math.inf for cursor in self._cursors.values())


@contextmanager
def _ignore_missing_log() -> Iterator[None]:
    """Ignore that a pod or its previous container no longer exists, or that its node does not answer."""
    try:
        yield
    except NotFoundError:
        return
    except ApiRejectedError as error:
        if error.code in (401, 403):
            raise


def _split_time(text: str) -> tuple[float, str]:
    stamp, _, rest = text.partition(" ")
    try:
        return datetime.fromisoformat(stamp).timestamp(), rest
    except ValueError:  # The kubelet adds no time to its own error messages.
        return 0.0, text


def _decode(
    texts: Iterable[str], slot: int, position: Position | None = None, attempt: int | None = None
) -> Iterator[LogLine]:
    """Parse a container's log, which has the kubelet's timestamps.

    `position` is that of the first line, if it is known.
    """
    for at, text in map(_split_time, texts):
        if marker := parse_marker(text):
            position, attempt = marker
        elif position is None or not has_position(text):
            yield parse_line(text, at, attempt, slot, None)
        else:
            yield parse_line(text, at, attempt, slot, position)
            position = Position(position.boot, position.number + 1)


def _decode_finite(texts: Sequence[str], slot: int) -> Iterator[LogLine]:
    """Parse a log that may lack its beginning. The first marker also gives the positions of the lines before it."""
    preceding = 0
    for _, text in map(_split_time, texts):
        if marker := parse_marker(text):
            return _decode(texts, slot, Position(marker[0].boot, marker[0].number - preceding))
        preceding += has_position(text)
    return _decode(texts, slot)


def _read_stored(
    archive: RunArchive, segments: Sequence[Segment], selection: LogFilter, tail: int | None
) -> Iterator[LogLine]:
    """Yield the stored lines of one pod. With `tail`, older segments than those with that many lines are skipped."""
    wanted = [segment for segment in segments if selection.includes_segment(segment)]
    count = 1
    while tail is not None and count < len(wanted):
        lines = list(archive.read_pod_log(segments, set(wanted[-count:]).__contains__))
        if sum(selection.includes(line) and not line.is_unfinished for line in lines) >= tail:
            return iter(lines)
        count *= 4
    read = partial(archive.read_pod_log, segments, selection.includes_segment)
    return _read_in_turn(read) if selection.slots is not None else read()


def _read_in_turn(read: Callable[[], Iterator[LogLine]]) -> Iterator[LogLine]:
    """Yield the lines of a pod, but hold no segment in memory until the second line is needed.

    A merge begins with the first line of every pod, and a slot can have had hundreds of pods, one after the other.
    """
    if first := next(read(), None):
        yield first
        yield from dropwhile(lambda line: line == first, read())


def _join_sources(stored: Iterable[LogLine], live: Sequence[LogLine]) -> Iterator[LogLine]:
    """Merge the two logs of one pod by position. A line that both have appears twice, with the stored one first."""
    keyed = []
    position = None
    for line in live:
        position = line.position or position
        keyed.append((position or Position(0, 0), line))
    if position is None:
        # The kubelet has only a few lines after a rotation, so only the time can tell which are stored.
        end = -math.inf
        for line in stored:
            end = line.time
            yield line
        yield from (line for line in live if line.time > end)
        return
    known = {line.position for line in live}
    needed = ((line.position, line) for line in stored if not (line.is_notice and line.position in known))
    for _, line in heapq.merge(needed, keyed, key=lambda entry: entry[0] or ()):
        yield line


def _merge_pods(logs: Sequence[Iterable[LogLine]], selection: LogFilter, tail: int | None) -> Iterator[LogLine]:
    """Yield the selected lines of several pods in the order of their times, or only the last `tail` of them."""
    selected = [drop_replaced(filter(selection.includes, lines)) for lines in logs]
    merged = heapq.merge(*selected, key=lambda line: line.time)
    if tail is None:
        yield from merged
    else:
        yield from deque(merged, tail)


def drop_replaced(lines: Iterable[LogLine]) -> Iterator[LogLine]:
    """Leave out each state of an unfinished line of one pod that a later line of the same rank and attempt replaces."""
    unfinished: dict[int | None, LogLine] = {}
    attempt = None
    for line in lines:
        if line.attempt != attempt:
            yield from unfinished.values()
            unfinished = {}
            attempt = line.attempt
        unfinished.pop(line.rank, None)
        if line.is_unfinished:
            unfinished[line.rank] = line
        else:
            yield line
    yield from unfinished.values()
