"""The recorder buffers what it observes about each job and writes it to the job's DeepSeekJobRecords.

One task writes all records within a fixed budget. With more jobs, each record is written less often. Recovery never
waits for the recorder.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Protocol, TypeVar

import msgspec

from ciuic_api import history, records
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.records import AttemptStart, Commit, Failures, GpuSample, History, Incident, RecordKind, Sample
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.wire.messages import Report
from ciuic_operator.connections.errors import Invalid, KubeError, LeaseLost, NotFound
from ciuic_operator.model.status import parse_time
from ciuic_operator.model.world import Agent, World, get_counting_origin

from . import incidents
from .ranks import build_rank_table

log = logging.getLogger(__name__)

WRITES_PER_SECOND = 8.0
BYTES_PER_SECOND = 128 * 1024
"""These limits apply to the records of all jobs together."""
INTERVAL_SECONDS = 5.0
RECORD_BYTES_PER_SECOND = 4 * 1024
"""A record that is too large to be written every INTERVAL_SECONDS at this rate is written less often."""
URGENT_INTERVAL_SECONDS = 1.0
"""Records are written this soon after a failure, a stall or a change of state."""
RETRY_SECONDS = 15.0
GPU_SAMPLE_SECONDS = 10.0
MAX_BUFFERED_SAMPLES = 72
RECORDED_PARTS = (RecordKind.RANKS, RecordKind.HISTORY, RecordKind.FAILURES)
IDLE_STATES = (*TERMINAL, State.SUSPENDED)

T = TypeVar("T")


class RecordStore(Protocol):
    """The API server, or the directory of a local run."""

    async def get_record(self, namespace: str, name: str) -> dict[str, Any]: ...

    async def apply_record(self, body: dict[str, Any]) -> None: ...


@dataclass
class _Schedule:
    """Says when one record of a job needs to be written. Times are Unix seconds."""

    changed: bool = False
    urgent: bool = False
    written_at: float = 0.0
    interval_seconds: float = INTERVAL_SECONDS
    retry_at: float = 0.0

    @property
    def due_at(self) -> float:
        interval_seconds = URGENT_INTERVAL_SECONDS if self.urgent else self.interval_seconds
        return max(self.retry_at, self.written_at + interval_seconds)


@dataclass
class _Buffer:
    """The data of one job that has not been written yet."""

    world: World
    """The last observation. It has no agents while the job is active, because their current reports are used
    instead."""
    samples: list[Sample] = field(default_factory=list)
    gpus: list[GpuSample] = field(default_factory=list)
    attempts: list[AttemptStart] = field(default_factory=list)
    checkpoints: list[Commit] = field(default_factory=list)
    incidents: dict[int, Incident] = field(default_factory=dict)
    sampler: history.Sampler = field(default_factory=history.Sampler)
    gpus_sampled_at: float = 0.0
    is_retired: bool = False
    seen_incidents: list[tuple[Incident, int]] = field(default_factory=list)
    """The incidents in the last observed status, each with the number of pods that reported diagnostics for it."""
    schedules: dict[RecordKind, _Schedule] = field(
        default_factory=lambda: {part: _Schedule() for part in RECORDED_PARTS}
    )

    @property
    def has_changes(self) -> bool:
        return any(schedule.changed for schedule in self.schedules.values())

    def mark_changed(self, part: RecordKind, urgent: bool = False) -> None:
        schedule = self.schedules[part]
        schedule.changed = True
        schedule.urgent = schedule.urgent or urgent


class Recorder:
    def __init__(
        self, store: RecordStore, agents: Callable[[str], Mapping[str, Agent]], now: Callable[[], datetime]
    ) -> None:
        self._store = store
        self._agents = agents
        self._now = now
        self._buffers: dict[str, _Buffer] = {}
        self._prefer_urgent = False
        self._errors = OnceLogger(log)

    # ---- buffering

    def add_metrics(self, job_uid: str, report: Report) -> None:
        """Buffer the training metrics in a report if they have changed."""
        buffer = self._buffers.get(job_uid)
        if buffer is None or report.attempt < buffer.world.job.status.attempt:
            return
        samples = buffer.sampler.sample(self._now().timestamp(), report, get_counting_origin(buffer.world.job.status))
        if not samples:
            return
        buffer.samples += samples
        if len(buffer.samples) > MAX_BUFFERED_SAMPLES:
            buffer.samples = history.downsample(buffer.samples, MAX_BUFFERED_SAMPLES)
        buffer.mark_changed(RecordKind.HISTORY)

    def observe(self, world: World, status: JobStatus) -> None:
        """Buffer the changes of a job after a reconcile pass. `status` is the result of that pass."""
        try:
            self._observe(world, status)
        except Exception as error:  # noqa: BLE001 - a bug here must not make the reconcile loop back off
            self._errors.log(f"cannot record job {world.job.namespace}/{world.job.name}: {error!r}", bug=error)

    def forget(self, job_uid: str) -> None:
        self._buffers.pop(job_uid, None)

    def retire(self, job_uid: str) -> None:
        """Forget a finished job as soon as its records are written."""
        if (buffer := self._buffers.get(job_uid)) is not None:
            buffer.is_retired = True
            if not buffer.has_changes:
                self.forget(job_uid)

    def _observe(self, world: World, status: JobStatus) -> None:
        buffer = self._buffers.get(world.job.uid)
        is_idle = status.state in IDLE_STATES
        before = world.job.status if buffer is None else buffer.world.job.status
        if is_idle and before.state in IDLE_STATES:
            if buffer is not None:  # Diagnostics can arrive after the job has failed.
                self._buffer_incidents(buffer, world, status)
            return
        job = replace(world.job, status=status)
        retained = World(now=world.now, job=job, pods=world.pods, agents=dict(world.agents) if is_idle else {})
        if buffer is None:
            buffer = self._buffers[job.uid] = _Buffer(retained)
            if 0 in world.reports:  # This may be the last report of a job that finished while the operator was down.
                self.add_metrics(job.uid, world.reports[0])
        buffer.world = retained
        buffer.is_retired = False
        urgent = (before.state, before.reason) != (status.state, status.reason)
        if status.attempt and (world.slot_agents or not (is_idle or world.reconnecting)):
            buffer.mark_changed(RecordKind.RANKS, urgent)
        self._buffer_events(buffer, world, before, status)
        if urgent and buffer.schedules[RecordKind.HISTORY].changed:
            buffer.mark_changed(RecordKind.HISTORY, urgent)
        self._buffer_incidents(buffer, world, status)

    def _buffer_events(self, buffer: _Buffer, world: World, before: JobStatus, status: JobStatus) -> None:
        now = world.now.timestamp()
        if status.ranks_started and (not before.ranks_started or before.attempt != status.attempt):
            start = AttemptStart(status.attempt, round(now, 2), status.restored_step)
            buffer.attempts = [*buffer.attempts, start][-history.MAX_ATTEMPTS :]
            buffer.mark_changed(RecordKind.HISTORY)
        if (committed := status.last_committed) is not None and committed != before.last_committed:
            commit = Commit(parse_time(committed.at).timestamp(), committed.attempt, committed.trained_step)
            buffer.checkpoints = history.thin_commits([*buffer.checkpoints, commit])
            buffer.mark_changed(RecordKind.HISTORY)
        if status.ranks_started and now - buffer.gpus_sampled_at >= GPU_SAMPLE_SECONDS:
            buffer.gpus_sampled_at = now
            if (sample := history.build_gpu_sample(now, status.attempt, world.reports.values())) is not None:
                buffer.gpus = history.downsample([*buffer.gpus, sample], MAX_BUFFERED_SAMPLES)
                buffer.mark_changed(RecordKind.HISTORY)

    def _buffer_incidents(self, buffer: _Buffer, world: World, status: JobStatus) -> None:
        seen = []
        for incident in incidents.list_incidents(status):
            bundles = incidents.select_diagnostics(incident, status.diagnostics_request_id, world.agents.values())
            seen.append((incident, len(bundles)))
            if seen[-1] in buffer.seen_incidents:
                continue
            if bundles:
                evidence = incidents.build_evidence(bundles, incident.rank, world.ranks_per_pod)
                incident = msgspec.structs.replace(incident, evidence=evidence)
            pending = incidents.extend_failures(Failures(tuple(buffer.incidents.values())), [incident])
            buffer.incidents = {each.attempt: each for each in pending.incidents}
            buffer.mark_changed(RecordKind.FAILURES, urgent=True)
        buffer.seen_incidents = seen

    # ---- writing

    async def run(self) -> None:
        while True:
            delay_seconds = await self.write_next()
            await asyncio.sleep(delay_seconds)

    async def write_next(self) -> float:
        """Write one record if any is due, and return the seconds to wait before the next call."""
        now = self._now().timestamp()
        due = [(buffer, part) for buffer, part in self._list_changed() if buffer.schedules[part].due_at <= now]
        if not due:
            return 1 / WRITES_PER_SECOND
        # Urgent records get every other turn, so jobs in a crash loop cannot starve the others.
        self._prefer_urgent = not self._prefer_urgent
        urgent = [(buffer, part) for buffer, part in due if self._prefer_urgent and buffer.schedules[part].urgent]
        buffer, part = min(urgent or due, key=lambda entry: entry[0].schedules[entry[1]].due_at)
        return max(1 / WRITES_PER_SECOND, await self._try_write(buffer, part) / BYTES_PER_SECOND)

    async def flush(self, seconds: float) -> None:
        """Write the buffered history and failures for up to `seconds`, regardless of the budget."""
        changed = [(buffer, part) for buffer, part in self._list_changed() if part is not RecordKind.RANKS]
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for buffer, part in sorted(changed, key=lambda entry: entry[1] is not RecordKind.FAILURES):
                    await self._try_write(buffer, part)

    def _list_changed(self) -> list[tuple[_Buffer, RecordKind]]:
        return [
            (buffer, part)
            for buffer in self._buffers.values()
            for part, schedule in buffer.schedules.items()
            if schedule.changed
        ]

    async def _try_write(self, buffer: _Buffer, part: RecordKind) -> int:
        """Write a record and return its size in bytes. After an error, the data stays buffered for a later attempt."""
        job = buffer.world.job
        schedule = buffer.schedules[part]
        size = 0
        schedule.changed = schedule.urgent = False
        write = {
            RecordKind.RANKS: self._write_ranks,
            RecordKind.HISTORY: self._write_history,
            RecordKind.FAILURES: self._write_failures,
        }
        try:
            size = await write[part](buffer)
        except asyncio.CancelledError:
            schedule.changed = True
            raise
        except (KubeError, LeaseLost) as error:
            schedule.changed = not isinstance(error, Invalid)
            schedule.retry_at = self._now().timestamp() + RETRY_SECONDS
            detail = getattr(error, "server_message", "") or type(error).__name__
            self._errors.log(f"cannot write a {records.RECORD_KIND}, so the dashboard may be out of date: {detail}")
        except Exception as error:  # noqa: BLE001 - a bug triggered by one job must not stop the operator
            self._errors.log(f"cannot record job {job.namespace}/{job.name}: {error!r}", bug=error)
        schedule.written_at = self._now().timestamp()
        schedule.interval_seconds = max(INTERVAL_SECONDS, size / RECORD_BYTES_PER_SECOND)
        if buffer.world.job.status.state in IDLE_STATES and not buffer.has_changes:
            buffer.world = World(now=buffer.world.now, job=buffer.world.job)  # Release the pods and reports.
            if buffer.is_retired:
                self.forget(job.uid)
        return size

    async def _write_ranks(self, buffer: _Buffer) -> int:
        world = buffer.world
        if world.job.status.state not in IDLE_STATES:
            world = replace(world, now=self._now(), agents=self._agents(world.job.uid))
        table = build_rank_table(world)
        if world.job.status.state in IDLE_STATES and not any(pod.ranks for pod in table.pods):
            return 0  # The previous table shows how the job ended.
        return await self._apply(buffer, RecordKind.RANKS, table)

    async def _write_history(self, buffer: _Buffer) -> int:
        stored = await self._read(buffer, RecordKind.HISTORY, History) or History()
        new = History(tuple(buffer.samples), tuple(buffer.gpus), tuple(buffer.attempts), tuple(buffer.checkpoints))
        size = await self._apply(buffer, RecordKind.HISTORY, history.extend_history(stored, new))
        # More data may have arrived during the write.
        buffer.samples = [each for each in buffer.samples if not new.samples or each.time > new.samples[-1].time]
        buffer.gpus = [each for each in buffer.gpus if not new.gpus or each.time > new.gpus[-1].time]
        buffer.attempts = [each for each in buffer.attempts if each not in new.attempts]
        buffer.checkpoints = [each for each in buffer.checkpoints if each not in new.checkpoints]
        return size

    async def _write_failures(self, buffer: _Buffer) -> int:
        stored = await self._read(buffer, RecordKind.FAILURES, Failures) or Failures()
        new = list(buffer.incidents.values())
        size = await self._apply(buffer, RecordKind.FAILURES, incidents.extend_failures(stored, new))
        buffer.incidents = {attempt: each for attempt, each in buffer.incidents.items() if each not in new}
        return size

    async def _read(self, buffer: _Buffer, part: RecordKind, model: type[T]) -> T | None:
        job = buffer.world.job
        try:
            body = await self._store.get_record(job.namespace, records.record_name(job.name, part))
        except NotFound:
            return None
        return records.parse_record(body, job.uid, model)

    async def _apply(self, buffer: _Buffer, part: RecordKind, content: msgspec.Struct) -> int:
        job = buffer.world.job
        body = records.build_record(job.namespace, job.name, job.uid, part, content)
        if len(body["data"]) > records.MAX_DATA_CHARACTERS:
            self._errors.log(f"record {job.namespace}/{body['metadata']['name']} is too large and is not written")
        else:
            await self._store.apply_record(body)
        return len(body["data"])
