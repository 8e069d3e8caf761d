"""Tests each monitor's format of health signals through the real parsers, the assessment and the planner."""

import json
from typing import Any

import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_operator import planner
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import (
    AscendRecord,
    NodeRecord,
    parse_ascend_devices,
    parse_node,
    parse_pod,
)
from ciuic_operator.controller.node_health import NodeHealth
from ciuic_operator.model.node_signals import Response, SignalTable, parse_signal_table
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.placement.flagged_nodes import should_leave_now
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes, relax_exclusions
from tests.support.builders import (
    PODS,
    get_warning_text,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    status,
    training_report,
    world,
)
from tests.support.node_signals import (
    ASCEND_ANNOTATIONS,
    FLAGS,
    HEALTHY,
    PRESETS,
    TERMINATION,
    Flag,
    Json,
    build_ascend_fault,
    load_presets,
)
from tests.unit.operator.planner.worlds import SPARE_POD

each_preset = pytest.mark.parametrize("flag", FLAGS, ids=lambda flag: flag.preset)
NVSENTINEL, DEADLOCK = FLAGS[:2]
UNSCHEDULABLE_SPARE = pod(SPARE, 2, node=None, phase="Pending", unschedulable="0/2 nodes are available")


def encode(body: Json, uid: str) -> bytes:
    return json.dumps(body | {"metadata": body["metadata"] | {"uid": uid, "resourceVersion": "1"}}).encode()


class Cluster:
    """Nodes with 8 GPUs and the given flags, and nodes without GPUs. Each pod requests `gpus` of them."""

    def __init__(self, *flags: Flag, table: SignalTable | None = None, gpus: int = 8, cpu_nodes: int = 0) -> None:
        table = table or load_presets()
        self.flags = {f"node{number}": flag for number, flag in enumerate(flags)}
        self.gpus = gpus
        self.nodes: ObjectCache[NodeRecord] = ObjectCache({}, lambda before, after: None)
        devices: ObjectCache[AscendRecord] = ObjectCache(
            {"node": lambda record: record.node}, lambda before, after: None
        )
        for name, flag in self.flags.items():
            node = flag.build_node(name)
            node["status"] |= {"capacity": {"nvidia.com/gpu": "8"}, "allocatable": {"nvidia.com/gpu": "8"}}
            self.nodes.update_from_watch(parse_node(encode(node, name), table))
            devices.update_from_watch(parse_ascend_devices(encode(flag.build_config_map(name), name), table))
        for name in (f"cpu{number}" for number in range(cpu_nodes)):
            self.nodes.update_from_watch(parse_node(encode(HEALTHY.build_node(name), name), table))
        self.health = NodeHealth(self.nodes, devices, table)

    def observe(self, base: World) -> World:
        pods = tuple(self._add_devices(item) for item in base.pods)
        nodes = {
            record.uid: self.health.assess(record.node, [item for item in pods if item.node == record.uid])
            for record in self.nodes
        }
        used = {item.node for item in pods} | {entry.node for entry in base.job.status.excluded_nodes}
        observed = replace(base, pods=pods, nodes={name: node for name, node in nodes.items() if name in used})
        free = {name: node for name, node in nodes.items() if name not in used and not node.must_be_left}
        return replace(observed, free_nodes=free) if needs_free_nodes(observed) else observed

    def plan(self, base: World) -> Plan:
        return planner.plan(self.observe(base))

    def _add_devices(self, item: Pod) -> Pod:
        container = self.flags.get(item.node or "", HEALTHY).build_container_status()
        body = {
            "metadata": {"name": item.name, "annotations": ASCEND_ANNOTATIONS},
            "spec": {"containers": [{"resources": {"limits": {"nvidia.com/gpu": str(self.gpus)}}}]},
            "status": {"containerStatuses": [container]},
        }
        parsed = parse_pod(encode(body, item.uid)).pod
        return replace(item, gpus=parsed.gpus, device_states=parsed.device_states, ascend_devices=parsed.ascend_devices)


def training(*spares: Pod, is_warm: bool = False, current: JobStatus | None = None, **fields: Any) -> World:
    reports = {0: training_report(0), 1: training_report(1)} | ({SPARE: quiesced_report(2, 1)} if is_warm else {})
    return world(job(current or status(next_incarnation=3), **fields), (*PODS, *spares), reports)


