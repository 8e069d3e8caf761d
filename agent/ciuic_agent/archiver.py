"""Writes this pod's part of the run's archive in a background thread. `ciuic_store.run_archive` describes the objects.

Every pod stores its log. The pod that reports metrics also stores the curves, and slot 0 stores the job's summary and
keeps the log within its limit. The operator has no access to the store, so all of this is derived from directives and
reports.

The archive never delays training. While the store is unavailable, lines wait in a bounded backlog and samples are
merged. Data is written every few seconds, immediately when the pod's state changes, and once more before the agent
exits. A pod that is lost with its node therefore loses only its last seconds.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from ciuic_agent.log import Backlog, Entry
from ciuic_agent.threads import Worker
from ciuic_api import history
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.names import SPARE
from ciuic_api.records import AttemptStart, Commit, History
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import AgentState, Directive, Report
from ciuic_store.backends.base import Store, StoreError, StoreRejectedError
from ciuic_store.backends.factory import open_store
from ciuic_store.redaction import redact, redact_document
from ciuic_store.run_archive import SEGMENT_BYTES, RunArchive, RunSummary, Segment

logger = logging.getLogger(__name__)

INTERVAL_SECONDS = 5.0
WRITES_PER_SECOND = 20
"""The pods of a large job write less often, so that together they stay near this rate."""
HISTORY_SECONDS = 15.0
SUMMARY_SECONDS = 60.0
"""The summary is refreshed at this interval, so that it shows how long a deleted job has run."""
TRIM_SECONDS = 300.0
MAX_PENDING_SAMPLES = 600


class _Figures(NamedTuple):
    """The fields of a summary that describe the progress."""

    step: int | None = None
    approximate_step: bool = False
    from_log: tuple[str, ...] = ()


def _read_figures(report: Report, origin: int) -> _Figures:
    """Return the step that the job's status shows for a report, and which figures are approximate."""
    metrics = report.metrics
    has_loss = metrics is not None and metrics.loss is not None
    from_log: tuple[str, ...]
    if metrics is not None and not metrics.is_step_from_log:
        is_counted = any(rank.relative_step for rank in report.ranks)
        from_log = ("Loss",) if report.logged_losses and not has_loss else ()
        return _Figures(history.shift_step(metrics, report, origin).step, is_counted, from_log)
    from_log = ("Loss",) if has_loss or report.logged_losses else ()
    named = [each.step for each in (*report.logged_losses, metrics) if each is not None and each.is_step_named]
    if named:
        return _Figures(named[-1], from_log=("Step", *from_log))
    return _Figures(from_log=from_log)


