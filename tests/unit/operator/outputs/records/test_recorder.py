"""Tests the operator's records of curves, ranks and failures with an in-memory API server."""

import random
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, TypeVar

import pytest

from ciuic.protocol.phases import Phase
from ciuic_api import history, records
from ciuic_api.records import Failures, History, RankTable, RecordKind, Sample
from ciuic_api.status.job import Failure, JobStatus, State
from ciuic_api.wire.messages import Diagnostics, GpuUsage, Metrics, RankOutput, RankState, Report, Stack
from ciuic_operator.connections.errors import NotFound, Unavailable
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.model.world import World
from ciuic_operator.outputs.records.recorder import BYTES_PER_SECOND, WRITES_PER_SECOND, Recorder
from tests.support import builders as b

T = TypeVar("T")


@dataclass
class Harness(Kube):
    """A recorder with a virtual clock and a dictionary in place of the API server."""

    now: datetime = b.NOW
    objects: dict[str, dict[str, Any]] = field(default_factory=dict)
    worlds: dict[str, World] = field(default_factory=dict)
    written_bytes: list[int] = field(default_factory=list)
    is_down: bool = False

    def __post_init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        self.recorder = Recorder(self, lambda uid: self.worlds[uid].agents, lambda: self.now)

    async def get_record(self, namespace: str, name: str) -> dict[str, Any]:
        if name not in self.objects:
            raise NotFound(name)
        return self.objects[name]

    async def apply_record(self, body: dict[str, Any]) -> None:
        self.objects[body["metadata"]["name"]] = body
        self.written_bytes.append(len(body["data"]))
        if self.is_down:
            raise Unavailable("the response was lost")

    def observe(self, world: World, status: JobStatus | None = None) -> None:
        self.worlds[world.job.uid] = world
        self.recorder.observe(replace(world, now=self.now), status or world.job.status)

    async def run(self, seconds: float) -> None:
        end = self.now + timedelta(seconds=seconds)
        while self.now < end:
            self.now += timedelta(seconds=await self.recorder.write_next())

    async def train(self, steps: range) -> None:
        self.observe(running())
        for step in steps:
            for _ in range(2):  # Agents repeat their metrics until the next step.
                self.recorder.add_metrics(b.UID, b.training_report(0, metrics=Metrics(step=step, loss=1 / step)))
                await self.run(0.5)

    def read(self, part: RecordKind, model: type[T]) -> T:
        content = records.parse_record(self.objects[f"tiny.{part}"], b.UID, model)
        assert content is not None
        return content


def running(status: JobStatus | None = None, reports: dict[int, Report] | None = None) -> World:
    reports = {slot: b.training_report(slot) for slot in (0, 1)} if reports is None else reports
    return b.world(b.job(status or b.status()), b.PODS, reports)


def failure(reason: str, attempt: int = 1) -> Failure:
    return Failure(reason=reason, cause="It failed.", rank=1, slot=1, at="2026-11-30T12:00:00Z", attempt=attempt)


def with_diagnostics(slot: int, frame: str, request_id: int) -> Report:
    stacks = (Stack(rank=slot, frames=(frame,)),) if request_id else ()
    output = (RankOutput(rank=slot, lines=(f"last line of {slot}",)),)
    bundle = Diagnostics(attempt=1, request_id=request_id, stacks=stacks, output=output)
    return b.training_report(slot, diagnostics=bundle)


async def test_history_survives_lost_responses_and_an_operator_restart() -> None:
    harness = Harness()
    await harness.train(range(1, 11))
    harness.is_down = True
    await harness.train(range(11, 21))
    harness.is_down = False
    await harness.recorder.flush(1)
    harness.restart()
    await harness.train(range(21, 30))
    await harness.recorder.flush(1)
    harness.restart()
    harness.observe(running(reports={0: b.exited_report(0, 0, metrics=Metrics(step=30))}), b.status(State.COMPLETE))
    await harness.run(10)
    assert [sample.step for sample in harness.read(RecordKind.HISTORY, History).samples] == list(range(1, 31))


async def test_new_job_with_the_same_name_starts_with_an_empty_history() -> None:
    harness = Harness()
    old = History(samples=(Sample(time=1.0, step=999),))
    harness.objects["tiny.history"] = records.build_record("team", "tiny", "old-uid", RecordKind.HISTORY, old)
    await harness.train(range(1, 2))
    assert [sample.step for sample in harness.read(RecordKind.HISTORY, History).samples] == [1]


@pytest.mark.parametrize("steps_per_attempt", [7, 5000])
def test_long_history_is_bounded_and_keeps_spikes(steps_per_attempt: int) -> None:
    stored = History()
    noise = random.Random(0)
    for first in range(0, 20_000, 1000):
        samples = tuple(
            Sample(
                time=step + 1.0,
                attempt=step // steps_per_attempt,
                step=step,
                loss=50.0 if step == 4321 else history.round_metric(2 + noise.random()),
                nonfinite=step == 77,
            )
            for step in range(first, first + 1000)
        )
        stored = history.extend_history(stored, History(samples=samples))
        assert len(stored.samples) <= history.MAX_SAMPLES
    assert sum(sample.count for sample in stored.samples) == 20_000
    assert max(sample.count for sample in stored.samples) < 60, "the whole run has a similar resolution"
    assert max(sample.max_loss or 0 for sample in stored.samples) == 50.0
    assert sum(sample.nonfinite for sample in stored.samples) == 1
    assert stored.samples[-100:] == samples[-100:]


