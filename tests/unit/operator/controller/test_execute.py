"""Tests that the executor persists the status before it publishes and acts, and for its error handling."""

import asyncio
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, RestartCounts, SlowRank, State
from ciuic_api.wire.messages import AgentState, Report
from ciuic_operator import planner
from ciuic_operator.connections.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Invalid,
    KubeError,
    NotFound,
    RequestTimeout,
    Unavailable,
)
from ciuic_operator.connections.kube import events
from ciuic_operator.connections.kube.objects import PodRecord, parse_pod
from ciuic_operator.controller.execute import (
    CREATION_BUDGET_SECONDS,
    MAX_CONCURRENT_CREATIONS,
    PROGRESS_SECONDS,
    TRANSITION_SECONDS,
    StatusRejectedError,
)
from ciuic_operator.model.plan import CreatePod, DeleteJob, DeletePod, EmitEvent, Plan, PromoteSpare
from ciuic_operator.model.world import Agent
from tests.support.kube_objects import job_body, pod_body
from tests.unit.operator.controller.fake_cluster import Cluster, plan


async def test_status_is_written_before_directives_and_actions() -> None:
    cluster = Cluster()
    actions = (CreatePod(slot=0, incarnation=0), DeletePod(name="old", uid="o", grace_seconds=0), DeleteJob())
    await cluster.apply_plan(plan(*actions, urgent=True, next_incarnation=1))
    assert cluster.done[:2] == ["write status", "publish"]
    assert sorted(cluster.done[2:]) == ["create tiny-0-0", "delete job u", "delete old o 0"]
    assert cluster.body["status"]["internal"]["nextIncarnation"] == 1


async def test_after_a_conflict_nothing_is_done() -> None:
    cluster = Cluster()
    stale = cluster.world
    cluster.body = job_body("u", 6)
    with pytest.raises(Conflict):
        await cluster.execute().execute(stale, "5", plan(CreatePod(slot=0, incarnation=0), urgent=True, attempt=2))
    assert cluster.done == [] and cluster.published == {}


@pytest.mark.parametrize(
    ("error", "kind"),
    [(Unavailable("timeout"), Unavailable), (NotFound("no job"), Conflict), (Invalid("old CRD"), StatusRejectedError)],
    ids=["down", "deleted", "rejected"],
)
async def test_a_write_that_fails_is_not_acted_on(error: Exception, kind: type[Exception]) -> None:
    cluster = Cluster(failing={"write_job_status": error})
    with pytest.raises(kind):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), urgent=True, attempt=2))
    assert cluster.done == [] and cluster.published == {}


async def test_a_job_that_is_being_deleted_gets_no_pods() -> None:
    cluster = Cluster(failing={"deleting": Exception()})
    with pytest.raises(Conflict, match="deleted"):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), urgent=True, next_incarnation=1))
    assert cluster.done == ["write status"]


@pytest.mark.parametrize("field", ["attempt", "next_incarnation", "ranks_started"])
async def test_counters_are_persisted_even_if_the_plan_is_not_urgent(field: str) -> None:
    cluster = Cluster()
    execute = cluster.execute()
    await cluster.apply_plan(plan(step=1), execute)
    await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), step=1, **{field: True}), execute)
    assert cluster.done[2:] == ["write status", "publish", "create tiny-0-0"]


async def test_status_is_persisted_before_a_pod_is_deleted() -> None:
    """The pod's last report may contain a checkpoint that was committed during suspension."""
    cluster = Cluster()
    execute = cluster.execute()
    await cluster.apply_plan(plan(step=1), execute)
    await cluster.apply_plan(plan(DeletePod(name="tiny-0-0", uid="p0"), step=2), execute)
    assert cluster.done[2:] == ["write status", "publish", "delete tiny-0-0 p0 None"]


async def test_pods_without_a_write_need_a_live_read() -> None:
    cluster = Cluster()
    await cluster.apply_plan(replace(plan(CreatePod(slot=0, incarnation=0)), status=cluster.world.job.status))
    assert cluster.done == ["read job", "publish", "create tiny-0-0"]


