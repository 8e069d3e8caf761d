"""Tests the results, steps and hangs of Ray jobs, whose ranks stand for pods."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic_api.launchers import LaunchMode
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, PhaseDuration, State
from ciuic_api.wire.messages import (
    Actor,
    AgentFailure,
    AgentState,
    Diagnostics,
    Metrics,
    RankState,
    RayState,
    Report,
    Stack,
)
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import update_status
from ciuic_operator.planner import plan
from tests.support.builders import PODS, job, report, status, world

KILLED = Actor(name="Learner", pid=7, has_died=True, seconds_ago=3)
WAITING = ("torch/distributed/distributed_c10d.py:9 all_reduce",)
IDLE = ("ray/_private/worker.py:9 main_loop",)


def build_report(slot: int, rank: dict[str, Any] | None = None, **fields: Any) -> Report:
    ranks = (RankState(rank=slot, **(rank or {})),)
    state = AgentState.RUNNING if ranks[0].exit_code is None else AgentState.EXITED
    return report(slot, 1, state, **({"ranks": ranks, "ray": RayState(), "uploads_done": True} | fields))


def decide(*reports: Report, before: JobStatus | None = None) -> Plan:
    ray_job = job(before or status(launch_mode=LaunchMode.RAY), command=["python", "driver.py"], launchMode="Ray")
    return plan(replace(world(ray_job, PODS, dict(enumerate(reports))), secret=b"secret"))


def fail_driver(named: Actor | None, signature: str = "") -> Report:
    failure = AgentFailure(
        reason="RankExited",
        message="",
        rank=0,
        exit_code=1,
        cause="Error",
        at_seconds_ago=1,
        signature=signature,
        source_line="main.py:9",
    )
    return build_report(0, {"exit_code": 1}, failure=failure, ray=RayState(failed_actor=named))


def test_every_pod_starts_ray_with_the_same_token() -> None:
    directives = decide(build_report(0), build_report(1)).directives.values()
    assert all(directive.starts_ray and not directive.has_driver_succeeded for directive in directives)
    (token,) = {directive.token for directive in directives}
    assert token


@pytest.mark.parametrize("node_exit_code", [None, 1])
def test_success_of_the_driver_ends_the_other_nodes(node_exit_code: int | None) -> None:
    result = decide(build_report(0, {"exit_code": 0}), build_report(1, {"exit_code": node_exit_code}))
    assert result.status.state is State.RUNNING and not result.status.failure_history
    assert all(directive.has_driver_succeeded for directive in result.directives.values())
    assert decide(*(build_report(slot, {"exit_code": 0}) for slot in range(2))).status.state is State.COMPLETE


def test_driver_that_was_asked_to_stop_has_not_succeeded() -> None:
    result = decide(build_report(0, {"exit_code": 0}, terminating=True), build_report(1))
    assert not any(directive.has_driver_succeeded for directive in result.directives.values())


def test_death_of_an_actor_alone_is_no_failure() -> None:
    assert decide(build_report(0), build_report(1, ray=RayState(dead_actors=(KILLED,)))).reason is Reason.TRAINING


@pytest.mark.parametrize(
    ("named", "signature", "slot", "text"),
    [
        (Actor(name="Learner", pid=7, address="10.0.0.1", has_died=True), "", 1, "Learner (pid 7) died"),
        (Actor(name="Learner", pid=5, address="10.0.0.0"), "PeerFailed", 1, "Learner (pid 7) died"),
        (Actor(name="Critic", pid=5, address="10.0.0.1"), "", 1, "Critic (pid 5) raised this error"),
        (None, "", 0, "Error. The Ray driver exited with code 1. The error came from main.py:9."),
    ],
)
def test_failure_names_the_actor(named: Actor | None, signature: str, slot: int, text: str) -> None:
    result = decide(fail_driver(named, signature), build_report(1, ray=RayState(dead_actors=(KILLED,))))
    (failure,) = result.status.failure_history
    assert (failure.slot, failure.rank) == (slot, None) and text in failure.cause


def test_real_step_in_any_pod_outranks_counted_steps() -> None:
    counted = build_report(0, {"phase": Phase.STEP, "step": 80, "relative_step": True}, metrics=Metrics(step=80))
    real = build_report(1, {"phase": Phase.STEP, "step": 5}, metrics=Metrics(step=5))
    result = decide(counted, real).status
    assert (result.step, result.highest_step) == (5, 5)


def stall(seconds: float, *stacks: Stack, has_step_times: bool = False) -> Plan:
    def build_reports(request_id: int) -> list[Report]:
        return [
            build_report(
                slot,
                {"phase": Phase.STEP, "step": 30, "stalled_seconds": seconds},
                diagnostics=Diagnostics(
                    attempt=1, request_id=request_id, stacks=tuple(stack for stack in stacks if stack.rank == slot)
                ),
            )
            for slot in range(2)
        ]

    before = decide(*build_reports(0)).status
    if has_step_times:
        before = update_status(before, phase_durations=(PhaseDuration(phase=Phase.STEP, p99_milliseconds=1000),))
    return decide(*build_reports(before.diagnostics_request_id), before=before)


def test_actor_that_its_group_waits_for_is_the_cause_of_a_hang() -> None:
    result = stall(
        700,
        Stack(rank=0, process="Rollout 0", group="rollout", frames=IDLE),
        Stack(rank=0, process="Learner 0", group="learner", frames=WAITING),
        Stack(rank=1, process="Rollout 1", group="rollout", frames=IDLE),
        Stack(rank=1, process="Learner 1", group="learner", frames=("train.py:7 read",)),
    )
    (failure,) = result.status.failure_history
    assert (failure.reason, failure.slot, failure.rank) == (Reason.HANG, 1, None)
    assert failure.cause.startswith("Learner 1 is blocking")


def test_long_generation_is_not_a_hang_until_step_times_are_known() -> None:
    stacks = (
        Stack(rank=0, process="Learner", group="learner", frames=IDLE),
        Stack(rank=1, process="Rollout", group="rollout", frames=("agent.py:7 call_tool",)),
    )
    assert stall(100_000, *stacks).reason is Reason.NO_PROGRESS
    assert stall(1700, *stacks, has_step_times=True).reason is Reason.NO_PROGRESS
    assert stall(1900, *stacks, has_step_times=True).reason is Reason.HANG