def list_deleted(plan: Plan) -> list[str]:
    return [action.name for action in plan.actions if isinstance(action, DeletePod)]


def is_undisturbed(plan: Plan) -> bool:
    return plan.reason is Reason.TRAINING and not any(isinstance(item, CreatePod | DeletePod) for item in plan.actions)


def test_each_preset_has_an_example() -> None:
    assert {flag.preset for flag in (*FLAGS, TERMINATION)} == set(PRESETS)


@each_preset
def test_flagged_node_is_left_once_the_pod_has_somewhere_to_go(flag: Flag) -> None:
    cluster = Cluster(HEALTHY, flag, HEALTHY, table=load_presets(flag.preset))
    first = cluster.plan(training())
    assert [action.slot for action in first.actions if isinstance(action, CreatePod)] == [SPARE]
    (exclusion,) = first.status.excluded_nodes
    assert exclusion.node == "node1" and flag.text in exclusion.message and not list_deleted(first)
    assert flag.text in get_warning_text(first.status, "NodeFlagged")

    assert is_undisturbed(cluster.plan(training(UNSCHEDULABLE_SPARE)))
    assert list_deleted(cluster.plan(training(SPARE_POD))) == ["tiny-1-1"] * (flag.action is Response.LEAVE)
    move = cluster.plan(training(SPARE_POD, is_warm=True))
    assert list_deleted(move) == ["tiny-1-1"] and flag.text in move.message


@each_preset
def test_exclusion_outlasts_the_pod_and_ends_with_the_signal(flag: Flag) -> None:
    cluster = Cluster(HEALTHY, flag, HEALTHY)
    flagged = cluster.plan(training()).status
    moved = replace(training(current=flagged), pods=(pod(0), pod(1, node="node2")))
    after = cluster.plan(moved).status
    assert after.excluded_nodes == flagged.excluded_nodes and not get_warning_text(after, "NodeFlagged")
    cleared = Cluster(HEALTHY, HEALTHY, HEALTHY).plan(training(SPARE_POD, is_warm=True, current=flagged))
    assert not cleared.status.excluded_nodes and list_deleted(cleared) == [SPARE_POD.name]


@each_preset
def test_job_keeps_training_and_warns_if_all_nodes_are_flagged(flag: Flag) -> None:
    cluster = Cluster(flag, flag, flag, cpu_nodes=10)
    plan = cluster.plan(training(SPARE_POD, is_warm=True))
    assert plan.reason is Reason.TRAINING and not {"tiny-0-0", "tiny-1-1"} & {*list_deleted(plan)}
    assert flag.text in get_warning_text(plan.status, "NodeFlagged")
    assert not cluster.health.list_avoided_nodes()
    if flag.preset != "deviceHealth":  # The devices of other pods are not counted.
        assert is_undisturbed(cluster.plan(training())) and not plan.status.excluded_nodes
        assert "Too many nodes" in get_warning_text(plan.status, "NodeFlagged")


def test_broken_monitor_does_not_hide_another_signal() -> None:
    both = replace(NVSENTINEL, conditions=NVSENTINEL.conditions | DEADLOCK.conditions)
    plan = Cluster(DEADLOCK, both, DEADLOCK).plan(training(SPARE_POD, is_warm=True))
    assert list_deleted(plan) == ["tiny-1-1"] and NVSENTINEL.text in plan.message


def test_terminating_nodes_are_left_even_if_all_are_and_there_is_no_room() -> None:
    plan = Cluster(TERMINATION, TERMINATION).plan(training(UNSCHEDULABLE_SPARE))
    assert {"tiny-0-0", "tiny-1-1"} <= {*list_deleted(plan)} and TERMINATION.text in plan.message


