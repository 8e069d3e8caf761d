"""Tests that a waiting job is woken by its producers, and that its pass does not see the other jobs."""

from typing import Any

from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.controller.job_cache import JobCache
from tests.support.builders import PATH, world
from tests.support.kube_objects import job_body

RUNNING = {"state": "Running", "attempt": 1}
COMPLETE = {"state": "Complete", "attempt": 1, "resultsUri": "s3://any/"}


def stage(name: str, version: int, source: str = "", status: dict[str, Any] | None = None) -> dict[str, Any]:
    datasets = [{"source": f"{PATH}/team/{source}", "path": "/data/"}] if source else None
    return job_body(name, version, name, status=status, checkpoint={"path": PATH}, datasets=datasets)


def test_only_a_change_that_matters_wakes_only_the_readers() -> None:
    jobs = JobCache()
    sources = {"all": "a/results", "file": "a/results/x/y", "run": "a", "longer": "a/results-2", "logs": "a/logs"}
    for name, source in sources.items():
        jobs.update(stage(name, 1, source))
    jobs.update(stage("started", 1, "a/results", RUNNING))
    jobs.update(stage("deleted", 1, "a/results"))
    jobs.remove("deleted")
    woken: list[str] = []
    jobs.producers.wake = woken.append
    jobs.update(stage("a", 2, status=RUNNING))
    assert sorted(woken) == ["all", "file", "run"]
    jobs.update(stage("a", 3, status=RUNNING | {"progress": {"step": 5}}))
    assert len(woken) == 3
    jobs.update(stage("a", 4, status=COMPLETE))
    jobs.retire("a")
    assert len(woken) == 6 and [producer.name for producer in jobs.producers.list_producers(jobs.find_job("run"))] == [
        "a"
    ]
    jobs.remove("a")
    assert len(woken) == 9


def test_pass_sees_a_bounded_part_of_a_long_chain() -> None:
    jobs = JobCache()
    for number in range(1, 100):
        jobs.update(stage(f"n{number}", 1, f"n{number - 1}/results"))
    assert [len(jobs.producers.list_producers(jobs.find_job(name))) for name in ("n2", "n99")] == [1, 33]


def test_success_counts_if_its_job_is_deleted_before_the_next_pass() -> None:
    jobs = JobCache(default_image="trainer", agent_image="agent")

    def plan():
        job = jobs.find_job("b")
        return planner.plan(world(job, producers=jobs.producers.list_producers(job)))

    jobs.update(stage("a", 1, status=RUNNING))
    jobs.update(stage("b", 2, "a/results"))
    jobs.update(stage("b", 3, "a/results", plan().status.to_json()))
    assert plan().reason is Reason.WAITING_FOR_JOB
    jobs.update(stage("a", 4, status=COMPLETE))
    jobs.remove("a")
    assert plan().reason is Reason.CREATING_PODS
