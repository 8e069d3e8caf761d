"""A job stays supervised when its spec cannot be used or its objects come from another version of the operator."""

from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.adapter import Eviction, Group, GroupOperation
from ciuic_api.schedulers.kueue import KUEUE
from ciuic_api.status.job import JobStatus, Revision, State
from ciuic_operator import planner
from ciuic_operator.connections.errors import Forbidden, NotFound, Unavailable
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.controller.accepted_specs import READ_DEADLINE_SECONDS, RETRY_SECONDS, AcceptedSpecs
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.parse_job import ParsedJob, parse
from ciuic_operator.controller.stored_fields import read_status
from ciuic_operator.model.plan import ChangeGroup, CreatePod, DeletePod, Plan
from ciuic_operator.model.revision import list_outdated_fields
from ciuic_operator.model.status import update_last_failure, update_status
from ciuic_operator.model.world import SchedulerState
from ciuic_operator.planner.lifecycle.unmanaged import plan_unmanaged
from tests.support import builders
from tests.support.builders import PODS, get_warning_text, world
from tests.support.kube_objects import job_body

OVERSIZED: dict[str, Any] = {"args": ["x" * 50_000] * 2}
BAD_TEMPLATE = {"podTemplate": {"spec": {"nodeSelecter": {"a": "b"}}}}
UNUSABLE_EDITS = pytest.mark.parametrize(
    "edit", [OVERSIZED, BAD_TEMPLATE, {"hook": {"prefork": "Sometimes"}}], ids=lambda edit: next(iter(edit))
)


@dataclass
class Cluster(Kube):
    """One running job, its record, and the part of an operator that reads and writes them."""

    body: dict[str, Any] = field(default_factory=lambda: job_body(args=["--lr", "1"], image="own"))
    record: dict[str, Any] | None = None
    requests: list[str] = field(default_factory=list)
    refuses_writes: bool = False
    read_error: Exception | None = None
    dry_run: AsyncMock = field(default_factory=lambda: AsyncMock(return_value=None))
    now: float = 0.0

    def __post_init__(self) -> None:
        self.body["status"] = builders.status(next_incarnation=2, revision=parse(self.body).job.revision).to_json()
        self.restart_operator()

    def restart_operator(self) -> None:
        self.jobs = JobCache()
        self.specs = AcceptedSpecs(self, self.jobs, self.dry_run, lambda: self.now)
        self.jobs.update(self.body)

    def edit(self, **spec: Any) -> None:
        self.body["spec"] |= spec
        self.body["metadata"]["generation"] += 1
        self.set_status()

    def set_status(self, **fields: Any) -> None:
        self.body["status"] = update_status(JobStatus.model_validate(self.body["status"]), **fields).to_json()
        self.body["metadata"]["resourceVersion"] = str(int(self.body["metadata"]["resourceVersion"]) + 1)
        self.jobs.update(deepcopy(self.body))

    async def read(self) -> ParsedJob:
        await self.specs.load("u")
        parsed = self.jobs.get("u")
        assert parsed is not None
        return parsed

    async def save(self) -> None:
        parsed = await self.read()
        plan = await self.specs.save(parsed, Plan(reason=Reason.TRAINING, message="", status=parsed.job.status))
        self.set_status(saved_generation=plan.status.saved_generation)

    async def list_classes(self) -> list[dict[str, Any]]:
        raise AssertionError("a job that has a status gets no class")

    async def write_job_status(self, namespace: str, name: str, version: str, status: dict[str, Any]) -> dict[str, Any]:
        raise AssertionError("a job that has a status gets no class")

    async def get_job(self, namespace: str, name: str) -> dict[str, Any]:
        return self.body

    async def get_record(self, namespace: str, name: str) -> dict[str, Any]:
        self.requests.append("read")
        if self.read_error is not None:
            raise self.read_error
        if self.record is None:
            raise NotFound(name)
        return self.record

    async def apply_record(self, body: dict[str, Any]) -> None:
        self.requests.append("write")
        if self.refuses_writes:
            raise Forbidden("exceeded quota")
        self.record = body


@UNUSABLE_EDITS
@pytest.mark.parametrize("restarts", [False, True])
async def test_training_job_gets_new_pods_from_the_accepted_spec(edit: dict[str, Any], restarts: bool) -> None:
    cluster = Cluster()
    accepted = (await cluster.read()).job.spec
    await cluster.save()
    await cluster.save()
    cluster.edit(**edit)
    if restarts:
        cluster.restart_operator()
    cluster.set_status(state=State.RESTARTING, attempt=2, ranks_started=False)
    await cluster.save()
    parsed = await cluster.read()
    assert parsed.job.spec == accepted and parsed.explain_unmanaged(has_pods=True) is None
    assert cluster.requests == (["write", "read"] if restarts else ["write"])
    plan = planner.plan(world(parsed.job))
    assert sum(isinstance(action, CreatePod) for action in plan.actions) == 2 and not parsed.job.pod_error
    assert "The last edit is not applied" in get_warning_text(plan.status, "SpecIgnored")