@pytest.mark.parametrize("change", [{"uid": "another"}, {"deletionTimestamp": "2026-11-30T12:00:00Z"}])
async def test_no_pod_for_a_job_that_was_deleted_or_replaced(change: dict[str, str]) -> None:
    cluster = Cluster()
    cluster.body = job_body("u", 5, meta=change)
    same = replace(plan(CreatePod(slot=0, incarnation=0)), status=cluster.world.job.status)
    with pytest.raises(Conflict):
        await cluster.apply_plan(same)
    cluster.failing["get_job"] = NotFound("gone")
    with pytest.raises(Conflict):
        await cluster.apply_plan(same)
    assert "create tiny-0-0" not in cluster.done and not cluster.published


async def test_created_pod_is_cached_immediately() -> None:
    cluster = Cluster()
    await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), urgent=True, next_incarnation=1))
    assert [record.pod.name for record in cluster.pods.by_index("owner", "u")] == ["tiny-0-0"]


async def test_existing_pod_is_adopted_only_if_the_job_owns_it() -> None:
    """If the job owns the pod, the response to an earlier create request was lost."""
    cluster = Cluster()
    for name, owner in (("tiny-0-0", "u"), ("tiny-1-1", "old")):
        cluster.existing[name] = parse_pod(msgspec.json.encode(pod_body(name, 60, owner)))
    both = (CreatePod(slot=0, incarnation=0), CreatePod(slot=1, incarnation=1))
    await cluster.apply_plan(plan(*both, urgent=True, next_incarnation=2))
    assert [record.pod.name for record in cluster.pods.by_index("owner", "u")] == ["tiny-0-0"]
    assert cluster.creation_errors.get_name_conflicts("u") == {"tiny-1-1"}


async def test_rejection_message_omits_the_pod_name() -> None:
    cluster = Cluster()
    message = 'pods "tiny-0-{}" is forbidden: exceeded quota: pods'
    for number in (0, 1):
        cluster.failing["create_pod"] = Forbidden("POST /x: 403 ...", message.format(number))
        with pytest.raises(Forbidden) as refused:
            await cluster.apply_plan(
                plan(CreatePod(slot=0, incarnation=number), urgent=True, next_incarnation=number + 1)
            )
        assert str(refused.value) == "the API server rejected a pod: pods is forbidden: exceeded quota: pods"
        assert cluster.creation_errors.get_rejection("u") == "pods is forbidden: exceeded quota: pods"
    del cluster.failing["create_pod"]
    await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=2), urgent=True, next_incarnation=3))
    assert cluster.creation_errors.get_rejection("u") == ""


async def test_pod_build_error_is_reported() -> None:
    cluster = Cluster(failing={"render": ValueError("'much' is not a quantity")})
    with pytest.raises(Invalid):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), urgent=True, next_incarnation=1))
    assert "spec.podTemplate is invalid ('much' is not a quantity)" in cluster.creation_errors.get_rejection("u")


async def test_connection_error_is_not_recorded_as_a_rejection() -> None:
    cluster = Cluster(failing={"create_pod": Unavailable("POST /x: TimeoutError")})
    with pytest.raises(Unavailable):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=0), urgent=True, next_incarnation=1))
    assert cluster.creation_errors.get_rejection("u") == ""
    cluster.failing["create_pod"] = Unavailable("POST /x: 500 ...", 'failed calling webhook "policy.example"')
    with pytest.raises(Unavailable):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=1), urgent=True, next_incarnation=2))
    assert cluster.creation_errors.get_rejection("u") == 'failed calling webhook "policy.example"'
    cluster.failing["create_pod"] = RequestTimeout("POST /x: no answer within 35 s")
    with pytest.raises(Unavailable):
        await cluster.apply_plan(plan(CreatePod(slot=0, incarnation=2), urgent=True, next_incarnation=3))
    assert "check for a slow admission webhook" in cluster.creation_errors.get_rejection("u")


async def test_failed_action_does_not_block_other_actions() -> None:
    cluster = Cluster(failing={"create tiny-0-0": Unavailable("no answer")})
    both = (CreatePod(slot=0, incarnation=0), CreatePod(slot=1, incarnation=1))
    with pytest.raises(KubeError):
        await cluster.apply_plan(plan(*both, urgent=True, next_incarnation=2))
    assert cluster.done == ["write status", "publish", "create tiny-1-1"]


