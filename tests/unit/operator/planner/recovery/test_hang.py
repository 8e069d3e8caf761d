"""Tests stall detection, hang confirmation and the cases that must not cause a restart."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import Failure, JobStatus, State
from ciuic_api.wire.messages import Diagnostics, GpuFault, PeerHealth, PhaseTime, RankState, Report, Stack
from ciuic_operator.model.phase_timeouts import hash_timing_fields
from ciuic_operator.model.plan import EmitEvent, Plan
from ciuic_operator.model.status import find_warning
from ciuic_operator.model.world import Node, World
from ciuic_operator.planner import plan
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from ciuic_operator.watchdog.heartbeats import get_peer_slots
from tests.support.builders import PODS, job, pod, status, training_report, world
from tests.unit.operator.planner.worlds import DURATIONS, diagnostics_requested, learned
from tests.unit.operator.planner_cases.fixtures import disconnect_agent

IN_COLLECTIVE = ("torch/distributed/distributed_c10d.py:3000 all_reduce", "train/loop.py:200 step")
IN_A_LOOP = ("team/train.py:7 busy_loop", "team/train.py:90 main")


def stalled_report(slot: int, seconds: float, phase: str = "step", **fields: Any) -> Report:
    rank = RankState(rank=slot, phase=Phase(phase), step=17, stalled_seconds=seconds)
    return training_report(slot, ranks=(rank,), **fields)


def make_diagnostics(slot: int, frames: tuple[str, ...], number: int = 1, **fields: Any) -> Diagnostics:
    return Diagnostics(
        attempt=1, request_id=number, stacks=(Stack(rank=slot, frames=frames, process_state="S", **fields),)
    )


def make_hang_world(base: JobStatus, *reports: Report, watchdog: bool = True, **block: Any) -> World:
    """Build a world from a status and reports. `block` holds the fields of spec.watchdog."""
    test_job = job(base, watchdog=watchdog)
    if block:
        test_job = replace(test_job, spec=test_job.spec.model_copy(update={"watchdog": Watchdog.model_validate(block)}))
    return world(test_job, PODS, dict(enumerate(reports)))


def request_ids(result: Plan) -> set[int]:
    return {directive.diagnostics_request_id for directive in result.directives.values()}


TIMEOUT = 30.0


@pytest.mark.parametrize(
    ("description", "reports"),
    [
        ("below the timeout", (stalled_report(0, TIMEOUT - 1), stalled_report(1, TIMEOUT - 1))),
        ("one rank makes progress", (stalled_report(0, 500.0), stalled_report(1, 1.0))),
        ("one rank evaluates", (stalled_report(0, 70.0, phase=Phase.EVAL), stalled_report(1, 70.0))),
        ("one rank writes a checkpoint", (stalled_report(0, 600.0, phase=Phase.CHECKPOINT), stalled_report(1, 600.0))),
        ("one rank compiles", (stalled_report(0, 600.0, phase=Phase.COMPILE), stalled_report(1, 600.0))),
        ("outage of normally fast storage", (stalled_report(0, 590.0, phase=Phase.DATA), stalled_report(1, 590.0))),
        ("one slot has not reported", (stalled_report(0, 600.0),)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_no_stall_is_detected(description: str, reports: tuple[Report, ...]) -> None:
    result = plan(make_hang_world(learned(), *reports))
    assert result.reason is Reason.TRAINING
    assert result.status.diagnostics_request_time is None


@pytest.mark.parametrize(
    ("reports", "seconds"),
    [
        ((stalled_report(0, 1.0), stalled_report(1, 1.0)), 60.0),
        ((stalled_report(0, TIMEOUT / 2), stalled_report(1, 1.0)), 5.0),
        ((stalled_report(0, TIMEOUT - 2), stalled_report(1, TIMEOUT - 3)), 1.9),
        ((stalled_report(0, TIMEOUT + 1), stalled_report(1, TIMEOUT - 3)), 2.9),
        ((stalled_report(0, TIMEOUT - 0.2), stalled_report(1, TIMEOUT - 0.2)), 0.5),
    ],
    ids=["training", "half of the timeout", "two seconds left", "one rank within its timeout", "minimum interval"],
)
def test_recheck_is_scheduled_for_the_phase_timeout(reports: tuple[Report, ...], seconds: float) -> None:
    assert plan(make_hang_world(learned(), *reports)).recheck_after == pytest.approx(seconds)


def test_stale_report_is_not_a_stall() -> None:
    """The ranks of a disconnected agent may have made progress since its last report."""
    stale = make_hang_world(learned(), stalled_report(0, 600.0), stalled_report(1, 600.0))
    cut_off = replace(stale.agents["pod-1-1"], heartbeat_age_seconds=20.0)
    result = plan(replace(stale, agents={**stale.agents, "pod-1-1": cut_off}))
    assert result.reason is Reason.TRAINING and result.recheck_after == 5.0


def test_stall_requests_stack_traces_first() -> None:
    result = plan(make_hang_world(learned(), stalled_report(0, TIMEOUT + 1), stalled_report(1, TIMEOUT + 2)))
    assert result.reason is Reason.NO_PROGRESS
    assert result.urgent
    assert (result.status.state, result.status.attempt) == (State.RUNNING, 1)
    assert request_ids(result) == {1}
    assert not result.status.warnings, "the warning waits for the stack traces"


def test_wait_for_stack_traces_is_bounded() -> None:
    reports = (stalled_report(0, 33.0, diagnostics=make_diagnostics(0, IN_COLLECTIVE)), stalled_report(1, 33.0))
    assert plan(make_hang_world(diagnostics_requested(5.0), *reports)).reason is Reason.NO_PROGRESS
    late = (stalled_report(0, 41.0, diagnostics=make_diagnostics(0, IN_COLLECTIVE)), stalled_report(1, 41.0))
    reported = plan(make_hang_world(diagnostics_requested(11.0), *late))
    assert "are incomplete" in reported.message and not reported.urgent, "a storage outage stalls all jobs together"
    assert "are incomplete" in plan(make_hang_world(diagnostics_requested(-3600.0), *late)).message, (
        "setting the clock back ends the wait"
    )


def test_suspect_rank_confirms_a_hang() -> None:
    waits, stuck = (
        changed(make_diagnostics(slot, frames), uri=f"s3://b/diagnostics/a1/slot-0000{slot}-1.json")
        for slot, frames in enumerate((IN_COLLECTIVE, IN_A_LOOP))
    )
    reports = (stalled_report(0, 33.0, diagnostics=waits), stalled_report(1, 33.0, diagnostics=stuck))
    result = plan(make_hang_world(diagnostics_requested(), *reports))
    assert (result.reason, result.status.attempt, result.status.state) == (Reason.HANG, 2, State.RESTARTING)
    failure = result.status.last_failure
    assert failure is not None
    assert (failure.slot, failure.rank, failure.node) == (1, 1, "node1")
    assert failure.cause.startswith("Rank 1 is blocking the other ranks") and failure.pod == "tiny-1-1"
    assert failure.diagnostics_uri == "s3://b/diagnostics/a1/slot-00001-1.json"
    assert result.status.diagnostics_request_time is None
    assert result.status.restarts.software == 1
    assert {type(action) for action in result.actions} == {EmitEvent}, "no pod is touched"


def test_stall_without_a_suspect_is_a_hang_after_three_timeouts() -> None:
    def still(seconds: float) -> Plan:
        reports = (stalled_report(slot, seconds, diagnostics=make_diagnostics(slot, IN_COLLECTIVE)) for slot in (0, 1))
        return plan(make_hang_world(diagnostics_requested(), *reports))

    assert still(3 * TIMEOUT - 1).reason is Reason.NO_PROGRESS
    assert still(3 * TIMEOUT + 1).reason is Reason.HANG


FROM_S3 = ("ciuic_trainer/storage.py:32 wait_for", "ciuic_trainer/data/dataset.py:158 read")
FROM_DISK = ("ciuic_trainer/data/dataset.py:147 __getitem__", "ciuic_trainer/data/dataset.py:158 read")


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        pytest.param(("data", FROM_DISK), ("data", FROM_DISK), Reason.NO_PROGRESS, id="network file system"),
        pytest.param(("data", ()), ("data", ()), Reason.NO_PROGRESS, id="blocked in the kernel"),
        pytest.param(("data", FROM_S3), ("data", FROM_S3), Reason.NO_PROGRESS, id="S3"),
        pytest.param(("step", IN_COLLECTIVE), ("data", FROM_S3), Reason.HANG, id="one pod cannot reach S3"),
        pytest.param(("init", FROM_S3), ("init", FROM_S3), Reason.NO_PROGRESS, id="initial weights"),
        pytest.param(("step", IN_A_LOOP), ("data", FROM_S3), Reason.HANG, id="one rank is stuck in other code"),
        pytest.param(("step", IN_COLLECTIVE), ("data", FROM_DISK), Reason.HANG, id="disk of a single pod"),
    ],
)
def test_storage_outage_causes_no_restart(
    first: tuple[str, tuple[str, ...]], second: tuple[str, tuple[str, ...]], reason: Reason
) -> None:
    """A restart does not fix the outage, and three restarts would fail the job."""
    both = enumerate((first, second))
    reports = [
        stalled_report(slot, 20_000.0, phase=phase, diagnostics=make_diagnostics(slot, frames))
        for slot, (phase, frames) in both
    ]
    result = plan(make_hang_world(diagnostics_requested(), *reports))
    assert result.reason is reason
    if reason is Reason.NO_PROGRESS:
        assert (result.status.attempt, result.status.state) == (1, State.RUNNING)
        assert find_warning(result.status, "NoProgress"), "the warning triggers an alert"
        assert "Check the storage" in result.message


@pytest.mark.parametrize("scripted", [True, False])
def test_data_stall_is_a_hang_for_scripts_and_explicit_timeouts(scripted: bool) -> None:
    """A script's data loader may be deadlocked, and an explicit timeout must be enforced."""
    reports = [
        stalled_report(slot, 20_000.0, phase=Phase.DATA, diagnostics=make_diagnostics(slot, FROM_DISK))
        for slot in (0, 1)
    ]
    block: dict[str, Any] = {} if scripted else {"timeouts": {"dataSeconds": 900}}
    base = make_hang_world(diagnostics_requested(), *reports, **block)
    if scripted:
        spec = base.job.spec.model_copy(update={"training": None, "command": ("python", "train.py")})
        base = replace(base, job=replace(base.job, spec=spec))
    assert plan(base).reason is Reason.HANG