@UNUSABLE_EDITS
async def test_job_is_suspended_and_then_waits_for_a_correction(edit: dict[str, Any]) -> None:
    cluster = Cluster()
    await cluster.save()
    cluster.edit(**edit)
    cluster.edit(runPolicy={"suspend": True})
    assert planner.plan(world((await cluster.read()).job, PODS)).status.state is State.SUSPENDING
    cluster.set_status(state=State.PENDING, attempt=2, ranks_started=False)
    cluster.edit(runPolicy={"suspend": False})
    assert planner.plan(world((await cluster.read()).job)).reason is Reason.INVALID_SPEC


async def test_each_edit_gets_one_answer_from_a_dry_run() -> None:
    cluster = Cluster()
    cluster.dry_run.side_effect = [Unavailable("no answer"), "no such volume", None]

    async def check() -> list[bool]:
        return [await cluster.specs.check_update(await cluster.read()) for _ in range(3)]

    assert await check() == [True] * 3 and cluster.dry_run.await_count == 0
    cluster.edit(image="refused")
    assert await check() == [True, False, True]
    cluster.set_status(step=5)
    assert (await cluster.read()).job.spec.image == "own" and not cluster.requests
    cluster.edit(image="corrected")
    assert await check() == [True] * 3 and cluster.dry_run.await_count == 3
    assert (await cluster.read()).job.spec.image == "corrected"


def test_invalid_log_rule_is_reported_only_as_an_ignored_setting() -> None:
    watchdog = {"logRules": [{"name": "bad", "pattern": "("}]}
    job = parse(job_body(status=builders.status().to_json(), watchdog=watchdog)).job
    status = planner.plan(world(job, PODS)).status
    assert [warning.reason for warning in status.warnings if "RE2" in warning.describe()] == ["SpecIgnored"]


async def test_failed_write_is_repeated_later() -> None:
    cluster = Cluster(refuses_writes=True)
    await cluster.save()
    cluster.refuses_writes = False
    await cluster.save()
    assert cluster.record is None
    cluster.now += RETRY_SECONDS
    await cluster.save()
    assert cluster.record is not None


async def test_record_of_an_earlier_revision_is_not_used() -> None:
    cluster = Cluster()
    await cluster.save()
    cluster.edit(image="next")
    cluster.set_status(revision=(await cluster.read()).job.revision)
    cluster.edit(**OVERSIZED)
    cluster.restart_operator()
    assert "spec.args has 97 KiB" in str((await cluster.read()).explain_unmanaged(has_pods=True))


TTL = {"runPolicy": {"ttlSecondsAfterFinished": 60}}


async def run_under_other_version(**status: Any) -> Cluster:
    """Return a job that was accepted by an operator which hashes differently."""
    cluster = Cluster()
    await cluster.save()
    cluster.set_status(revision=Revision(generation=1, hashes=("hook=0", "image=0")), **status)
    cluster.requests.clear()
    return cluster


@pytest.mark.parametrize(("edit", "fields"), [(None, []), (TTL, []), ({"args": ["--lr", "2"]}, ["args"])])
@pytest.mark.parametrize("state", [State.RUNNING, State.SUSPENDED, State.FAILED])
async def test_only_the_users_edit_counts_after_an_upgrade(edit: Any, fields: list[str], state: State) -> None:
    cluster = await run_under_other_version(state=state)
    if edit:
        cluster.edit(**edit)
    cluster.restart_operator()
    assert list_outdated_fields((await cluster.read()).job) == fields
    cluster.set_status(step=5)
    assert list_outdated_fields((await cluster.read()).job) == fields
    assert cluster.requests == (["read"] if edit else [])


async def test_value_that_the_api_server_adds_is_no_edit_and_joins_the_record() -> None:
    cluster = Cluster()
    await cluster.save()
    cluster.body["spec"]["hook"] = {"mode": "Disabled"}
    cluster.set_status()
    parsed = await cluster.read()
    plan = await cluster.specs.save(parsed, planner.plan(world(parsed.job, PODS)))
    assert plan.urgent and plan.status.revision == parsed.job.revision

    cluster.set_status(revision=plan.status.revision, saved_generation=plan.status.saved_generation)
    cluster.edit(**TTL)
    cluster.restart_operator()
    assert list_outdated_fields((await cluster.read()).job) == []


@pytest.mark.parametrize("fault", ["missing", "damaged", "forbidden", "ahead"])
@pytest.mark.parametrize(("edit", "fields"), [(TTL, []), ({"image": "next"}, ["image"])])
async def test_stored_hashes_find_the_edit_without_a_usable_record(fault: str, edit: Any, fields: list[str]) -> None:
    cluster = Cluster()
    await cluster.save()
    cluster.edit(**edit)
    match fault:
        case "missing":
            cluster.record = None
        case "damaged":
            cluster.record["data"] = "AAAA"
        case "forbidden":
            cluster.read_error = Forbidden("no")
        case "ahead":  # The operator has stopped between the record and the status.
            parsed = await cluster.read()
            status = update_status(parsed.job.status, revision=parsed.job.revision)
            await cluster.specs.save(parsed, Plan(reason=Reason.TRAINING, message="", status=status))
    cluster.restart_operator()
    parsed = await cluster.read()
    assert list_outdated_fields(parsed.job) == fields and parsed.explain_unmanaged(has_pods=True) is None