@pytest.mark.parametrize("error", [NotFound("gone"), Conflict("another UID")])
async def test_already_deleted_pod_is_removed_from_the_cache(error: Exception) -> None:
    cluster = Cluster(failing={"delete_pod": error})
    cluster.pods.update_from_watch(parse_pod(msgspec.json.encode(pod_body("tiny-0-0", 9))))
    await cluster.apply_plan(plan(DeletePod(name="tiny-0-0", uid="uid-tiny-0-0"), urgent=True))
    assert not cluster.pods.by_index("owner", "u")


async def test_pod_creation_is_concurrent_and_bounded() -> None:
    cluster = Cluster()
    many = tuple(CreatePod(slot=slot, incarnation=slot) for slot in range(300))
    await cluster.apply_plan(plan(*many, urgent=True, next_incarnation=300))
    assert (len(cluster.pods), cluster.busiest) == (300, MAX_CONCURRENT_CREATIONS)


async def test_slow_pod_creation_stops_at_the_time_budget() -> None:
    """The next pass creates the remaining pods, so other jobs and the liveness probe are not affected."""

    class Slow(Cluster):
        async def create_pod(self, namespace: str, body: dict[str, Any]) -> PodRecord:
            self.now += 1
            return await super().create_pod(namespace, body)

    cluster = Slow()
    many = tuple(CreatePod(slot=slot, incarnation=slot) for slot in range(300))
    await cluster.apply_plan(plan(*many, urgent=True, next_incarnation=300))
    assert len(cluster.pods) == CREATION_BUDGET_SECONDS


async def test_an_event_is_not_repeated_for_ten_minutes() -> None:
    cluster = Cluster()
    execute = cluster.execute()
    emit = EmitEvent(reason=Reason.RANK_KILLED, message="rank 1 was killed")
    other = EmitEvent(reason=Reason.RANK_KILLED, message="rank 0 was killed")
    await cluster.apply_plan(plan(emit), execute)
    await cluster.apply_plan(plan(emit, other), execute)
    assert len(cluster.events) == 2
    cluster.now += 599
    await cluster.apply_plan(plan(emit), execute)
    assert len(cluster.events) == 2
    cluster.now += 2
    await cluster.apply_plan(plan(emit), execute)
    assert len(cluster.events) == 3
    event = cluster.events[0]
    assert event["type"] == "Warning" and event["reason"] == "RankKilled"
    assert event["involvedObject"]["uid"] == "u" and event["metadata"]["namespace"] == "team"
    assert event["metadata"]["name"] != cluster.events[1]["metadata"]["name"]