@pytest.mark.parametrize(
    ("flag", "gpus"),
    [
        pytest.param(Flag(cordoned=True), 8, id="cordon"),
        pytest.param(Flag(conditions={"GpuMemWatch": "False", "KernelReady": "True"}), 8, id="healthy polarities"),
        pytest.param(Flag(conditions={"GpuMemWatch": "Unknown", "KernelReady": "Unknown"}), 8, id="unknown"),
        pytest.param(Flag(conditions={"GpuDcgmConnectivityFailure": "True"}), 8, id="the monitor has failed"),
        pytest.param(Flag(labels={"sagemaker.amazonaws.com/node-health-status": "Schedulable"}), 8, id="label"),
        pytest.param(Flag(labels={"cloud.google.com/scheduled-maintenance-time": "1"}), 8, id="only avoided"),
        pytest.param(Flag(gpu_health="Unknown"), 8, id="unknown device health"),
        pytest.param(Flag(ascend_lists=build_ascend_fault("Ascend910-7")), 8, id="another pod's NPU"),
        pytest.param(Flag(conditions={"NvidiaXID79Error": "True"}), 2, id="possibly another pod's GPU"),
    ],
)
def test_pod_stays_without_a_fault_of_its_own(flag: Flag, gpus: int) -> None:
    plan = Cluster(HEALTHY, flag, HEALTHY, gpus=gpus).plan(training())
    assert is_undisturbed(plan) and not plan.status.excluded_nodes and not get_warning_text(plan.status, "NodeFlagged")


def test_shared_node_is_left_when_it_is_cordoned_for_a_gpu_fault() -> None:
    flag = Flag(conditions={"NvidiaXID79Error": "True"}, cordoned=True)
    assert list_deleted(Cluster(HEALTHY, flag, HEALTHY, gpus=2).plan(training(SPARE_POD))) == ["tiny-1-1"]


def test_new_pods_avoid_flagged_nodes_that_the_job_has_never_used() -> None:
    maintenance = Flag(labels={"cloud.google.com/scheduled-maintenance-time": "1"})
    assert Cluster(HEALTHY, HEALTHY, maintenance, DEADLOCK).health.list_avoided_nodes() == ("node2", "node3")


@pytest.mark.parametrize(
    ("free_nodes", "spares", "is_replaced"),
    [(0, (), False), (1, (UNSCHEDULABLE_SPARE,), False), (1, (), True), (1, (SPARE_POD,), True)],
)
def test_restart_gives_up_a_flagged_node_only_for_another(
    free_nodes: int, spares: tuple[Pod, ...], is_replaced: bool
) -> None:
    """The node is cordoned, so the pod could not return."""
    reports = {slot: quiesced_report(slot, 2) for slot in range(2)}
    base = world(job(restarting(next_incarnation=3)), (*PODS, *spares), reports)
    plan = Cluster(HEALTHY, NVSENTINEL, *[HEALTHY] * free_nodes).plan(base)
    assert ("tiny-1-1" in list_deleted(plan)) is is_replaced
    assert plan.status.ranks_started is not is_replaced


def test_job_that_had_to_return_to_a_flagged_node_looks_for_another() -> None:
    cluster = Cluster(HEALTHY, DEADLOCK, HEALTHY)
    relaxed = relax_exclusions(cluster.plan(training()).status)
    starting = cluster.plan(world(job(restarting(excluded_nodes=relaxed.excluded_nodes)), PODS))
    assert [entry.required for entry in starting.status.excluded_nodes] == [False]
    assert list_deleted(cluster.plan(training(SPARE_POD, current=relaxed))) == ["tiny-1-1"]


@pytest.mark.parametrize("free_nodes", [0, 1])
def test_job_with_a_quota_leaves_first_if_a_node_is_free(free_nodes: int) -> None:
    cluster = Cluster(HEALTHY, NVSENTINEL, *[HEALTHY] * free_nodes)
    base = training(current=cluster.plan(training()).status)
    queued = cluster.observe(replace(base, job=replace(base.job, labels={"kueue.x-k8s.io/queue-name": "team"})))
    assert should_leave_now(queued, [queued.current_pods[1]]) is bool(free_nodes)


def test_notify_only_reports_the_signal_without_a_move() -> None:
    base = training()
    watchdog = base.job.watchdog_config.model_validate({"notifyOnly": ["NodeSignal"]})
    notifying = replace(base.job, spec=base.job.spec.model_copy(update={"watchdog": watchdog}))
    plan = Cluster(HEALTHY, DEADLOCK, HEALTHY).plan(replace(base, job=notifying))
    assert is_undisturbed(plan) and "allow no move" in get_warning_text(plan.status, "NodeFlagged")


def test_earlier_row_overrides_a_preset() -> None:
    ignored = {"source": "Condition", "names": ["Kernel*"], "action": "Ignore"}
    table = parse_signal_table(json.dumps([ignored, *PRESETS["nodeProblemDetector"]]))
    assert is_undisturbed(Cluster(HEALTHY, DEADLOCK, HEALTHY, table=table).plan(training()))
