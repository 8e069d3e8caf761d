"""Tests that a collective which blocks all ranks restarts a script early, and that no other stall does.

The GPU stacks are recorded from PyTorch's NCCL process groups on fake GPUs. The utilization is set here.
"""

import pytest
from msgspec.structs import replace

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Collective, GpuFault, GpuUsage, PeerHealth, PhaseTime, Stack, Transfer
from ciuic_operator.watchdog.heartbeats import get_peer_slots
from tests.support.recorded_hangs import recorded
from tests.unit.operator.watchdog.stalled_script import run_stall

IN_ALL_REDUCE = "torch/distributed/distributed_c10d.py:9 all_reduce"


def call(number=26, operation="all_reduce", group="gloo:0", completed=False):
    return Collective(group=group, number=number, operation=operation, completed=completed)


def gloo(*, everywhere=None, **last):
    """Return the stacks of three ranks in one all-reduce. `last` changes those of the last rank."""
    fields = {"frames": (IN_ALL_REDUCE,), "collectives": (call(25, completed=True), call())} | (everywhere or {})
    stacks = [Stack(rank=rank, has_traffic_counters=True, **fields) for rank in range(3)]
    return lambda seconds: (*stacks[:2], replace(stacks[2], **last))


def nccl(mode="link"):
    stacks = recorded(f"nccl-{mode}").stacks
    return lambda seconds: stacks


def busy(slot, seconds):
    return {"gpus": (GpuUsage(busy_percent=100, busy_seconds=seconds),)}


def busy_except(gpus):
    return lambda slot, seconds: {"gpus": gpus} if slot == 2 else busy(slot, seconds)


@pytest.mark.parametrize(
    "frame",
    [IN_ALL_REDUCE, "torch/autograd/graph.py:9 _engine_run_backward", "nn/parallel/distributed.py:9 _pre_forward"],
)
def test_failed_link_restarts_gloo_after_90_seconds(frame):
    outcome = run_stall(gloo(everywhere={"frames": (frame,)}))
    failure = outcome.status.last_failure
    assert (outcome.restart_seconds, failure.reason, failure.node) == (90, Reason.HANG, None)
    assert "All ranks wait in collective 26 (all_reduce)." in failure.cause and "no data moves" in failure.cause


def test_mismatched_collective_restarts_early_and_names_its_rank():
    outcome = run_stall(gloo(collectives=(call(25, completed=True), call(operation="barrier"))))
    assert (outcome.restart_seconds, outcome.status.last_failure.rank) == (90, 2)


UNPROVED = {
    "one rank is late": (gloo(frames=("team/train.py:7 upload",), collectives=(call(25, completed=True),)), {}, 600),
    "one rank works during an asynchronous call": (gloo(frames=("team/train.py:7 upload",)), {}, 600),
    "all ranks work during one": (gloo(everywhere={"frames": ("team/train.py:7 upload",)}), {}, 1800),
    "another group": (gloo(collectives=(call(group="gloo:1"),)), {}, 1800),
    "no records": (gloo(everywhere={"collectives": ()}), {}, 1800),
    "an unread stack": (gloo(frames=()), {}, 1800),
    "unknown traffic": (gloo(has_traffic_counters=False), {}, 1800),
    "no hook": (gloo(), {"rank": {"instrumented": False}}, 1800),
    "a save": (gloo(), {"rank": {"phase": Phase.CHECKPOINT}}, None),
    "unknown step times": (gloo(), {"times": ()}, 1800),
    "notifyOnly": (gloo(), {"notifyOnly": ["Hang"]}, None),
}


@pytest.mark.parametrize("name", UNPROVED)
def test_stall_without_a_proof_keeps_its_limit(name):
    read, options, seconds = UNPROVED[name]
    assert run_stall(read, **options).restart_seconds == seconds


def test_late_flight_recorder_is_asked_again():
    outcome = run_stall(lambda seconds: (gloo(collectives=()) if seconds <= 90 else gloo())(seconds))
    assert outcome.restart_seconds == 150


def test_failed_link_restarts_gpus_after_five_minutes_and_two_reads():
    outcome = run_stall(nccl(), report=busy)
    assert (outcome.read_seconds, outcome.restart_seconds) == ([90, 300], 300)
    assert "collective 26 (all_reduce)" in outcome.warnings[90] and "after 300 s" in outcome.warnings[90]
    assert "two reads show the same stacks" in outcome.status.last_failure.cause


