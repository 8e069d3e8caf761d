"""The scheduler adapters, and the checks of their scheduling settings."""

import json
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.names import SPARE
from ciuic_api.schedulers import SCHEDULERS, find_scheduling_errors
from ciuic_api.schedulers.adapter import AnyScheduler, GroupOperation, SchedulerError
from ciuic_api.schedulers.kueue import (
    ANNOTATION_GATES,
    KUEUE,
    LABEL_MAX_SECONDS,
    LABEL_PRIORITY_CLASS,
    LABEL_QUEUE,
    PRIORITY_CLASSES,
    WORKLOAD_PRIORITY_CLASSES,
    Workload,
)
from ciuic_api.schedulers.volcano import VOLCANO
from ciuic_api.spec.pod.merge import merge_template
from ciuic_operator.model.world import Job
from ciuic_operator.planner.placement.quota import covers_new_pods
from ciuic_operator.pods.builder import build_rank_pod
from tests.unit.operator.scheduled_jobs import (
    CLUSTER_OBJECTS,
    PLATFORM,
    RACK,
    TOLERATION,
    admit,
    make_context,
    make_job,
)

ANNOTATED = {"metadata": {"annotations": {"kueue.x-k8s.io/podset-preferred-topology": "example.com/rack"}}}

ONE_CPU = {"spec": {"containers": [{"name": "trainer", "resources": {"limits": {"cpu": 1}}}]}}


def make_template(**container: Any) -> dict[str, Any]:
    return {"spec": {"containers": [{"name": "trainer", **container}]}}


@pytest.mark.parametrize("scheduler", SCHEDULERS.values(), ids=SCHEDULERS)
async def test_adapter_reads_back_its_group_and_finds_nothing_to_change(scheduler: AnyScheduler) -> None:
    job = make_job(scheduling={"gangScheduler": scheduler.name}) if scheduler.places_pods else make_job("team")
    assert job.schedulers == (scheduler,) and not [*find_scheduling_errors(job.scheduler_request)]
    context = make_context(job, scheduler)
    group = scheduler.read_group({"metadata": {}} | await scheduler.build_group(context), name="tiny-1", settings="")
    assert group.size == job.nodes and not scheduler.is_outdated(context.request, group)
    assert covers_new_pods(job, scheduler, group)
    assert scheduler.plan_update(context.request, group, is_idle=True, is_ready=False) is None
    assert "tiny-1" in json.dumps(await scheduler.build_membership(context, group, 0))


async def test_evicted_workload_gives_back_its_quota() -> None:
    since = {"status": "True", "lastTransitionTime": "2026-11-30T11:59:00Z"}
    conditions = [{"type": "Admitted", **since}, {"type": "Evicted", "reason": "Preempted", "message": "m", **since}]
    workload = Workload(name="w", settings="", size=2, status={"conditions": conditions})
    patch = await KUEUE.build_patch(make_context(make_job("team"), KUEUE), workload, GroupOperation.RELEASE)
    status = patch["status"]
    assert (status["admission"], status["accumulatedPastExecutionTimeSeconds"]) == (None, 60)
    assert {item["type"] for item in status["conditions"] if item["status"] == "True"} == {"Evicted", "Requeued"}


async def test_workload_has_the_spares_and_the_topology_but_no_environment() -> None:
    template = ANNOTATED | make_template(env=[{"name": "TOKEN", "value": "hunter2"}])
    job = make_job("team", podTemplate=template, watchdog={"spares": 1})
    workload = await KUEUE.build_group(make_context(job, KUEUE))
    (pod_set,) = workload["spec"]["podSets"]
    assert (pod_set["count"], pod_set["topologyRequest"]["preferred"]) == (3, "example.com/rack")
    assert "hunter2" not in json.dumps(workload)


def set_classes(monkeypatch: pytest.MonkeyPatch, **values: int) -> None:
    classes = [{"metadata": {"name": name}, "value": value} for name, value in values.items()]
    monkeypatch.setitem(CLUSTER_OBJECTS, WORKLOAD_PRIORITY_CLASSES, classes)
    monkeypatch.setitem(CLUSTER_OBJECTS, PRIORITY_CLASSES, [{"metadata": {"name": "pods"}, "value": 7}])


def make_queued_job(priority_class: str = "", gates: str = "", **spec: Any) -> Job:
    labels = {LABEL_QUEUE: "team", LABEL_PRIORITY_CLASS: priority_class}
    return replace(make_job(**spec), labels=labels, scheduler_annotations={ANNOTATION_GATES: gates})


async def plan_update(job: Job, workload: Workload) -> GroupOperation | None:
    workload = await KUEUE.complete_group(workload, make_context(job, KUEUE).list_objects)
    return KUEUE.plan_update(job.scheduler_request, workload, is_idle=not workload.reserved, is_ready=None)


