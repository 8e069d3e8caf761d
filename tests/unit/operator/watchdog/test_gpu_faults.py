"""Tests for when a GPU fault is only reported, when it restarts ranks and when it moves a pod to another node."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace as replace_struct

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import BUILTIN_RULES
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import ExcludedNode, ExclusionReason, PhaseDuration
from ciuic_api.wire.messages import Diagnostics, GpuFault, LogObservation, RankOutput, RankState, Report
from ciuic_operator import planner
from ciuic_operator.model.phase_timeouts import hash_timing_fields
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Job, Node
from ciuic_operator.planner.placement.node_exclusion import EXCLUSION_SECONDS
from ciuic_operator.watchdog import gpu_faults
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    State,
    checkpoint,
    exited_report,
    get_warning_text,
    job,
    quiesced_report,
    replace,
    restarting,
    run_state,
    status,
    training_report,
    world,
)

UNCONTAINED = GpuFault(gpu=3, xid=95)
ILLEGAL_ACCESS = GpuFault(gpu=3, xid=31)
QUICK = status(
    phase_durations=(PhaseDuration(phase=Phase.STEP, p99_milliseconds=500),),
    phase_durations_hash=hash_timing_fields(job().spec),
)
"""This job has short steps, so its step timeout is 30 s."""
FAILED = AgentFailure(reason="RankExited", message="", rank=0, at_seconds_ago=0.1)


def report_with_fault(fault: GpuFault, stalled_seconds: float) -> Report:
    ranks = (RankState(rank=1, phase=Phase.STEP, step=17, stalled_seconds=stalled_seconds),)
    return training_report(1, ranks=ranks, gpu_faults=(fault,))


def plan_for(*reports: Report, target: Job | None = None, free: tuple[str, ...] = ()) -> Plan:
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", *free)}
    free_nodes = {name: nodes[name] for name in free}
    return planner.plan(world(target or job(QUICK), PODS, dict(enumerate(reports)), nodes=nodes, free_nodes=free_nodes))


def plan_after_diagnostics(*reports: Report, target: Job | None = None, free: tuple[str, ...] = ()) -> Plan:
    """Return the plan after every agent has uploaded the requested diagnostics."""
    first = plan_for(*reports, target=target, free=free)
    assert (first.reason, first.status.attempt) == (Reason.NO_PROGRESS, 1)
    assert {directive.diagnostics_request_id for directive in first.directives.values()} == {1}
    uploaded = [
        replace_struct(
            item,
            diagnostics=replace_struct(
                item.diagnostics or Diagnostics(attempt=1), request_id=1, uri="s3://b/stacks.json"
            ),
        )
        for item in reports
    ]
    second = plan_for(*uploaded, target=replace(target or job(), status=first.status), free=free)
    assert second.status.last_failure is None or second.status.last_failure.diagnostics_uri == "s3://b/stacks.json"
    return second


def get_warning(plan: Plan) -> str:
    return get_warning_text(plan.status, "GpuFault")


@pytest.mark.parametrize("xid", [46, 48, 62, 64, 74, 79, 95, 109, 110, 119, 120, 136, 140, 143, 155, 156, 158])
def test_xid_that_requires_a_reset_or_reboot_is_fatal(xid: int) -> None:
    report = training_report(1, gpu_faults=(GpuFault(gpu=3, xid=31, recovery=1), GpuFault(gpu=3, xid=xid, recovery=1)))
    notice = gpu_faults.describe_failed_gpu(report)
    assert notice is not None and notice.remedy is not None
    assert notice.cause.startswith(f"GPU 3 has failed (XID {xid}). ")


@pytest.mark.parametrize("xid", [8, 13, 31, 43, 45, 63, 68, 94])
def test_other_xids_are_not_fatal(xid: int) -> None:
    assert gpu_faults.describe_failed_gpu(training_report(1, gpu_faults=(GpuFault(gpu=3, xid=xid),))) is None


@pytest.mark.parametrize(
    ("fault", "stalled_seconds", "expected"),
    [
        (
            UNCONTAINED,
            29.0,
            "GPU 3 has failed (XID 95). The GPU's memory has an uncorrectable error."
            " Location: pod tiny-1-1, node node1. Reset",
        ),
        (
            GpuFault(gpu=0, recovery=2),
            1.0,
            "GPU 0 has failed: the driver requests recovery. Location: pod tiny-1-1, node node1. Reboot the node",
        ),
        (
            GpuFault(gpu=0, recovery=4),
            29.0,
            "GPU 0 is degraded. Location: pod tiny-1-1, node node1."
            " Reset the GPU (nvidia-smi -r) after the job finishes",
        ),
        (
            GpuFault(gpu=0, unresponsive=True),
            29.0,
            "The NVIDIA driver is not responding. Location: pod tiny-1-1, node node1. Reboot the node if this persists",
        ),
        (ILLEGAL_ACCESS, 29.0, ""),
    ],
)
def test_progressing_ranks_are_not_restarted(fault: GpuFault, stalled_seconds: float, expected: str) -> None:
    plan = plan_for(training_report(0), report_with_fault(fault, stalled_seconds))
    assert plan.reason is Reason.TRAINING
    assert get_warning(plan).startswith(expected) and bool(get_warning(plan)) == bool(expected)


def test_unresponsive_driver_does_not_change_the_degraded_gpu_warning() -> None:
    degraded = GpuFault(gpu=0, recovery=4)
    busy = training_report(1, gpu_faults=(degraded, GpuFault(gpu=0, unresponsive=True)))
    assert get_warning(plan_for(training_report(0), report_with_fault(degraded, 1.0))) == get_warning(
        plan_for(training_report(0), busy)
    )


def test_stall_with_a_failed_gpu_excludes_the_node_immediately() -> None:
    plan = plan_after_diagnostics(training_report(0), report_with_fault(UNCONTAINED, 31.0), free=("node2",))
    assert (plan.reason, plan.status.attempt) == (Reason.GPU_FAULT, 2)
    assert [item.node for item in plan.status.excluded_nodes] == ["node1"]
    assert plan.message.endswith(
        "The pods on node node1 are moving to another node. Restart 1 of 6."
        " Location: pod tiny-1-1, node node1. Reset the GPU (nvidia-smi -r)."
    )


def test_custom_script_is_stalled_only_if_no_rank_logs() -> None:
    def silent_for(*seconds: float) -> tuple[Report, Report]:
        broken, other = ((RankState(rank=rank, no_output_seconds=since),) for rank, since in enumerate(seconds))
        return training_report(0, ranks=broken, gpu_faults=(UNCONTAINED,)), training_report(1, ranks=other)

    script = job(status(), command=("python", "train.py"))
    assert plan_after_diagnostics(*silent_for(900.0, 90.0), target=script).reason is Reason.GPU_FAULT
    assert plan_for(*silent_for(900.0, 89.0), target=script).reason is Reason.TRAINING


def stalled_report(slot: int, seconds: float, **fields: Any) -> Report:
    return training_report(
        slot, ranks=(RankState(rank=slot, phase=Phase.STEP, step=17, stalled_seconds=seconds),), **fields
    )


def printed(rank: int, signature: str) -> Diagnostics:
    return Diagnostics(attempt=1, output=(RankOutput(rank=rank, signature=signature),))


def logged(rank: int, signature: str, seconds_ago: float) -> tuple[LogObservation]:
    rule = next(rule for rule in BUILTIN_RULES if rule.name == "cuda-fatal")
    entry = LogObservation(name=rule.name, pattern=rule.pattern, watched_seconds=999, rank=rank, signature=signature)
    return (replace_struct(entry, seen_seconds_ago=seconds_ago, first_seconds_ago=seconds_ago),)


@pytest.mark.parametrize(
    ("seconds", "victim", "broken", "signature"),
    [
        (90, {}, {"diagnostics": printed(1, "NvlsUnavailable")}, "NvlsUnavailable"),
        (90, {}, {"gpu_faults": (GpuFault(gpu=0, unresponsive=True),)}, "GpuTimedOut"),
        (21, {"log": logged(0, "KernelCrashed", 22)}, {"log": logged(1, "NvLinkError", 21)}, "NvLinkError"),
        (21, {"log": logged(0, "KernelCrashed", 22)}, {"gpu_faults": (UNCONTAINED,)}, "GpuMemoryError"),
    ],
)
def test_stall_with_hardware_evidence_moves_that_pod(
    seconds: int, victim: dict[str, Any], broken: dict[str, Any], signature: str
) -> None:
    reports = stalled_report(0, seconds, **victim), stalled_report(1, seconds, **broken)
    result = plan_after_diagnostics(*reports, free=("node2",)).status
    assert [(entry.signature, entry.node) for entry in result.failure_history] == [(signature, "node1")]
    assert [entry.node for entry in result.excluded_nodes] == ["node1"]


def test_error_that_all_stalled_pods_have_printed_blames_no_node() -> None:
    reports = (stalled_report(slot, 90, diagnostics=printed(slot, "NvlsUnavailable")) for slot in (0, 1))
    plan = plan_after_diagnostics(*reports, free=("node2",))
    assert (plan.reason, plan.status.excluded_nodes) == (Reason.HANG, ())


def test_finished_rank_is_not_stalled() -> None:
    done = RankState(rank=1, phase=Phase.EXIT, step=100, exit_code=0, stalled_seconds=60.0)
    assert (
        plan_for(training_report(0), training_report(1, ranks=(done,), gpu_faults=(UNCONTAINED,))).reason
        is Reason.TRAINING
    )


def test_ranks_restart_in_place_if_no_node_is_free() -> None:
    plan = plan_after_diagnostics(training_report(0), report_with_fault(UNCONTAINED, 31.0))
    assert (plan.reason, plan.status.excluded_nodes) == (Reason.GPU_FAULT, ())


def test_ranks_do_not_start_on_a_failed_gpu() -> None:
    """The job waits until another node is free or the GPU is repaired."""
    wants_reset = GpuFault(gpu=3, recovery=1)
    reports = [
        quiesced_report(slot, 2, local_checkpoints=(checkpoint(16),), run=run_state(2) if slot == 0 else None)
        for slot in (0, 1)
    ]
    broken = replace_struct(reports[1], gpu_faults=(wants_reset,))
    waits = plan_for(reports[0], broken, target=job(restarting()))
    assert (waits.reason, waits.status.state, waits.status.ranks_started) == (Reason.GPU_FAULT, State.RESTARTING, False)
    assert waits.message == (
        "GPU 3 has failed: the driver requests recovery."
        " No other node is free. The job resumes automatically when the GPU recovers or a node becomes available."
        " Location: pod tiny-1-1, node node1. Reset the GPU (nvidia-smi -r)."
    )
    waiting = job(waits.status)
    leaves = plan_for(reports[0], broken, target=waiting, free=("node2",))
    assert [item.node for item in leaves.status.excluded_nodes] == ["node1"]
    assert plan_for(reports[0], broken, target=job(leaves.status), free=("node2",)).reason is Reason.SAVING_CHECKPOINT
    assert plan_for(*reports, target=waiting).status.ranks_started, "it was reset"


@pytest.mark.parametrize(("minutes", "leaves"), [(9, False), (10, True)])
def test_relaxed_node_exclusion_is_retried_after_ten_minutes(minutes: int, leaves: bool) -> None:
    """The pod was unschedulable earlier, but another node may have become free since."""
    until = timestamp(NOW + timedelta(seconds=EXCLUSION_SECONDS, minutes=-minutes))
    last_choice = ExcludedNode(
        node="node1", reason=ExclusionReason.GPU_FAULT, message="a GPU was broken", until=until, required=False
    )
    reports = quiesced_report(0, 2), quiesced_report(1, 2, gpu_faults=(GpuFault(gpu=3, recovery=1),))
    plan = plan_for(*reports, target=job(restarting(excluded_nodes=(last_choice,))), free=("node2",))
    assert [item.required for item in plan.status.excluded_nodes] == [leaves]


@pytest.mark.parametrize(("fault", "reason", "slot"), [(UNCONTAINED, "GpuFault", 1), (ILLEGAL_ACCESS, "RankFailed", 0)])
def test_failed_gpu_is_blamed_for_a_rank_failure_in_another_pod(fault: GpuFault, reason: str, slot: int) -> None:
    plan = plan_for(exited_report(0, 1, failure=FAILED), report_with_fault(fault, 1.0))
    assert plan.status.last_failure is not None
    assert (plan.status.last_failure.reason, plan.status.last_failure.slot) == (reason, slot)


@pytest.mark.parametrize("fields", [{"watchdog": False}, {"notifyOnly": ["All"]}])
def test_gpu_fault_is_only_reported_if_restarts_are_disabled(fields: dict[str, Any]) -> None:
    item = job(QUICK, watchdog=fields.get("watchdog", True))
    if "notifyOnly" in fields:
        item = replace(item, spec=item.spec.model_copy(update={"watchdog": Watchdog.model_validate(fields)}))
    plan = plan_for(training_report(0), report_with_fault(UNCONTAINED, 31.0), target=item)
    assert plan.reason is Reason.TRAINING and get_warning(plan)