def test_stopped_process_is_not_a_storage_outage() -> None:
    stopped = changed(make_diagnostics(1, FROM_S3).stacks[0], process_state="T")
    reports = (
        stalled_report(0, 700.0, phase=Phase.DATA, diagnostics=make_diagnostics(0, FROM_S3)),
        stalled_report(
            1, 700.0, phase=Phase.DATA, diagnostics=changed(make_diagnostics(1, FROM_S3), stacks=(stopped,))
        ),
    )
    assert plan(make_hang_world(diagnostics_requested(), *reports)).reason is Reason.HANG


@pytest.mark.parametrize(
    ("first", "second", "reason", "slot"),
    [
        (IN_COLLECTIVE, IN_COLLECTIVE, Reason.GPU_FAULT, 1),
        (IN_COLLECTIVE, IN_A_LOOP, Reason.GPU_FAULT, 1),
        (IN_A_LOOP, IN_COLLECTIVE, Reason.HANG, 0),
    ],
    ids=["no suspect", "suspect in the same pod", "suspect in another pod"],
)
def test_stall_with_an_unresponsive_gpu_driver(
    first: tuple[str, ...], second: tuple[str, ...], reason: Reason, slot: int
) -> None:
    unresponsive = (GpuFault(gpu=0, unresponsive=True),)
    reports = (
        stalled_report(0, 33.0, diagnostics=make_diagnostics(0, first)),
        stalled_report(1, 33.0, diagnostics=make_diagnostics(1, second), gpu_faults=unresponsive),
    )
    result = plan(make_hang_world(diagnostics_requested(), *reports))
    failure = result.status.last_failure
    assert failure is not None and (result.reason, failure.slot, failure.node) == (reason, slot, f"node{slot}")
    assert "No rank has made progress for 33 s (" in result.message


