"""What NVIDIA's driver says of a GPU: when it is only told, when ranks are restarted for it, and where their pod goes."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace as changed

from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import ExcludedNode, ExclusionReason, PhaseDuration
from ciuic_api.wire.messages import Diagnostics, GpuFault, RankState, Report
from ciuic_api.wire.phases import Phase
from ciuic_operator import planner
from ciuic_operator.core.model import Job, Node, Plan
from ciuic_operator.core.phase_timeouts import hash_timing_fields
from ciuic_operator.core.status import timestamp
from ciuic_operator.diagnosis import gpu_faults
from ciuic_operator.planner.placement.node_exclusion import EXCLUSION_SECONDS
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    State,
    checkpoint,
    ended,
    job,
    quiet,
    replace,
    restarting,
    run_state,
    status,
    trains,
    world,
)

UNCONTAINED = GpuFault(gpu=3, xid=95)
ILLEGAL_ACCESS = GpuFault(gpu=3, xid=31)
QUICK = status(
    phase_durations=(PhaseDuration(phase=Phase.STEP, p99_milliseconds=500),),
    phase_durations_hash=hash_timing_fields(job().spec),
)
"""Of a job that never stood still for long: 30 s are its limit."""
FAILED = AgentFailure(reason="RankExited", message="", rank=0, fingerprint="nccl", at_seconds_ago=0.1)


def beside(fault: GpuFault, unmoved_seconds: float) -> Report:
    ranks = (RankState(rank=1, phase=Phase.STEP, step=17, stalled_seconds=unmoved_seconds),)
    return trains(1, ranks=ranks, gpu_faults=(fault,))


def decided(*reports: Report, of: Job | None = None, free: tuple[str, ...] = ()) -> Plan:
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", *free)}
    found = {name: nodes[name] for name in free}
    return planner.plan(world(of or job(QUICK), PODS, dict(enumerate(reports)), nodes=nodes, free_nodes=found))


def after_stacks(*reports: Report, of: Job | None = None, free: tuple[str, ...] = ()) -> Plan:
    """What is decided once every agent has kept the stacks that it was asked for."""
    first = decided(*reports, of=of, free=free)
    assert (first.reason, first.status.attempt) == (Reason.STALLED, 1)
    assert {directive.diagnostics_request_id for directive in first.directives.values()} == {1}
    kept = [changed(one, diagnostics=Diagnostics(attempt=1, request_id=1, uri="s3://b/stacks.json")) for one in reports]
    second = decided(*kept, of=replace(of or job(), status=first.status), free=free)
    assert second.status.last_failure is None or second.status.last_failure.diagnostics_uri == "s3://b/stacks.json"
    return second


def told(plan: Plan) -> str:
    return next((c.message for c in plan.status.conditions if c.type == "GpuFault" and c.status == "True"), "")


@pytest.mark.parametrize("xid", [46, 48, 62, 74, 79, 95, 109, 110, 119, 120, 136, 140, 143, 158])
def test_after_what_the_catalogue_wants_a_reset_or_a_reboot_for_no_process_can_use_the_gpu(xid: int) -> None:
    report = trains(1, gpu_faults=(GpuFault(gpu=3, xid=31, recovery=1), GpuFault(gpu=3, xid=xid, recovery=1)))
    assert gpu_faults.describe_failed_gpu(report).startswith(
        "GPU 3 is broken: "
    ) and f"(XID {xid}); " in gpu_faults.describe_failed_gpu(report)


@pytest.mark.parametrize("xid", [8, 13, 31, 43, 45, 63, 68, 94])
def test_after_others_a_new_process_can(xid: int) -> None:
    assert gpu_faults.describe_failed_gpu(trains(1, gpu_faults=(GpuFault(gpu=3, xid=xid),))) == ""


@pytest.mark.parametrize(
    ("fault", "unmoved_seconds", "words"),
    [
        (
            UNCONTAINED,
            29.0,
            "GPU 3 is broken: an uncontained memory error (XID 95); reset the GPU (nvidia-smi -r) (pod tiny",
        ),
        (GpuFault(gpu=0, recovery=2), 1.0, "GPU 0 is broken: its driver says so; reboot the node"),
        (
            GpuFault(gpu=0, recovery=4),
            29.0,
            "GPU 0 has lost a part; reset the GPU (nvidia-smi -r) when the job is over",
        ),
        (
            GpuFault(gpu=0, unresponsive=True),
            29.0,
            "NVIDIA's driver does not answer; reboot the node if that lasts (pod tiny-1-1",
        ),
        (ILLEGAL_ACCESS, 29.0, ""),
    ],
)
def test_ranks_that_move_are_left_alone(fault: GpuFault, unmoved_seconds: float, words: str) -> None:
    plan = decided(trains(0), beside(fault, unmoved_seconds))
    assert plan.reason is Reason.TRAINING
    assert told(plan).startswith(words) and bool(told(plan)) == bool(words)


def test_a_driver_that_is_busy_at_times_says_nothing_new_of_a_worn_gpu() -> None:
    worn = GpuFault(gpu=0, recovery=4)
    busy = trains(1, gpu_faults=(worn, GpuFault(gpu=0, unresponsive=True)))
    assert told(decided(trains(0), beside(worn, 1.0))) == told(decided(trains(0), busy))


def test_who_stands_still_beside_a_broken_gpu_goes_to_another_node_at_once() -> None:
    plan = after_stacks(trains(0), beside(UNCONTAINED, 31.0), free=("node2",))
    assert (plan.reason, plan.status.attempt) == (Reason.GPU_FAULT, 2)
    assert [one.node for one in plan.status.excluded_nodes] == ["node1"]
    assert plan.message.endswith("(slot 1, pod tiny-1-1, node node1); its pods go to another node")


def test_a_script_that_only_prints_stands_still_when_no_rank_does() -> None:
    def silent_for(*seconds: float) -> tuple[Report, Report]:
        broken, other = ((RankState(rank=rank, no_output_seconds=since),) for rank, since in enumerate(seconds))
        return trains(0, ranks=broken, gpu_faults=(UNCONTAINED,)), trains(1, ranks=other)

    script = job(status(), command=("python", "train.py"))
    assert after_stacks(*silent_for(900.0, 310.0), of=script).reason is Reason.GPU_FAULT
    assert decided(*silent_for(900.0, 290.0), of=script).reason is Reason.TRAINING


def test_a_rank_that_is_done_does_not_stand_still() -> None:
    done = RankState(rank=1, phase=Phase.EXIT, step=100, exit_code=0, stalled_seconds=60.0)
    assert decided(trains(0), trains(1, ranks=(done,), gpu_faults=(UNCONTAINED,))).reason is Reason.TRAINING


def test_without_another_node_the_ranks_are_started_where_they_were() -> None:
    plan = after_stacks(trains(0), beside(UNCONTAINED, 31.0))
    assert (plan.reason, plan.status.excluded_nodes) == (Reason.GPU_FAULT, ())


def test_no_rank_is_started_beside_a_broken_gpu() -> None:
    """Where no node is free the job waits for one, or for the GPU."""
    wants_reset = GpuFault(gpu=3, recovery=1)
    reports = [
        quiet(slot, 2, local_checkpoints=(checkpoint(16),), run=run_state(2) if slot == 0 else None) for slot in (0, 1)
    ]
    broken = changed(reports[1], gpu_faults=(wants_reset,))
    waits = decided(reports[0], broken, of=job(restarting()))
    assert (waits.reason, waits.status.state, waits.status.ranks_started) == (Reason.GPU_FAULT, State.RESTARTING, False)
    assert waits.message == (
        "GPU 3 is broken: its driver says so; reset the GPU (nvidia-smi -r) (slot 1, pod tiny-1-1, node node1); no other node"
        " is free: the job goes on by itself when the GPU is well, or one is"
    )
    waiting = job(waits.status)
    leaves = decided(reports[0], broken, of=waiting, free=("node2",))
    assert [one.node for one in leaves.status.excluded_nodes] == ["node1"]
    assert decided(reports[0], broken, of=job(leaves.status), free=("node2",)).reason is Reason.SAVING_CHECKPOINT
    assert decided(*reports, of=waiting).status.ranks_started, "it was reset"


@pytest.mark.parametrize(("minutes", "leaves"), [(9, False), (10, True)])
def test_a_node_that_was_left_in_vain_is_left_again_after_ten_minutes(minutes: int, leaves: bool) -> None:
    """No node had room for its pod then. The GPU is broken still, and one may be free since."""
    until = timestamp(NOW + timedelta(seconds=EXCLUSION_SECONDS, minutes=-minutes))
    last_choice = ExcludedNode(
        node="node1", reason=ExclusionReason.GPU_FAULT, message="a GPU was broken", until=until, required=False
    )
    reports = quiet(0, 2), quiet(1, 2, gpu_faults=(GpuFault(gpu=3, recovery=1),))
    plan = decided(*reports, of=job(restarting(excluded_nodes=(last_choice,))), free=("node2",))
    assert [one.required for one in plan.status.excluded_nodes] == [leaves]


@pytest.mark.parametrize(("fault", "reason", "slot"), [(UNCONTAINED, "GpuFault", 1), (ILLEGAL_ACCESS, "RankFailed", 0)])
def test_a_rank_that_failed_elsewhere_did_so_for_the_broken_gpu(fault: GpuFault, reason: str, slot: int) -> None:
    plan = decided(ended(0, 1, failure=FAILED), beside(fault, 1.0))
    assert plan.status.last_failure is not None
    assert (plan.status.last_failure.reason, plan.status.last_failure.slot) == (reason, slot)


@pytest.mark.parametrize("fields", [{"watchdog": False}, {"mode": "Notify"}])
def test_it_is_said_and_not_acted_on(fields: dict[str, Any]) -> None:
    one = job(QUICK, watchdog=fields.get("watchdog", True))
    if "mode" in fields:
        one = replace(one, spec=one.spec.model_copy(update={"watchdog": Watchdog.model_validate(fields)}))
    plan = decided(trains(0), beside(UNCONTAINED, 31.0), of=one)
    assert plan.reason is Reason.TRAINING and told(plan)
