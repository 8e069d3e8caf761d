"""Tests for the job cache and the periodic resync."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from ciuic_operator.connections.errors import NotFound, Unavailable
from ciuic_operator.connections.kube.client import JobKey
from ciuic_operator.controller.job_cache import RESYNC_SECONDS, JobCache, JobIntake, Resync
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.outputs.metrics import Metrics
from tests.support.kube_objects import job_body
from tools.processes.waiting import eventually


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def key(uid: str, version: int, name: str = "tiny") -> JobKey:
    return JobKey(namespace="team", name=name, uid=uid, resource_version=str(version))


def watch(jobs: JobCache, body: dict[str, Any]) -> None:
    jobs.record_watched(body["metadata"]["uid"], int(body["metadata"]["resourceVersion"]))
    jobs.update(body)


def test_older_job_version_is_ignored() -> None:
    jobs = JobCache()
    assert jobs.update(job_body("u", 7, status={"attempt": 2}))
    assert not jobs.update(job_body("u", 5, status={"attempt": 1})), "the stream is behind our own write"
    assert not jobs.update(job_body("u", 7))
    cached = jobs.get("u")
    assert cached is not None and cached.job.status.attempt == 2
    assert jobs.update(job_body("u", 10, status={"attempt": 2})), "versions are numbers, not text"


def test_a_name_belongs_to_its_newest_object() -> None:
    jobs = JobCache()
    jobs.update(job_body("old", 5))
    jobs.update(job_body("new", 9))
    jobs.update(job_body("old", 6))
    jobs.remove("old")
    assert jobs.find_uid("team", "tiny") == "new" and [job.uid for job in jobs.list_jobs()] == ["new"]
    jobs.remove("new")
    assert jobs.find_uid("team", "tiny") is None


def test_list_removes_missing_jobs_but_keeps_newer_ones() -> None:
    jobs = JobCache()
    for uid, version in (("gone", 5), ("listed", 6), ("young", 30)):
        watch(jobs, job_body(uid, version))
    assert jobs.compare(20, [key("listed", 6)]) == (["gone"], [])


def test_watch_lag_grows_until_a_missed_change_arrives() -> None:
    clock = Clock()
    jobs = JobCache(clock)
    watch(jobs, job_body("u", 5))
    assert jobs.compare(20, [key("u", 9)]) == ([], [key("u", 9)])
    jobs.update(job_body("u", 9))
    clock.now = 400.0
    assert jobs.watch_lag_seconds() == 400.0, "a direct read does not reset the watch lag"
    jobs.compare(30, [key("u", 25)])
    assert jobs.watch_lag_seconds() == 400.0, "the lag counts from the first missed change"
    watch(jobs, job_body("u", 9))
    assert jobs.watch_lag_seconds() == 0.0, "the watch is making progress"
    watch(jobs, job_body("u", 25))
    assert jobs.compare(30, [key("u", 25)]) == ([], []) and jobs.watch_lag_seconds() == 0.0


def test_our_own_write_does_not_hide_a_dead_stream() -> None:
    clock = Clock()
    jobs = JobCache(clock)
    watch(jobs, job_body("u", 5))
    jobs.update(job_body("u", 9))
    jobs.compare(20, [key("u", 9)])
    clock.now = 301.0
    assert jobs.watch_lag_seconds() == 301.0
    jobs.compare(21, [])
    assert jobs.watch_lag_seconds() == 0.0, "a deleted job does not count as lag"


class Cluster:
    """This fake serves jobs to the resync and records its callbacks."""

    def __init__(self, clock: Clock) -> None:
        self.version = 10
        self.bodies: dict[str, dict[str, Any]] = {}
        self.seen: list[str] = []
        self.gone: list[str] = []
        self.jobs = JobCache(clock)
        self.cpu = Clock()
        self.cost_seconds = 0.0
        """Parsing a job advances the CPU clock by this much."""
        self.errors: list[Exception] = []
        self.intake = JobIntake(
            jobs=self.jobs,
            read_json=self.read,
            on_updated=self._seen,
            on_deleted=self._gone,
            clock=clock,
            cpu_clock=self.cpu,
        )
        self.resync = Resync(
            jobs=self.jobs, list_jobs=self.list, intake=self.intake, on_deleted=self._gone, clock=clock
        )

    async def list(self) -> tuple[int, tuple[JobKey, ...]]:
        metas = [body["metadata"] for body in self.bodies.values()]
        return self.version, tuple(key(m["uid"], int(m["resourceVersion"]), m["name"]) for m in metas)

    async def read(self, namespace: str, name: str) -> bytes:
        if self.errors:
            raise self.errors.pop()
        if name == "vanishing":
            raise NotFound("gone meanwhile")
        return msgspec.json.encode(next(body for body in self.bodies.values() if body["metadata"]["name"] == name))

    def _seen(self, body: Any) -> None:
        self.cpu.now += self.cost_seconds
        self.seen.append(body["metadata"]["uid"])
        self.jobs.update(body)

    def _gone(self, uid: str) -> None:
        self.gone.append(uid)
        self.jobs.remove(uid)


async def test_resync_applies_missed_changes() -> None:
    clock = Clock()
    cluster = Cluster(clock)
    watch(cluster.jobs, job_body("deleted", 3, name="b"))
    cluster.bodies = {"new": job_body("new", 8), "odd": job_body("odd", 9, name="vanishing")}
    clock.now = RESYNC_SECONDS
    await cluster.resync.run_once()
    await eventually("the missed job is read", lambda: cluster.seen)
    assert cluster.gone == ["deleted"] and cluster.seen == ["new"]
    assert cluster.resync.age() == 0.0
    clock.now += 299.0
    assert cluster.resync.age() == 299.0


async def test_watch_age_grows_without_a_successful_resync() -> None:
    clock = Clock()
    cluster = Cluster(clock)
    clock.now = RESYNC_SECONDS * 2
    assert cluster.resync.age() == RESYNC_SECONDS


def test_parser_bug_marks_the_spec_invalid_and_keeps_the_status(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "ciuic_operator.controller.parse_job.compute_revision", Mock(side_effect=OverflowError("too large"))
    )
    jobs = JobCache()
    assert jobs.update(job_body("u", 5, status={"attempt": 3}))
    (job,) = jobs.list_jobs()
    parsed = jobs.get(job.uid)
    assert parsed is not None
    assert "too large" in str(parsed.explain_unmanaged(has_pods=True)) and parsed.job.status.attempt == 3


async def test_resync_continues_after_an_error_in_one_job() -> None:
    cluster = Cluster(Clock())
    cluster.bodies = {"bad": job_body("bad", 8, "bad", meta={"creationTimestamp": "?"}), "good": job_body("good", 9)}
    await cluster.resync.run_once()
    await eventually("the second job is read", lambda: cluster.jobs.get("good"))
    assert [job.uid for job in cluster.jobs.list_jobs()] == ["good"]


async def test_edits_beyond_the_budget_are_merged_and_delay_no_other_namespace() -> None:
    clock = Clock()
    cluster = Cluster(clock)
    cluster.cost_seconds = 1.015
    for version in range(1, 100):
        cluster.bodies["u"] = job_body("u", version)
        cluster.intake.on_changed(cluster.bodies["u"])
        await asyncio.sleep(0)
    cluster.intake.on_changed(job_body("other", meta={"namespace": "other"}))
    assert cluster.seen == ["u", "other"]
    assert cluster.jobs.compare(100, [key("u", 99), key("other", 1)]) == ([], []), "the watch is not behind"
    clock.now += 60
    await eventually("the job is read", lambda: len(cluster.seen) == 3)
    assert (parsed := cluster.jobs.get("u")) is not None and parsed.version == "99"


async def test_loading_many_jobs_is_not_delayed() -> None:
    cluster = Cluster(Clock())
    cluster.cost_seconds = 0.009
    for number in range(200):
        cluster.intake.on_changed(job_body(f"u{number}", name=f"job-{number}"))
    assert len(cluster.seen) == 200


async def test_large_job_is_read_after_an_error_unless_it_was_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic_operator.controller.job_cache.READ_RETRY_SECONDS", 0.0)
    cluster = Cluster(Clock())
    cluster.errors = [Unavailable("down")]
    cluster.bodies = {uid: job_body(uid, name=uid) for uid in ("deleted", "kept")}
    for body in cluster.bodies.values():
        cluster.intake.on_changed({"metadata": body["metadata"]})
    cluster.intake.on_deleted("team", "deleted")
    await eventually("the job is read", lambda: cluster.seen)
    assert cluster.seen == ["kept"]


def test_listed_job_owns_pods_before_it_is_parsed() -> None:
    jobs = JobCache()
    jobs.record_list("", [key("listed", 1)])
    jobs.update(job_body("parsed"))
    assert jobs.has_job("team", "listed") and jobs.has_job("team", "parsed")
    assert not any(jobs.has_job("other", uid) for uid in ("listed", "parsed")) and not jobs.has_job("team", "")


def test_metrics_omit_only_the_job_that_cannot_be_exported() -> None:
    good = parse(job_body(name="good")).job
    bad = replace(good, name="bad", status=good.status.model_copy(update={"highest_step": 10**400}))
    metrics = Metrics()
    metrics.register_sources(jobs=lambda: [bad, good], agents=lambda: 0, ages={})
    assert b'name="good"' in metrics.text() and b'name="bad"' not in metrics.text()