def test_unresponsive_driver_causes_no_restart_in_notify_mode() -> None:
    unresponsive = (GpuFault(gpu=0, unresponsive=True),)
    reports = [
        stalled_report(slot, 33.0, diagnostics=make_diagnostics(slot, IN_COLLECTIVE), gpu_faults=unresponsive)
        for slot in (0, 1)
    ]
    assert (
        plan(make_hang_world(diagnostics_requested(), *reports, notifyOnly=["GpuFault"])).reason is Reason.NO_PROGRESS
    )


def partitioned_world(
    nodes: int, *history: Failure, seconds: float = 33.0, node: str = "node1", free: bool = True
) -> World:
    """Build a stalled job in which pod 1 is partitioned from its peers."""

    def seen_by(slot: int) -> Report:
        unresponsive = {other: seconds if 1 in (slot, other) else 0.0 for other in get_peer_slots(slot, nodes)}
        peers = tuple(PeerHealth(incarnation=other, unreachable_seconds=since) for other, since in unresponsive.items())
        return stalled_report(slot, 33.0, diagnostics=make_diagnostics(slot, IN_COLLECTIVE), peers=peers)

    pods = tuple(pod(slot, node=node if slot == 1 else f"node{slot}") for slot in range(nodes))
    all_nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "node2", "free")}
    test_job = job(nodes=nodes)
    known = diagnostics_requested(failure_history=history).model_copy(
        update={"phase_durations_hash": hash_timing_fields(test_job.spec)}
    )
    scenario = world(
        replace(test_job, status=known), pods, {slot: seen_by(slot) for slot in range(nodes)}, nodes=all_nodes
    )
    return replace(scenario, free_nodes={"free": all_nodes["free"]}) if free else scenario