def test_failed_read_is_not_one_of_the_two():
    def read(seconds):
        return [replace(stack, frames=()) if seconds < 330 else stack for stack in nccl()(seconds)]

    assert run_stall(read, report=busy).restart_seconds == 345


def pause_in_two_places(seconds):
    line = 7 if seconds < 200 else 8
    return [replace(stack, frames=(f"team/train.py:{line} score",)) for stack in nccl()(seconds)]


def with_transfer(seconds):
    return [replace(stack, transfers=(Transfer(peer=0),)) for stack in nccl()(seconds)]


def with_late_rank_in_another_group(seconds):
    first, second, third = nccl()(seconds)
    done, pending = call(1, group="nccl2:1", completed=True), call(2, group="nccl2:1")
    return (
        replace(first, collectives=(done, pending, *first.collectives)),
        replace(second, collectives=(done, *second.collectives)),
        third,
    )


GPU_PAUSES = {
    "an entry never completes, and the GPUs are idle": (
        nccl(),
        {"report": lambda slot, seconds: {"gpus": (GpuUsage(busy_percent=0, idle_seconds=seconds),)}},
        1800,
    ),
    "an entry never completes, and the stacks move": (pause_in_two_places, {}, 1800),
    "an entry never completes, and the ranks print": (nccl(), {"rank": {"printing": True}}, None),
    "no GPU metrics": (nccl(), {"report": lambda slot, seconds: {}}, 1800),
    "one unknown utilization": (nccl(), {"report": busy_except((GpuUsage(),))}, 1800),
    "one GPU is briefly busy": (nccl(), {"report": busy_except((GpuUsage(busy_percent=100, busy_seconds=20),))}, 1800),
    "a transfer is unfinished": (with_transfer, {}, 1800),
    "a rank is late in another group": (with_late_rank_in_another_group, {}, 1800),
    "one rank computes": (nccl("loop"), {}, 600),
    "one rank waits for its data": (nccl("loader"), {}, 600),
}


@pytest.mark.parametrize("name", GPU_PAUSES)
def test_pause_on_gpus_keeps_its_limit(name):
    read, options, seconds = GPU_PAUSES[name]
    outcome = run_stall(read, **{"report": busy} | options)
    assert outcome.restart_seconds == seconds and len(outcome.read_seconds) <= 2


def test_gloo_behind_busy_gpus_has_their_limit():
    assert run_stall(gloo(), report=busy).restart_seconds == 300


@pytest.mark.parametrize(
    ("options", "gloo_seconds", "gpu_seconds"),
    [
        pytest.param({"times": (PhaseTime(phase=Phase.STEP, count=20, p99_seconds=50),)}, 200, 300, id="slow steps"),
        pytest.param(
            {"times": (PhaseTime(phase=Phase.STEP, count=200, p99_seconds=1, pause_seconds=400),)},
            800,
            800,
            id="long pauses",
        ),
        pytest.param({"timeouts": {"stepSeconds": 40}}, 40, 55, id="short timeout"),
        pytest.param({"timeouts": {"stepSeconds": 900}}, 900, 915, id="long timeout"),
        pytest.param({"rank": {"group_timeout_seconds": 3600}}, 90, 300, id="no rank is awaited"),
    ],
)
def test_limits_follow_the_job(options, gloo_seconds, gpu_seconds):
    assert run_stall(gloo(), **options).restart_seconds == gloo_seconds
    assert run_stall(nccl(), report=busy, **options).restart_seconds == gpu_seconds


def test_early_restart_blames_an_isolated_pod():
    def report(slot, seconds):
        outages = {other: seconds if 1 in (slot, other) else 0 for other in get_peer_slots(slot, 3)}
        return {"peers": tuple(PeerHealth(incarnation=n, unreachable_seconds=since) for n, since in outages.items())}

    outcome = run_stall(gloo(), report=report)
    failure = outcome.status.last_failure
    assert (outcome.restart_seconds, failure.reason, failure.node) == (90, Reason.NETWORK_PARTITION, "node1")


def test_early_restart_blames_an_unresponsive_driver():
    def report(slot, seconds):
        return busy(slot, seconds) | {"gpu_faults": (GpuFault(gpu=0, unresponsive=True),) if slot == 1 else ()}

    outcome = run_stall(nccl(), report=report)
    failure = outcome.status.last_failure
    assert (outcome.restart_seconds, failure.reason, failure.node) == (300, Reason.GPU_FAULT, "node1")