@pytest.mark.parametrize(
    ("classes", "label", "pod_class", "priority"),
    [
        ({"default": 100, "high": 900}, "", "", 100),
        ({"default": 100, "high": 900}, "", "pods", 100),
        ({"default": 100, "high": 900}, "high", "pods", 900),
        ({"high": 900}, "", "pods", 7),
        ({"high": 900}, "", "", 0),
    ],
)
async def test_priority_is_chosen_as_for_the_jobs_of_kueue_and_then_stays(
    monkeypatch: pytest.MonkeyPatch, classes: dict[str, int], label: str, pod_class: str, priority: int
) -> None:
    set_classes(monkeypatch, **classes)
    job = make_queued_job(label, podTemplate={"spec": {"priorityClassName": pod_class}})
    assert (await KUEUE.build_group(make_context(job, KUEUE)))["spec"]["priority"] == priority
    for reserved in (False, True):
        workload = replace(await admit(job), reserved=reserved)
        assert await plan_update(job, workload) is None
        assert KUEUE.list_unapplied_settings(job.scheduler_request, workload) == []


@pytest.mark.parametrize(
    ("before", "label", "after", "priority"),
    [({}, "", {"default": 100}, 100), ({"default": 100}, "", {}, 0), ({"high": 900}, "high", {"default": 100}, 100)],
    ids=["default is created", "default is deleted", "label is removed"],
)
async def test_only_a_waiting_workload_follows_the_default_class(
    monkeypatch: pytest.MonkeyPatch, before: dict[str, int], label: str, after: dict[str, int], priority: int
) -> None:
    set_classes(monkeypatch, **before)
    waiting = await admit(make_queued_job(label))
    set_classes(monkeypatch, **after)
    job = make_queued_job()
    assert await plan_update(job, waiting) is GroupOperation.SET_PRIORITY
    patch = await KUEUE.build_patch(make_context(job, KUEUE), waiting, GroupOperation.SET_PRIORITY)
    assert patch["spec"]["priority"] == priority
    admitted = replace(waiting, reserved=True)
    assert await plan_update(job, admitted) is None
    assert bool(KUEUE.list_unapplied_settings(job.scheduler_request, admitted)) == bool(label)


@pytest.mark.parametrize(
    ("gates", "kept"), [("x.io/data", "x.io/data"), ("", None), ("x.io/data,x.io/new", "x.io/data")]
)
async def test_gates_that_leave_the_job_leave_its_workload(gates: str, kept: str | None) -> None:
    workload = await admit(make_queued_job(gates="x.io/budget, x.io/data"))
    assert await plan_update(make_queued_job(gates="x.io/data,x.io/budget"), workload) is None
    job = make_queued_job(gates=gates)
    assert await plan_update(job, replace(workload, reserved="new" in gates)) is GroupOperation.REMOVE_GATES
    patch = await KUEUE.build_patch(make_context(job, KUEUE), workload, GroupOperation.REMOVE_GATES)
    assert patch == {"metadata": {"annotations": {ANNOTATION_GATES: kept}}}


async def test_new_gate_replaces_only_a_waiting_workload() -> None:
    waiting = await admit(make_queued_job())
    job = make_queued_job(gates="x.io/budget")
    assert await plan_update(job, waiting) is GroupOperation.DELETE
    admitted = replace(waiting, reserved=True)
    assert await plan_update(job, admitted) is None
    (message,) = KUEUE.list_unapplied_settings(job.scheduler_request, admitted)
    assert ANNOTATION_GATES in message


async def test_pod_gets_the_updates_of_flavors_and_admission_checks() -> None:
    context = make_context(make_job("team"), KUEUE)
    status = {
        "admission": {"podSetAssignments": [{"flavors": {"cpu": "spot"}, "topologyAssignment": {}}]},
        "admissionChecks": [{"podSetUpdates": [{"annotations": {"a": "b"}}]}],
    }
    workload = Workload(name="w", settings="", size=2, status=status)
    pod = merge_template(context.pod, await KUEUE.build_membership(context, workload, 1))
    assert pod["spec"]["nodeSelector"] == {"pool": "spot"} and pod["spec"]["tolerations"] == [TOLERATION]
    assert pod["spec"]["schedulingGates"] == [{"name": "kueue.x-k8s.io/topology"}]
    assert pod["metadata"]["annotations"]["a"] == "b"


async def test_volcano_pod_group() -> None:
    template = make_template(resources={"requests": {"cpu": "250m"}, "limits": {"cpu": 4, "example.com/gpu": 10}})
    scheduling = {"gangScheduler": "Volcano", "queue": "gpu", "topology": {"key": "spine", "mode": "Preferred"}}
    job = make_job(scheduling=scheduling, podTemplate=template)
    spec = (await VOLCANO.build_group(make_context(job, VOLCANO)))["spec"]
    assert spec["minResources"].items() >= {"cpu": "0.5", "example.com/gpu": "20"}.items()
    assert (spec["minMember"], spec["queue"]) == (2, "gpu")
    assert spec["networkTopology"] == {"mode": "soft", "highestTierName": "spine"}
    with pytest.raises(SchedulerError, match="use one of spine"):
        await VOLCANO.build_group(make_context(make_job(scheduling=scheduling | {"topology": RACK}), VOLCANO))