@pytest.mark.parametrize(("nodes", "named"), [(2, None), (3, 1)])
def test_network_partition_restarts_the_job(nodes: int, named: int | None) -> None:
    """An isolated pod moves to another node, because a restart in place cannot help."""
    scenario = partitioned_world(nodes)
    assert needs_free_nodes(scenario)
    result = plan(scenario)
    failure = result.status.last_failure
    assert failure is not None and (result.reason, failure.slot) == (Reason.NETWORK_PARTITION, named)
    assert [item.node for item in result.status.excluded_nodes] == ([] if named is None else ["node1"])
    assert result.status.restarts.hardware == 1 and "33 s" in result.message, result.message


@pytest.mark.parametrize(
    ("scenario", "moves"),
    [
        pytest.param({"node": "free"}, False, id="still isolated after moving"),
        pytest.param({"free": False}, False, id="still no free node"),
        pytest.param({}, True, id="a node became free"),
    ],
)
def test_persistent_partition_blames_no_node(scenario: dict[str, Any], moves: bool) -> None:
    """Otherwise the pod would keep moving between nodes until the partition heals."""
    (first,) = plan(partitioned_world(3)).status.failure_history
    before = first.model_copy(update={"step": first.step + 7})  # The restart restored an older step.
    again = plan(partitioned_world(3, before, seconds=3600.0, **scenario))
    assert again.reason is Reason.NETWORK_PARTITION
    assert ([item.node for item in again.status.excluded_nodes] == ["node1"]) == moves
    (*_, second) = again.status.failure_history
    assert (second.node is not None) == moves


def test_diagnostics_of_an_earlier_stall_are_ignored() -> None:
    old = (
        stalled_report(0, 33.0, diagnostics=make_diagnostics(0, IN_COLLECTIVE, 1)),
        stalled_report(1, 33.0, diagnostics=make_diagnostics(1, IN_A_LOOP, 1)),
    )
    base = diagnostics_requested().model_copy(update={"diagnostics_request_id": 2})
    assert plan(make_hang_world(base, *old)).reason is Reason.NO_PROGRESS


def test_progress_clears_the_stall() -> None:
    result = plan(make_hang_world(diagnostics_requested(), stalled_report(0, 0.2), stalled_report(1, 0.2)))
    assert result.reason is Reason.TRAINING
    assert request_ids(result) == {0}
    assert result.status.diagnostics_request_id == 2, "a later failure must not reuse the diagnostics"
    assert not result.status.warnings


def test_late_report_does_not_clear_the_stall() -> None:
    """Otherwise each delay would resolve the alert and request new stack traces."""
    begun = make_hang_world(
        diagnostics_requested(reason="NoProgress", message="stands"), stalled_report(0, 33.0), stalled_report(1, 33.0)
    )
    result = plan(disconnect_agent(begun, 1, 7.0))
    assert (result.reason, result.message, result.status.diagnostics_request_id) == (Reason.NO_PROGRESS, "stands", 1)
    moves = make_hang_world(diagnostics_requested(reason="NoProgress"), stalled_report(0, 0.2), stalled_report(1, 33.0))
    assert plan(disconnect_agent(moves, 1, 7.0)).reason is Reason.TRAINING