async def test_evidence_outlives_the_pods_and_the_operator() -> None:
    harness = Harness()
    status = b.restarting(failure_history=(failure("Hang"),), diagnostics_request_id=1)
    reports = {0: with_diagnostics(0, "all_reduce", 1), 1: with_diagnostics(1, "load_batch", 1)}
    harness.observe(running(reports=reports), status)
    await harness.run(3)
    for remaining in ({0: reports[0]}, {}):
        harness.restart()
        harness.observe(running(status, remaining))
        await harness.run(3)
    (incident,) = harness.read(RecordKind.FAILURES, Failures).incidents
    assert incident.evidence is not None
    assert [(group.ranks, group.frames) for group in incident.evidence.stacks] == [
        ((1,), ("load_batch",)),
        ((0,), ("all_reduce",)),
    ]
    assert incident.evidence.output[0].lines == ("last line of 1",)


async def test_failed_job_gets_late_output_but_not_the_stacks_of_an_earlier_stall() -> None:
    harness = Harness()
    status = b.status(State.FAILED, failure_history=(failure("RankFailed"),), diagnostics_request_id=1)
    reports = {0: with_diagnostics(0, "all_reduce", 1), 1: b.exited_report(1, 3)}
    harness.observe(running(reports=reports), status)
    await harness.run(3)
    harness.observe(running(status, reports | {1: with_diagnostics(1, "", 0)}))
    await harness.run(3)
    evidence = harness.read(RecordKind.FAILURES, Failures).incidents[0].evidence
    assert evidence is not None and not evidence.stacks and [entry.rank for entry in evidence.output] == [1]
    assert harness.read(RecordKind.RANKS, RankTable).pods[1].ranks[0].exit_code == 3


@pytest.mark.parametrize(
    ("reason", "failed_at", "stalls"),
    [("RankKilled", "11:58:00", ["11:50:00", "11:55:00"]), ("Hang", "11:54:00", ["11:50:00"])],
)
async def test_stalls_outlive_a_later_incident_of_their_attempt(reason, failed_at, stalls):
    harness = Harness()
    for time in ("11:50:00", "11:55:00"):
        stall = b.warning("NoProgress", time).model_copy(update={"since": f"2026-11-30T{time}Z"})
        harness.observe(running(b.status(warnings=(stall,))))
        await harness.run(3)
    entry = failure(reason).model_copy(update={"failed_at": f"2026-11-30T{failed_at}.000Z"})
    for _ in range(2):
        harness.restart()
        harness.observe(running(b.restarting(failure_history=(entry,))))
        await harness.run(3)
    (incident,) = harness.read(RecordKind.FAILURES, Failures).incidents
    assert incident.reason == reason and [stall.cause for stall in incident.earlier_stalls] == stalls


async def test_writes_stay_within_the_budget_and_reach_every_job() -> None:
    harness = Harness()
    world = running()
    worlds = [replace(world, job=replace(world.job, uid=f"{index}", name=f"job{index}")) for index in range(100)]
    for attempt in range(1, 61):
        for each in worlds[:10]:  # These jobs are in a crash loop, which makes their records urgent.
            harness.observe(each, b.restarting(attempt + 1, failure_history=(failure("RankFailed", attempt),)))
        for each in worlds[10:]:
            harness.observe(each)
        await harness.run(1)
    assert len(harness.written_bytes) <= 60 * WRITES_PER_SECOND
    assert {f"job{index}.ranks" for index in range(100)} <= set(harness.objects)


async def test_table_of_1024_ranks_is_small() -> None:
    noise = random.Random(0).randrange
    reports = {
        slot: b.training_report(
            slot,
            ranks=tuple(
                RankState(rank=8 * slot + index, phase=Phase.STEP, step=12_345, compute_seconds=1 + noise(99) / 1000)
                for index in range(8)
            ),
            gpus=tuple(
                GpuUsage(
                    busy_percent=90 + noise(10),
                    used_bytes=7 * 10**10 + noise(10**9),
                    temperature_celsius=60 + noise(15),
                    power_watts=600 + noise(100),
                    clock_mhz=1980 - 15 * noise(8),
                    busy_seconds=noise(10**6) / 7,
                )
                for _ in range(8)
            ),
        )
        for slot in range(128)
    }
    harness = Harness()
    harness.observe(b.world(b.job(b.status(), nodes=128, ranksPerNode=8), tuple(map(b.pod, range(128))), reports))
    await harness.run(1)
    assert sum(len(pod.ranks) for pod in harness.read(RecordKind.RANKS, RankTable).pods) == 1024
    assert max(harness.written_bytes) < BYTES_PER_SECOND / 8
    assert harness.read(RecordKind.HISTORY, History).gpus[0].summaries["min_busy_percent"] == 90