@pytest.mark.parametrize(
    "container",
    [
        {"resources": {"limits": {"cpu": "500m", "ephemeral-storage": "107374182400m"}, "requests": {}}},
        {"resources": {"limits": {"cpu": "0.5", "ephemeral-storage": "0.1Gi"}}, "env": [{"name": "A"}]},
    ],
)
async def test_only_placement_changes_need_a_new_admission(container: dict[str, Any]) -> None:
    template = make_template(resources={"limits": {"cpu": "0.5", "ephemeral-storage": "0.1Gi"}})
    workload = await admit(replace(make_job("team", podTemplate=template), avoid_nodes=("node7",)))
    job = make_job("team", image="other", podTemplate=make_template(**container))
    assert covers_new_pods(job, KUEUE, workload)
    spare = build_rank_pod(replace(job, avoid_nodes=("node8",)), SPARE, 5, PLATFORM, bad_nodes=("node9",))
    assert KUEUE.describe_demand(spare["spec"], workload.size) == workload.demand


@pytest.mark.parametrize(
    "edit",
    [
        {"network": {"rdma": {"mode": "SharedDevice", "resourceName": "nvidia.com/gpu", "count": 8}}},
        {"network": {"rdma": {"mode": "DRA", "resourceClaimTemplateName": "nics"}}},
        {"training": {"steps": 100, "snapshots": {"sizeLimit": "500Gi"}}},
        {"training": {"steps": 100, "snapshots": {"peers": 1}}},
        {"elastic": {"minNodes": 1}},
        {"podTemplate": make_template(name="sidecar", image="x", resources={"limits": {"cpu": 1}})},
        {"podTemplate": make_template(resources={"limits": {"cpu": 1, "nvidia.com/gpu": 8}})},
        {"podTemplate": merge_template(ONE_CPU, make_template(name="gets-default-requests", image="x"))},
        {"podTemplate": merge_template(ONE_CPU, {"spec": {"nodeSelector": {"pool": ""}}})},
        {"podTemplate": merge_template(ONE_CPU, {"spec": {"tolerations": [{"operator": "Exists"}]}})},
        {"podTemplate": merge_template(ONE_CPU, {"spec": {"runtimeClassName": "has-overhead"}})},
    ],
)
async def test_edit_cannot_raise_the_requests_of_an_admitted_job(edit: dict[str, Any]) -> None:
    workload = await admit(make_job("team", podTemplate=ONE_CPU))
    assert not covers_new_pods(make_job("team", **{"podTemplate": ONE_CPU} | edit), KUEUE, workload)


def test_assigned_nodes_are_decoded() -> None:
    slices = [
        {"valuesPerLevel": [{"individual": {"prefix": "gpu-", "roots": ["1", "2"]}}]},
        {"valuesPerLevel": [{"universal": "big"}]},
    ]
    assignment = {"topologyAssignment": {"levels": ["kubernetes.io/hostname"], "slices": slices}}
    body = {
        "metadata": {"name": "w", "namespace": "team", "uid": "u", "resourceVersion": "1"},
        "spec": {"podSets": [{"count": 3}]},
        "status": {"admission": {"podSetAssignments": [assignment]}},
    }
    assert KUEUE.read_group(body, name="w", settings="").assigned_nodes == {"gpu-1", "gpu-2", "big"}


@pytest.mark.parametrize(
    ("job", "text"),
    [
        (make_job(scheduling={"queue": "a"}), "for a Volcano queue"),
        (make_job(scheduling={"topology": RACK}), "needs a scheduler"),
        (
            make_job(scheduling={"gangScheduler": "Kubernetes", "topology": RACK | {"mode": "Preferred"}}),
            "use Required",
        ),
        (make_job(podTemplate={"metadata": {"labels": {LABEL_QUEUE: "a"}}}), "move it to the job's labels"),
        (make_job("a", scheduling={"topology": RACK}, podTemplate=ANNOTATED), "keep only one"),
        (make_job("a", podTemplate={"spec": {"nodeName": "n"}}), "use nodeSelector"),
        (replace(make_job(), labels={LABEL_QUEUE: "a", LABEL_MAX_SECONDS: "1h"}), "use a number of seconds"),
        (make_job("a", podTemplate={"metadata": {"annotations": {"kueue.x-k8s.io/other": "1"}}}), "not supported"),
        (
            make_job(
                scheduling={"gangScheduler": "Volcano"}, podTemplate={"spec": {"schedulerName": "default-scheduler"}}
            ),
            "ignores Volcano's PodGroups",
        ),
    ],
)
def test_setting_without_effect_is_rejected(job: Job, text: str) -> None:
    (error,) = find_scheduling_errors(job.scheduler_request)
    assert text in error