@pytest.mark.parametrize(
    ("fields", "fragment"),
    [
        ({"watchdog": False}, "the watchdog is disabled"),
        ({"notifyOnly": ["All"]}, "watchdog.notifyOnly covers hangs"),
        ({"notifyOnly": ["Hang"]}, "watchdog.notifyOnly covers hangs"),
    ],
)
def test_hang_is_only_reported_when_restarts_are_disabled(fields: dict[str, Any], fragment: str) -> None:
    reports = (
        stalled_report(0, 900.0, diagnostics=make_diagnostics(0, IN_COLLECTIVE)),
        stalled_report(1, 900.0, diagnostics=make_diagnostics(1, IN_A_LOOP)),
    )
    result = plan(make_hang_world(diagnostics_requested(), *reports, **fields))
    assert (result.reason, result.status.state, result.status.attempt) == (Reason.NO_PROGRESS, State.RUNNING, 1)
    assert fragment in result.message
    assert "Rank 1" in result.message
    (reported,) = result.status.warnings
    assert (reported.describe(), reported.rank, reported.slot, reported.node) == (result.message, 1, 1, "node1")


def test_manual_restart_clears_the_stall() -> None:
    """The new attempt must not inherit the diagnostics request."""
    reports = (
        stalled_report(0, 900.0, diagnostics=make_diagnostics(0, IN_COLLECTIVE)),
        stalled_report(1, 900.0, diagnostics=make_diagnostics(1, IN_A_LOOP)),
    )
    still = make_hang_world(
        plan(make_hang_world(diagnostics_requested(), *reports, notifyOnly=["All"])).status,
        *reports,
        notifyOnly=["All"],
    )
    restarted = plan(replace(still, job=replace(still.job, restart_request="now")))
    assert (restarted.reason, restarted.status.attempt) == (Reason.RESTART_REQUESTED, 2)
    assert request_ids(restarted) == {0}
    assert not restarted.status.warnings


@pytest.mark.parametrize("phase", ["step", "eval", "data"])
def test_script_phase_timeout_is_at_least_ten_minutes(phase: str) -> None:
    """In any phase, all ranks may be waiting for one that writes to slow storage."""

    def script(seconds: float, **watchdog: Any) -> Plan:
        base = make_hang_world(
            learned(), stalled_report(0, seconds, phase), stalled_report(1, seconds, phase), **watchdog
        )
        spec = base.job.spec.model_copy(update={"training": None})
        known = base.job.status.model_copy(update={"phase_durations_hash": hash_timing_fields(spec)})
        return plan(replace(base, job=replace(base.job, spec=spec, status=known)))

    assert script(599.0).reason is Reason.TRAINING
    assert script(601.0).reason is Reason.NO_PROGRESS
    assert script(61.0, timeouts={f"{phase}Seconds": 60}).reason is Reason.NO_PROGRESS


def test_explicit_timeout_overrides_the_learned_one() -> None:
    assert (
        plan(
            make_hang_world(learned(), stalled_report(0, 11.0), stalled_report(1, 11.0), timeouts={"stepSeconds": 10})
        ).reason
        is Reason.NO_PROGRESS
    )


def test_initial_timeout_is_ten_minutes() -> None:
    assert plan(make_hang_world(status(), stalled_report(0, 599.0), stalled_report(1, 599.0))).reason is Reason.TRAINING
    assert (
        plan(make_hang_world(status(), stalled_report(0, 601.0), stalled_report(1, 601.0))).reason is Reason.NO_PROGRESS
    )


def test_phase_durations_are_learned_and_reset_when_the_spec_changes() -> None:
    def reported(count: int, p99: float) -> tuple[Report, ...]:
        times = (PhaseTime(phase=Phase.STEP, count=count, p99_seconds=p99),)
        return tuple(training_report(slot, phase_times=times) for slot in (0, 1))

    def learn_durations(base: JobStatus, count: int, p99: float) -> dict[str, int]:
        return {
            duration.phase: duration.p99_milliseconds
            for duration in plan(make_hang_world(base, *reported(count, p99))).status.phase_durations
        }

    assert learn_durations(status(), 19, 3.0) == {}, "samples of different slots are not added up"
    assert learn_durations(status(), 20, 3.0) == {"step": 3000}
    assert learn_durations(status(), 20, 0.0) == {"step": 0}, "a duration of zero is recorded"
    assert learn_durations(learned(), 20, 1.0)["step"] == 2000, "a few fast steps do not lower a duration"
    assert learn_durations(learned(), 20, 2.1)["step"] == 2000, "small increases are ignored"
    assert learn_durations(learned(), 20, 3.0)["step"] == 3000
    assert learn_durations(status(phase_durations=DURATIONS, phase_durations_hash="another"), 20, 1.0) == {"step": 1000}