async def test_event_failure_does_not_block_the_executor(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event store can be unavailable on its own. Failed events are retried in the background."""
    monkeypatch.setattr(events, "RETRY_SECONDS", 0.0)
    cluster = Cluster(failing={"create_event": Unavailable("no answer")})
    sending = asyncio.create_task(cluster.sender.run())
    seconds = await cluster.execute().execute(
        cluster.world, cluster.version, plan(EmitEvent(reason=Reason.TRAINING, message="m"), recheck=7.0)
    )
    assert seconds == 7.0 and cluster.events == []
    del cluster.failing["create_event"]
    await cluster.sender.flush()
    sending.cancel()
    assert [event["reason"] for event in cluster.events] == ["Training"]


async def test_event_written_before_a_restart_is_not_retried() -> None:
    cluster = Cluster(failing={"create_event": AlreadyExists("events exists")})
    await cluster.apply_plan(plan(EmitEvent(reason=Reason.TRAINING, message="m")))
    assert cluster.done[-1] == "publish"


class TestCoalescing:
    """Progress updates are rate-limited, while transitions are written promptly."""

    async def test_pure_progress_is_written_every_five_seconds(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        await cluster.apply_plan(plan(state=State.RUNNING, step=1), execute)
        assert cluster.done.count("write status") == 1
        for seconds in (1.0, 3.9):
            cluster.now += seconds
            wait = await cluster.apply_plan(plan(state=State.RUNNING, step=2), execute)
            assert cluster.done.count("write status") == 1
        assert wait == pytest.approx(PROGRESS_SECONDS - 4.9), "the next reconcile is when the write is due"
        cluster.now += wait
        await cluster.apply_plan(plan(state=State.RUNNING, step=3), execute)
        assert cluster.done.count("write status") == 2 and cluster.body["status"]["progress"]["step"] == 3

    async def test_straggler_change_counts_as_a_progress_update(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        await cluster.apply_plan(plan(step=1), execute)
        cluster.now += TRANSITION_SECONDS
        slow = SlowRank(rank=1, since="2026-11-30T12:00:00Z", percent=131)
        await cluster.apply_plan(plan(step=1, slow_rank=slow), execute)
        assert cluster.done.count("write status") == 1

    async def test_progress_writes_are_delayed_after_startup(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        cluster.now -= 100
        await cluster.apply_plan(plan(state=State.PENDING, ready_pods=0), execute)
        assert "write status" not in cluster.done
        await cluster.apply_plan(plan(state=State.PENDING, urgent=True, attempt=1), execute)
        assert "write status" in cluster.done

    async def test_progress_interval_scales_with_the_number_of_active_jobs(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()

        async def others_are(state: State) -> None:
            for number in range(999):
                other = replace(cluster.world.job, uid=f"other-{number}", status=JobStatus(state=state))
                await cluster.apply_plan(plan(state=state), execute, replace(cluster.world, job=other))

        async def is_written(step: int) -> bool:
            before = cluster.done.count("write status")
            await cluster.apply_plan(plan(state=State.RUNNING, step=step), execute)
            return cluster.done.count("write status") > before

        await others_are(State.RUNNING)
        assert await is_written(1)
        cluster.now += 49
        assert not await is_written(2)
        cluster.now += 1.1
        assert await is_written(2)
        await others_are(State.COMPLETE)
        cluster.now += PROGRESS_SECONDS + 0.1
        assert await is_written(3)

    async def test_new_reason_is_written_promptly(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        await cluster.apply_plan(plan(reason="Training", step=1), execute)
        cluster.now += TRANSITION_SECONDS
        await cluster.apply_plan(plan(reason="Restoring", step=1), execute)
        assert cluster.done.count("write status") == 2

    async def test_a_flapping_reason_does_not_flood(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        for number in range(100):
            await cluster.apply_plan(plan(reason=f"R{number % 2}"), execute)
            cluster.now += 0.02
        assert cluster.done.count("write status") == 2

    async def test_urgent_status_is_always_written(self) -> None:
        cluster = Cluster()
        execute = cluster.execute()
        for attempt in (1, 2, 3):
            await cluster.apply_plan(plan(urgent=True, attempt=attempt), execute)
        assert cluster.done.count("write status") == 3

    async def test_an_unchanged_status_is_not_written(self) -> None:
        cluster = Cluster()
        same = replace(plan(urgent=True), status=cluster.world.job.status)
        assert await cluster.apply_plan(same) == 30.0
        assert cluster.done == ["publish"]

    async def test_job_with_connected_agents_is_polled_for_progress(self) -> None:
        cluster = Cluster()
        report = Report(boot="b", sequence=1, incarnation=0, attempt=1, state=AgentState.RUNNING)
        agent = Agent(pod_uid="p", report=report, connected=True, heartbeat_age_seconds=0.1)
        world = replace(cluster.world, agents={"p": agent})
        same = replace(plan(), status=world.job.status)
        assert await cluster.apply_plan(same, world=world) == PROGRESS_SECONDS
        silent = replace(world, agents={"p": replace(agent, connected=False)})
        assert await cluster.apply_plan(same, world=silent) == 30.0
        ended = replace(same, status=JobStatus(state=State.COMPLETE))
        assert await cluster.apply_plan(ended, world=world) == 30.0


async def test_alerts_see_only_persisted_statuses() -> None:
    cluster = Cluster()
    execute = cluster.execute()
    await cluster.apply_plan(plan(urgent=True, attempt=1), execute)
    assert [job.status.attempt for job in cluster.persisted] == [0, 1]
    cluster.failing["write_job_status"] = Unavailable("the answer got lost")
    with pytest.raises(Unavailable):
        await cluster.apply_plan(plan(urgent=True, attempt=2), execute)
    assert cluster.persisted[-1].status.attempt == 1
    # The write succeeded after all. The watch delivers it, and the next pass forwards it.
    del cluster.failing["write_job_status"]
    cluster.jobs.update(job_body("u", 99, status={"state": "Pending", "attempt": 2}))
    cluster.body["metadata"]["resourceVersion"] = "99"
    await cluster.apply_plan(replace(plan(), status=cluster.world.job.status), execute)
    assert cluster.persisted[-1].status.attempt == 2


async def test_metrics_count_attempts_and_restarts() -> None:
    cluster = Cluster()
    execute = cluster.execute()
    await cluster.apply_plan(plan(urgent=True, attempt=7), execute)
    counts = RestartCounts(total=1, software=1)
    await cluster.apply_plan(plan(urgent=True, attempt=8, restarts=counts), execute)
    text = cluster.metrics.text().decode()
    assert "deepseekjob_attempts_started_total 2.0" in text, "the first attempt of a resumed run counts once"
    assert 'deepseekjob_restarts_total{class="software"} 1.0' in text
    assert "deepseekjob_status_writes_total 2.0" in text


async def test_promoted_spare_is_cached_with_its_new_slot() -> None:
    cluster = Cluster()
    given = PromoteSpare(name="tiny-spare-3", uid="uid-tiny-spare-3", slot=1, incarnation=6)
    await cluster.apply_plan(plan(given, urgent=True, next_incarnation=7))
    labels = [("ciuic.io/incarnation", "6"), ("ciuic.io/slot", "1")]
    assert cluster.done == ["write status", "publish", f"label tiny-spare-3 uid-tiny-spare-3 {labels}"]
    (known,) = cluster.pods.by_index("owner", "u")
    assert (known.pod.slot, known.pod.incarnation) == (1, 6)
    cluster.failing["label_pod"] = NotFound("tiny-spare-3")
    await cluster.apply_plan(plan(given, urgent=True, next_incarnation=8))
    assert not cluster.pods.by_index("owner", "u"), "a deleted spare is removed from the cache"


@pytest.mark.parametrize("error", [Forbidden("POST /x: 403", "exceeded quota"), Unavailable("exceeded quota")])
async def test_rejected_spare_does_not_fail_the_reconcile(error: KubeError) -> None:
    """An error would put a job that is training into reconcile backoff."""
    cluster = Cluster(failing={"create_pod": error})
    await cluster.apply_plan(plan(CreatePod(slot=SPARE, incarnation=3), next_incarnation=4))
    assert cluster.creation_errors.get_rejection("u") == "exceeded quota"


def creation_plan(count: int, first: int = 0) -> Plan:
    return plan(*(CreatePod(slot=slot, incarnation=first + slot) for slot in range(count)))


async def test_creation_stops_at_the_first_refusal() -> None:
    cluster = Cluster(failing={"create tiny-0-0": Forbidden("POST /x: 403", "exceeded quota")})
    with pytest.raises(Forbidden):
        await cluster.apply_plan(creation_plan(4096))
    assert len(cluster.pods) == MAX_CONCURRENT_CREATIONS - 1, "only the requests in flight complete"
    assert cluster.creation_errors.get_rejection("u") == "exceeded quota"


def test_only_one_pod_is_tried_after_a_refusal() -> None:
    world = replace(Cluster(body=job_body(nodes=4096, image="trainer")).world, pod_rejection="exceeded quota")
    decided = planner.plan(world)
    assert [action for action in decided.actions if isinstance(action, CreatePod)] == [CreatePod(slot=0, incarnation=0)]
    assert decided.status.next_incarnation == 1


@pytest.mark.parametrize(("namespace", "large_jobs"), [("team", 1), ("other", 8)])
async def test_small_job_does_not_wait_for_large_jobs(namespace: str, large_jobs: int) -> None:
    cluster = Cluster()
    execute = cluster.execute().execute
    world = cluster.world
    large = replace(world, job=replace(world.job, name="large", namespace=namespace))
    await asyncio.gather(
        *(execute(large, cluster.version, creation_plan(300, first=300 * index)) for index in range(large_jobs)),
        execute(world, cluster.version, creation_plan(1)),
    )
    created = [call for call in cluster.done if call.startswith("create")]
    assert created.index("create tiny-0-0") <= 2 * MAX_CONCURRENT_CREATIONS


async def test_one_namespace_cannot_fill_the_event_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "MAX_QUEUED_PER_NAMESPACE", 2)
    cluster = Cluster()
    hostile = replace(cluster.world.job, namespace="hostile")
    for burst in range(2):
        for number in range(10):
            cluster.sender.emit(hostile, Reason.TRAINING, f"{burst}.{number}", warning=False)
        await cluster.apply_plan(plan(EmitEvent(reason=Reason.TRAINING, message=str(burst))))
    assert [event["metadata"]["namespace"] for event in cluster.events] == ["hostile", "hostile", "team"] * 2