class Archiver:
    """`observe` is called on the event loop and does not block.

    Everything else that touches the store runs in the worker.
    """

    def __init__(self, config: AgentConfig, backlog: Backlog) -> None:
        self._config = config
        self._backlog = backlog
        self._worker = Worker("archive", self._write_until_stopped)
        backlog.on_filling = self._worker.wake
        self._errors = OnceLogger(logger)
        self._pending_link = config.archived_job.link if config.archived_job else None
        self._changed = threading.Condition()
        """Guards the flush counters and the pending curves."""
        self._requested_flushes = self._finished_flushes = 0
        self._is_exiting = False
        self._is_failing = False
        self._due_at: dict[Callable[[], None], float] = {}

        self._state: tuple[object, ...] = ()
        self._slot = SPARE
        self._summary: RunSummary | None = None
        self._stored_state: str | None = None
        self._failed_pods: tuple[tuple[int, int], ...] = ()
        self._stored_failed_pods: tuple[tuple[int, int], ...] = ()
        self._sampler = history.Sampler()
        self._figures = _Figures()
        self._pending = History()
        self._last_commit: object = None

        self._taken: deque[Entry] = deque()
        self._segment: Segment | None = None
        self._lines: list[tuple[float, bytes]] = []
        self._segment_bytes = self._stored_lines = 0

    def start(self) -> None:
        self._worker.start()

    @property
    def must_record_completion(self) -> bool:
        """Whether this pod may be the one that writes the summary, and the store does not have the state Complete
        yet."""
        return self._slot in (0, SPARE) and self._stored_state != "Complete"

    def flush(self, timeout_seconds: float) -> None:
        """Write everything before the agent exits. A store that is already failing gets only a fifth of the time."""
        self._is_exiting = True
        request = self._request_flush()
        with self._changed:
            if self._is_failing:
                timeout_seconds /= 5
            self._changed.wait_for(lambda: self._finished_flushes >= request, timeout_seconds)

    def _request_flush(self) -> int:
        with self._changed:
            self._requested_flushes += 1
            self._worker.wake()
            return self._requested_flushes

    # --- Observing ---

    def observe(self, directive: Directive, report: Report) -> None:
        """Record the metrics and the state in a report that the pod is about to send."""
        now = time.time()
        self._slot = directive.slot
        if (report.metrics is not None or report.logged_losses) and report.attempt == directive.attempt:
            self._record_metrics(directive, report, now)
        self._summary = self._summarize(directive, now) if directive.slot == 0 else None
        self._failed_pods = directive.failed_pods or self._failed_pods
        has_exited = report.state is AgentState.EXITED
        state = directive.slot, report.attempt, has_exited, report.terminating, directive.outcome
        if state != self._state:
            self._state = state
            self._request_flush()

    def _record_metrics(self, directive: Directive, report: Report, now: float) -> None:
        samples = self._sampler.sample(now, report, directive.step_origin)
        self._figures = _read_figures(report, directive.step_origin)
        committed = report.upload.committed
        is_new_commit = committed != self._last_commit
        self._last_commit = committed
        with self._changed:
            attempts = self._pending.attempts
            commits = self._pending.checkpoints
            if samples and report.attempt not in [start.attempt for start in attempts]:
                restored_step = directive.restore.checkpoint.step if directive.restore else None
                attempts += (AttemptStart(report.attempt, round(now, 2), restored_step),)
            if committed is not None and is_new_commit:
                step = report.script_steps.get(committed.step, committed.step)
                commits += (Commit(now, committed.attempt, step),)
            self._pending = History(
                samples=tuple(history.downsample([*self._pending.samples, *samples], MAX_PENDING_SAMPLES)),
                attempts=attempts[-history.MAX_ATTEMPTS :],
                checkpoints=commits[-history.MAX_CHECKPOINTS :],
            )

    def _summarize(self, directive: Directive, now: float) -> RunSummary:
        summary = replace(self._constant_summary, updated=round(now, 2), attempt=directive.attempt)
        summary = replace(summary, **self._figures._asdict())
        if outcome := directive.outcome:
            summary = replace(summary, state=outcome.state, reason=outcome.reason, message=redact(outcome.message))
        return summary

    @cached_property
    def _constant_summary(self) -> RunSummary:
        config = self._config
        job = self._config.archived_job
        assert job is not None
        spec = redact_document(job.spec)
        words = []
        for part in (spec.get("command", []), spec.get("args", [])):
            words += part if isinstance(part, list) else [part]  # A field that is too large is only a hash.
        return RunSummary(
            namespace=config.namespace,
            name=config.job,
            uid=config.job_uid,
            created=job.created,
            updated=job.created,
            command=tuple(words),
            image=spec.get("image"),
            owner=job.owner,
            nodes=config.nodes,
            ranks_per_node=config.ranks_per_node,
            accelerator=config.accelerator,
            spec=spec,
        )

    # --- Writing ---

    @cached_property
    def _store(self) -> Store:
        assert self._config.store is not None
        return open_store(self._config.store)

    @cached_property
    def _archive(self) -> RunArchive:
        assert self._config.store is not None
        return RunArchive(self._store, self._config.store.prefix)

    def _write_until_stopped(self) -> None:
        while not self._worker.stopping:
            if self._requested_flushes == self._finished_flushes:
                self._worker.sleep(max(INTERVAL_SECONDS, self._config.nodes / WRITES_PER_SECOND))
            requested = self._requested_flushes
            try:
                self._write(is_flush=requested != self._finished_flushes)
            finally:
                with self._changed:
                    self._finished_flushes = requested
                    self._changed.notify_all()

    def _write(self, *, is_flush: bool) -> None:
        if self._slot == SPARE and not self._is_exiting:
            return  # The first lines are stored with the slot that the pod gets.
        failure = None
        for write, interval_seconds, is_flushed in (
            (self._write_log, 0.0, True),
            (self._write_history, HISTORY_SECONDS, True),
            (self._write_summary, SUMMARY_SECONDS, True),
            (self._write_failed_pods, 0.0, True),
            (self._trim_log, TRIM_SECONDS, False),
        ):
            now = time.monotonic()
            if now >= self._due_at.setdefault(write, now + interval_seconds) or (is_flush and is_flushed):
                try:
                    write()
                    self._due_at[write] = now + interval_seconds
                except StoreError as error:
                    failure = error
                    if is_flushed:
                        self._due_at[write] = now  # The job may be waiting for this write.
        self._is_failing = failure is not None
        if failure is None:
            self._errors.reset("the log and the curves are being archived again")
        else:
            self._errors.log(f"cannot archive the log and the curves, retrying: {failure}", key="archive")

    def _write_log(self) -> None:
        self._store_taken()  # After a failure, this keeps further lines in the backlog, which is bounded.
        self._taken = self._backlog.take()
        self._store_taken()

    def _store_taken(self) -> None:
        while self._taken:
            entry = self._taken[0]
            slot = self._slot if entry.slot == SPARE else entry.slot
            if not self._continues_segment(entry, slot):
                self._put_segment()
                config = self._config
                self._segment = Segment(config.job_uid, config.incarnation, entry.position, entry.attempt, slot)
                self._lines = []
                self._segment_bytes = 0
                self._stored_lines = 0
            self._lines.append((entry.time, entry.text))
            self._segment_bytes += len(entry.text) + len("1766811727.123456 \n")
            self._taken.popleft()
        self._put_segment()

    def _continues_segment(self, entry: Entry, slot: int) -> bool:
        segment = self._segment
        if segment is None or self._segment_bytes >= SEGMENT_BYTES:
            return False
        next_number = segment.start.number + len(self._lines)
        return (segment.attempt, segment.slot, next_number) == (entry.attempt, slot, entry.position.number)

    def _put_segment(self) -> None:
        if self._segment is not None and len(self._lines) > self._stored_lines:
            self._archive.put_segment(self._segment, self._lines)
            self._stored_lines = len(self._lines)

    def _write_history(self) -> None:
        written = self._pending
        if not written.samples and not written.checkpoints:
            return
        self._archive.extend_history(self._config.job_uid, written)
        end = written.samples[-1].time if written.samples else 0.0
        with self._changed:  # More data may have arrived during the write.
            pending = self._pending
            attempts = self._pending.attempts
            if attempts == written.attempts:
                attempts = attempts[-1:]
            self._pending = History(
                samples=tuple(sample for sample in pending.samples if sample.time > end),
                attempts=attempts,
                checkpoints=tuple(commit for commit in pending.checkpoints if commit not in written.checkpoints),
            )

    def _write_summary(self) -> None:
        if (summary := self._summary) is not None:
            self._archive.put_summary(summary)
            self._write_link()
            self._stored_state = summary.state

    def _write_link(self) -> None:
        if self._pending_link is None:
            return
        assert self._config.store is not None
        try:
            self._store.put(self._pending_link, self._config.store.prefix.encode())
        except StoreRejectedError as error:  # The job's keys may cover only its own path.
            logger.warning("after this job is deleted, commands will need --store to find its run: %s", error)
        self._pending_link = None

    def _write_failed_pods(self) -> None:
        if (pods := self._failed_pods) != self._stored_failed_pods:
            self._archive.add_failed_pods(pods)
            self._stored_failed_pods = pods

    def _trim_log(self) -> None:
        if self._slot == 0 and not self._is_exiting:
            self._archive.trim_log()
