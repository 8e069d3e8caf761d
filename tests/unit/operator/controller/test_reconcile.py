"""Tests for the reconcile loop's triggers, its error handling and the isolation between jobs."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator.connections import tenant_limits
from ciuic_operator.connections.errors import Conflict, LeaseLost, NotFound, Unavailable
from ciuic_operator.connections.tenant_limits import TenantLimits
from ciuic_operator.controller import reconcile
from ciuic_operator.controller.accepted_specs import AcceptedSpecs
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.observe import Observation
from ciuic_operator.controller.reconcile import Reconciler
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import Pod, World
from ciuic_operator.outputs import probes
from ciuic_operator.outputs.metrics import Metrics
from tests.support.builders import pod
from tests.support.kube_objects import job_body
from tools.processes.waiting import eventually

NOW = datetime(2026, 11, 30, tzinfo=UTC)


@dataclass
class Harness:
    pods: tuple[Pod, ...] = ()

    jobs: JobCache = field(default_factory=JobCache)
    metrics: Metrics = field(default_factory=Metrics)
    limits: TenantLimits = field(default_factory=TenantLimits)
    passes: list[str] = field(default_factory=list)
    """This lists the job UID of each reconcile pass, in order."""
    results: list[float | Exception] = field(default_factory=list)
    """The next executions return these delays or raise these errors. Later ones wait for a trigger."""
    live: dict[str, Any] | Exception | None = None
    """A direct read of the job returns or raises this."""
    executed: list[Plan] = field(default_factory=list)
    decide: Callable[[World], Reason] = lambda world: Reason.TRAINING
    hold: asyncio.Event | None = None
    """If present, this event blocks executions until it is set."""
    forgotten: list[str] = field(default_factory=list)
    reloaded: list[str] = field(default_factory=list)
    now: float = 0.0

    def __post_init__(self) -> None:
        observer = AsyncMock(observe=self.observe, observe_resources=self.observe)
        self.reconciler = Reconciler(
            jobs=self.jobs,
            observer=observer,
            plan=self.plan,
            executor=cast(Executor, self),
            specs=AcceptedSpecs(
                AsyncMock(list_classes=AsyncMock(return_value=[])), self.jobs, AsyncMock(return_value=None)
            ),
            metrics=self.metrics,
            limits=self.limits,
            read_job=self.read,
            forget=self.forgotten.append,
            reload=self.reloaded.append,
            clock=lambda: self.now,
        )

    async def observe(self, uid: str) -> Observation | None:
        parsed = self.jobs.get(uid)
        if parsed is None:
            return None
        return Observation(world=World(now=NOW, job=parsed.job, pods=self.pods), parsed=parsed)

    def plan(self, world: World) -> Plan:
        self.passes.append(world.job.uid)
        return Plan(reason=self.decide(world), message="m", status=world.job.status)

    async def execute(self, world: World, version: str, plan: Plan) -> float:
        self.executed.append(plan)
        if self.hold is not None:
            await self.hold.wait()
        result = self.results.pop(0) if self.results else 3600.0
        if isinstance(result, Exception):
            raise result
        return result

    async def read(self, namespace: str, name: str) -> dict[str, Any]:
        if isinstance(self.live, Exception):
            raise self.live
        assert self.live is not None
        return self.live

    async def expect_passes(self, times: int) -> None:
        await eventually(f"{times} passes", lambda: len(self.passes) >= times)
        await self.wait_until_idle()
        assert len(self.passes) == times, f"{len(self.passes)} passes"

    async def wait_until_idle(self) -> None:
        """Yield to the event loop until the reconcile loops are idle."""
        for _ in range(20):
            await asyncio.sleep(0)


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    instance = Harness()
    yield instance
    await instance.reconciler.stop(1.0)


async def test_only_new_versions_and_wakes_trigger_a_reconcile(harness: Harness) -> None:
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    harness.reconciler.on_job_updated(job_body("u", 5))
    harness.reconciler.on_job_updated(job_body("u", 4))
    await harness.expect_passes(1)
    harness.reconciler.on_job_updated(job_body("u", 6))
    await harness.expect_passes(2)
    harness.reconciler.wake("u")
    await harness.expect_passes(3)
    harness.reconciler.wake("missing")


async def test_job_is_reconciled_again_after_the_requested_delay(harness: Harness) -> None:
    harness.results = [0.0, 0.01, 0.0]
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(4)


async def test_a_wake_during_a_pass_is_not_lost(harness: Harness) -> None:
    harness.hold = asyncio.Event()
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    harness.reconciler.wake("u")
    harness.hold.set()
    await harness.expect_passes(2)


async def test_a_deleted_job_is_forgotten_and_its_loop_ends(harness: Harness) -> None:
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    harness.reconciler.on_job_deleted("u")
    harness.reconciler.wake("u")
    await harness.expect_passes(1)
    assert harness.forgotten == ["u"] and harness.jobs.get("u") is None and not harness.reconciler.find_stuck_jobs(0.0)


async def test_conflict_refetches_the_job_and_replans(harness: Harness) -> None:
    harness.results = [Conflict("modified")]
    harness.live = job_body("u", 9, status={"attempt": 3})
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(2)
    cached = harness.jobs.get("u")
    assert cached is not None and cached.version == "9"
    assert "deepseekjob_status_conflicts_total 1.0" in harness.metrics.text().decode()


async def test_a_conflict_over_a_deleted_job_ends_its_loop(harness: Harness) -> None:
    harness.results = [Conflict("modified")]
    harness.live = NotFound("gone")
    harness.reconciler.on_job_updated(job_body("u", 5))
    await eventually("forgotten", lambda: harness.forgotten == ["u"])
    await harness.expect_passes(1)


async def test_conflict_with_a_recreated_job_reconciles_the_new_job(harness: Harness) -> None:
    harness.results = [Conflict("modified")]
    harness.live = job_body("new", 9)
    harness.reconciler.on_job_updated(job_body("old", 5))
    await harness.expect_passes(2)
    assert harness.passes == ["old", "new"] and harness.forgotten == ["old"]


async def test_repeated_conflicts_back_off(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile, "BACKOFF_SECONDS", (3600.0, 3600.0))
    harness.results = [Conflict("modified")] * 50
    harness.live = job_body("u", 5)
    harness.reconciler.on_job_updated(job_body("u", 5))
    await eventually("some passes", lambda: len(harness.passes) >= 4)
    await harness.wait_until_idle()
    assert len(harness.passes) == 4


async def test_only_urgent_wakes_end_error_backoff(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile, "MIN_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(reconcile, "BACKOFF_SECONDS", (3600.0, 3600.0))
    harness.results = [Unavailable("POST /x: no answer")]
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    for _ in range(100):
        harness.reconciler.wake("u", urgent=False)
        await asyncio.sleep(0)
    assert len(harness.passes) == 1
    harness.reconciler.wake("u")
    await harness.expect_passes(2)


async def test_repeated_error_is_retried_and_logged_once(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    harness.results = [Unavailable("POST /x: no answer")] * 2
    harness.reconciler.on_job_updated(job_body("u", 5))
    await eventually("it tries again", lambda: len(harness.passes) == 3)
    failed = [line for line in caplog.messages if "reconcile failed" in line]
    assert len(failed) == 1 and "no answer" in failed[0], "a repeated error is logged once"
    assert sum("Training" in line for line in caplog.messages) == 1, "the reason did not change"


async def test_spec_change_ends_error_backoff(harness: Harness) -> None:
    harness.results = [Unavailable("POST /x: no answer", retry_after=3600.0)]
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    harness.reconciler.on_job_updated(job_body("u", 6))
    await harness.expect_passes(1)
    harness.reconciler.on_job_updated(job_body("u", 7, meta={"generation": 2}))
    await harness.expect_passes(2)


async def test_error_in_one_job_does_not_stop_others(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    def decide(world: World) -> Reason:
        if world.job.uid == "bad":
            raise ZeroDivisionError("an operator bug")
        return Reason.TRAINING

    harness.decide = decide
    harness.reconciler.on_job_updated(job_body("bad", 5, name="bad"))
    harness.reconciler.on_job_updated(job_body("good", 5, name="good"))
    await eventually("the good one passes", lambda: "good" in harness.passes)
    await eventually("the bad one is tried again", lambda: harness.passes.count("bad") == 2)
    assert caplog.text.count("Traceback") == 1, "the traceback is logged once"
    assert 'deepseekjob_reconcile_errors_total{kind="ZeroDivisionError"}' in harness.metrics.text().decode()


async def test_pass_is_repeated_after_the_lease_has_lapsed(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic_operator.controller.reconcile.LAPSED_RETRY_SECONDS", 0.01)
    harness.results = [LeaseLost("not held")]
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(2)


async def test_job_with_an_unreadable_status_is_unmanaged_until_it_is_corrected(harness: Harness) -> None:
    harness.reconciler.on_job_updated(job_body("u", 5, status={"attempt": "four"}))
    await eventually("a plan", lambda: harness.executed)
    assert harness.passes == [] and "attempt is 'four'" in harness.executed[0].status.warnings[0].cause
    assert [job.uid for job in harness.reconciler.list_unmanaged_jobs()] == ["u"]
    harness.reconciler.on_job_updated(job_body("u", 6))
    await harness.expect_passes(1)
    assert harness.reconciler.list_unmanaged_jobs() == []


async def test_job_whose_planning_keeps_failing_is_unmanaged(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile, "BACKOFF_SECONDS", (0.001, 0.001))
    harness.decide = Mock(side_effect=ZeroDivisionError)
    harness.reconciler.on_job_updated(job_body("u", 5))
    await eventually("a plan", lambda: harness.executed)
    (warning,) = harness.executed[0].status.warnings
    assert warning.reason == "Unmanaged" and "ZeroDivisionError" in warning.cause
    assert len(harness.passes) >= reconcile.UNMANAGED_AFTER_FAILURES and harness.reconciler.list_unmanaged_jobs()
    harness.decide = lambda world: Reason.TRAINING
    await eventually("it is managed again", lambda: not harness.reconciler.list_unmanaged_jobs())


async def test_a_pass_that_never_ends_is_stuck(harness: Harness) -> None:
    harness.hold = asyncio.Event()
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(1)
    assert harness.reconciler.find_stuck_jobs(300.0) == []
    harness.now = 301.0
    assert harness.reconciler.find_stuck_jobs(300.0) == ["u"]
    harness.hold.set()
    await harness.wait_until_idle()
    assert harness.reconciler.find_stuck_jobs(300.0) == [], "waiting is not being stuck"


async def test_stop_waits_for_running_passes(harness: Harness) -> None:
    harness.hold = asyncio.Event()
    harness.reconciler.on_job_updated(job_body("u", 5))
    harness.reconciler.on_job_updated(job_body("idle", 5, name="idle"))
    await harness.expect_passes(2)
    stopping = asyncio.create_task(harness.reconciler.stop(5.0))
    await harness.wait_until_idle()
    assert not stopping.done()
    harness.hold.set()
    async with asyncio.timeout(2):
        await stopping
    harness.reconciler.wake("u")
    await harness.expect_passes(2)


async def test_only_a_change_of_reason_is_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    reasons = [Reason.TRAINING, Reason.TRAINING, Reason.RANK_KILLED, Reason.TRAINING]
    harness.decide = lambda world: reasons[min(len(harness.passes), 4) - 1]
    harness.results = [0.0, 0.0, 0.0]
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(4)
    logged = [line.split(": ")[1] for line in caplog.messages if "attempt" in line]
    assert logged == ["Training (attempt 0)", "RankKilled (attempt 0)", "Training (attempt 0)"]
    assert 'deepseekjob_reconciles_total{reason="Training"} 3.0' in harness.metrics.text().decode()


async def test_error_after_a_conflict_does_not_end_the_loop(harness: Harness) -> None:
    harness.results = [Conflict("modified")]
    harness.live = OverflowError("unexpected")
    harness.reconciler.on_job_updated(job_body("u", 5))
    await harness.expect_passes(2)
    assert harness.reconciler.find_stuck_jobs(300.0) == []


async def test_slow_pass_is_retried_before_liveness_fails(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    assert reconcile.PASS_TIMEOUT_SECONDS < probes.STALL_TIMEOUT_SECONDS
    monkeypatch.setattr(reconcile, "PASS_TIMEOUT_SECONDS", 0.01)
    harness.hold = asyncio.Event()
    harness.reconciler.on_job_updated(job_body("u", 5))
    await eventually("the pass is retried", lambda: len(harness.passes) >= 2)


async def test_urgent_pass_overtakes_the_routine_passes_of_other_jobs(harness: Harness) -> None:
    uids = [f"job{number}" for number in range(40)]

    def decide(world: World) -> Reason:
        # Act within the first pass. While a test polls for it, any number of further passes can run.
        if world.job.uid == "job0":
            harness.reconciler.wake("job38", urgent=False)
            harness.reconciler.wake("job39", urgent=True)
            harness.reconciler.on_job_deleted("job30")
        return Reason.TRAINING

    harness.decide = decide
    for uid in uids:
        harness.reconciler.on_job_updated(job_body(uid, name=uid))
    await harness.expect_passes(39)
    assert harness.passes.index("job39") < 20
    assert [uid for uid in harness.passes if uid != "job39"] == uids[:30] + uids[31:39]


async def test_namespace_over_its_limit_is_slowed_and_others_are_not(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenant_limits, "NOTICEABLE_DELAY_SECONDS", 0.0)
    slowed: list[bool] = []

    def decide(world: World) -> Reason:
        slowed.append(world.is_slowed)
        return Reason.TRAINING

    harness.decide = decide
    harness.pods = (pod(0),)
    harness.limits["hostile"].planning_milliseconds.consume(1e9)
    for uid, namespace in (("a", "hostile"), ("b", "hostile"), ("u", "team")):
        harness.reconciler.on_job_updated(job_body(uid, 5, name=uid, meta={"namespace": namespace}))
    await harness.expect_passes(1)
    assert harness.passes == ["u"]
    while len(slowed) < 2 or not slowed[-1]:
        harness.limits["team"].planning_milliseconds.consume(100)
        count = len(slowed)
        assert count < 50, "the job is never slowed"
        harness.reconciler.wake("u")
        await eventually("the next pass", lambda count=count: len(slowed) > count, pause=0.001)  # type: ignore[misc]
    assert not slowed[0] and set(harness.passes) == {"u"}


@pytest.mark.parametrize("ttl", [None, 1])
async def test_retired_job_is_read_again_when_it_is_woken_or_expires(harness: Harness, ttl: int | None) -> None:
    body = job_body("u", 5) | {"status": {"state": "Complete", "completionTime": "2026-11-29T23:59:59.100Z"}}
    body["spec"] = body["spec"] | {"runPolicy": {"ttlSecondsAfterFinished": ttl}}
    harness.reconciler.on_job_updated(body)
    await eventually("it is retired", lambda: "u" in harness.jobs.finished)
    assert harness.jobs.get("u") is None and not harness.jobs.update(job_body("u", 4))
    if ttl is None:
        harness.reconciler.wake("u")
    await eventually("it is read again", lambda: harness.reloaded == ["u"])
    harness.reconciler.on_job_updated(body)
    await harness.expect_passes(2)


async def test_change_of_a_job_triggers_the_job_that_reads_its_results(harness: Harness) -> None:
    checkpoint = {"path": "s3://bucket/runs"}
    datasets = [{"source": "s3://bucket/runs/team/first/results", "path": "/data/"}]
    harness.reconciler.on_job_updated(job_body("u", 5, checkpoint=checkpoint, datasets=datasets))
    await harness.expect_passes(1)
    harness.jobs.update(job_body("first", 6, "first", checkpoint=checkpoint))
    await harness.expect_passes(2)