@pytest.mark.parametrize("recovers", [True, False])
async def test_edit_waits_for_an_unavailable_record_until_a_deadline(recovers: bool) -> None:
    cluster = await run_under_other_version()
    cluster.edit(**TTL)
    cluster.restart_operator()
    cluster.read_error = Unavailable("no answer")
    with pytest.raises(Unavailable):
        await cluster.read()
    cluster.now += READ_DEADLINE_SECONDS
    if recovers:
        cluster.read_error = None
    assert bool(list_outdated_fields((await cluster.read()).job)) is not recovers


def test_unknown_spec_fields_are_named_and_free_form_keys_are_kept() -> None:
    config = {"model_type": "llama", "vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1, "own_key": 7}
    training = {"steps": 1, "next": 1, "model": {"config": config}}
    body = job_body(training=training, command=None, alerts=[{"receiver": "a", "next": 1}], next=False)
    job = parse(body).job
    assert set(job.unknown_fields) == {"training.next", "alerts.0.next", "next"} and "next" in body["spec"]
    assert job.spec.to_json()["training"]["model"]["config"]["own_key"] == 7
    assert "spec.training.next" in get_warning_text(planner.plan(world(job)).status, "UnknownField")


def test_status_writes_keep_unknown_fields() -> None:
    failure = {"at": "2026-11-30T12:00:00Z", "reason": "RankKilled", "cause": "", "attempt": 1}
    stored = read_status(
        {
            "attempt": 2,
            "next": 1,
            "progress": {"step": 3, "loss": "1", "next": 2},
            "internal": {"lineage": [{"attempt": 1, "next": 3}]},
            "failureHistory": [failure | {"attempt": 0, "next": 0}, failure | {"next": 4}],
            "wait": {"kind": "Next"},
        }
    )
    assert not stored.error and stored.status.wait is None
    status = update_last_failure(stored.status, recovered_seconds=5)
    written = stored.build_update(update_status(status, step=4, loss=None, failure_history=status.failure_history[1:]))
    assert (written["next"], written["progress"]["next"], written["internal"]["lineage"][0]["next"]) == (1, 2, 3)
    assert [(entry["next"], entry["recoveredSeconds"]) for entry in written["failureHistory"]] == [(4, 5)]
    assert written["progress"]["step"] == 4 and "loss" not in written["progress"] and "wait" not in written


@pytest.mark.parametrize(
    "status",
    [
        {"state": "Next"},
        {"checkpoints": {"lastCommitted": {"step": 5, "attempt": 1, "tier": "next", "at": "2026-01-01T00:00:00Z"}}},
    ],
)
def test_unreadable_essential_status_is_reported_and_not_overwritten(status: dict[str, Any]) -> None:
    parsed = parse(job_body(status=status))
    cause = parsed.explain_unmanaged(has_pods=False)
    assert cause is not None
    plan = plan_unmanaged(world(parsed.job, PODS), cause)
    written = parsed.stored.build_update(plan.status)
    assert not any(isinstance(action, DeletePod) for action in plan.actions)
    assert [warning["reason"] for warning in written["warnings"]] == ["Unmanaged"]
    assert written["state"] == status.get("state", "Pending")
    assert written["checkpoints"].get("lastCommitted") == status.get("checkpoints", {}).get("lastCommitted")


def test_planner_clears_warnings_that_it_did_not_observe() -> None:
    status = builders.status(warnings=(builders.warning("Next"), builders.warning("Unmanaged")))
    assert not {"Next", "Unmanaged"} & {
        w.reason for w in planner.plan(world(builders.job(status), PODS)).status.warnings
    }


@pytest.mark.parametrize(
    ("policy", "eviction", "final_state"),
    [
        ({"suspend": True}, None, State.SUSPENDED),
        ({"activeDeadlineSeconds": 1}, None, State.FAILED),
        ({}, Eviction(message="preempted", is_preemption=True), State.SUSPENDED),
    ],
)
def test_unmanaged_job_gives_up_its_pods_and_quota(policy: Any, eviction: Eviction | None, final_state: State) -> None:
    status = builders.status(allocated_at="2026-01-01T00:00:00Z").to_json()
    job = parse(job_body(status=status, runPolicy=policy, **OVERSIZED)).job
    group = Group(name="g", settings="", size=2, reserved=True, eviction=eviction)
    schedulers = {KUEUE: SchedulerState(group=group)}
    plan = plan_unmanaged(world(job, PODS, schedulers=schedulers), "a bug")
    assert [type(action) for action in plan.actions if isinstance(action, DeletePod | ChangeGroup)] == [DeletePod] * 2
    plan = plan_unmanaged(world(replace(job, status=plan.status), schedulers=schedulers), "a bug")
    assert plan.status.state is final_state
    assert ChangeGroup(scheduler=KUEUE, operation=GroupOperation.DELETE) in plan.actions
