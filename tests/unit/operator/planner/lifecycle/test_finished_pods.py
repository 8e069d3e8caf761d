"""Whatever happens to a pod that has finished, the job goes on as if it were still there."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import (
    AGENT_RESTARTED,
    AgentFailure,
    CheckpointUse,
    Diagnostics,
    GpuFault,
    PeerHealth,
    PodWarning,
    RankState,
    Report,
    Stack,
    UploadState,
)
from ciuic_operator.model.world import Node, World
from ciuic_operator.planner import plan
from tests.support.builders import KINDS, PODS, exited_report, job, pod, status, termination, training_report, world

SCRIPT = "script with a directory"
WORKING = training_report(0, step=100, peers=(PeerHealth(incarnation=1, unreachable_seconds=90),))


def finished(kind: str = SCRIPT, **fields: Any) -> Report:
    stored = {"checkpoint_use": CheckpointUse(has_stored_results=True)} if kind == SCRIPT else {"uploads_done": True}
    return exited_report(1, 0, step=100, **(stored | fields))


def observe(before: JobStatus, first: Report, kind: str = SCRIPT, **fields: Any) -> World:
    return world(job(before, **KINDS[kind]), PODS, {0: first, 1: finished(kind, **fields)})


def record(kind: str = SCRIPT, **fields: Any) -> JobStatus:
    return plan(observe(status(), training_report(0, step=100), kind, **fields)).status


def change_agent(seen: World, **fields: Any) -> World:
    return replace(seen, agents={**seen.agents, pod(1).uid: replace(seen.agents[pod(1).uid], **fields)})


def forget_agent(seen: World, **fields: Any) -> World:
    return replace(seen, agents={pod(0).uid: seen.agents[pod(0).uid]}, **fields)


EVENTS: dict[str, Callable[[World], World]] = {
    "deleted": lambda seen: forget_agent(seen, pods=(pod(0),)),
    "evicted": lambda seen: forget_agent(seen, pods=(pod(0), pod(1, phase="Failed", status_reason="Evicted"))),
    "drained": lambda seen: replace(seen, pods=(pod(0), pod(1, deleting=True, deletion_grace_seconds=30))),
    "shut down": lambda seen: change_agent(seen, report=finished(terminating=True, uploads_done=True)),
    "silent": lambda seen: change_agent(seen, connected=False, heartbeat_age_seconds=90),
    "silent for a new operator": lambda seen: forget_agent(seen, server_uptime_seconds=90),
    "restarted": lambda seen: change_agent(
        seen, report=finished(ranks=(), failure=AgentFailure(reason=AGENT_RESTARTED, message=""))
    ),
    "failed GPU": lambda seen: change_agent(
        seen, report=finished(gpu_faults=(GpuFault(gpu=0, xid=79),), uploads_done=True)
    ),
    "terminating node": lambda seen: replace(
        seen, nodes={"node1": Node(name="node1", ready=True, unreachable=False, signals=termination(notice_seconds=1))}
    ),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("event", EVENTS)
def test_job_continues_and_completes(kind: str, event: str) -> None:
    result = plan(EVENTS[event](observe(record(kind), WORKING, kind)))
    assert (result.reason, result.status.attempt, result.status.stop) == (Reason.TRAINING, 1, None)
    assert result.directives[pod(0).uid].run
    assert event == "failed GPU" or not (result.status.warnings or result.actions)
    last = exited_report(0, 0, step=100, uploads_done=True, upload=UploadState(committed=CheckpointId(100, 1)))
    ended = observe(result.status, last, kind, uploads_done=event in ("drained", "terminating node"))
    assert plan(EVENTS[event](ended)).status.state is State.COMPLETE


@pytest.mark.parametrize("event", EVENTS)
def test_failure_of_another_rank_restarts_all(event: str) -> None:
    after = plan(EVENTS[event](observe(record(), exited_report(0, 1)))).status
    assert after.last_failure is not None
    assert (after.attempt, after.finished_slots, after.last_failure.reason) == (2, (), Reason.RANK_FAILED)


@pytest.mark.parametrize("event", EVENTS)
def test_rank_that_waits_for_the_finished_one_hangs(event: str) -> None:
    rank = RankState(rank=0, phase=Phase.STEP, step=100, instrumented=True, stalled_seconds=90)
    stack = Stack(rank=0, frames=("torch/distributed/distributed_c10d.py:9 barrier",))
    waiting = training_report(0, ranks=(rank,), diagnostics=Diagnostics(attempt=1, request_id=1, stacks=(stack,)))
    asked = plan(EVENTS[event](observe(record(), waiting))).status
    result = plan(EVENTS[event](observe(asked, waiting)))
    assert result.reason is Reason.HANG and "has exited with code 0" in result.message


@pytest.mark.parametrize(
    "fields",
    [
        {"checkpoint_use": CheckpointUse()},
        {"terminating": True},
        {"warnings": (PodWarning(reason=Reason.OUTPUTS_NOT_SAVED, message="a.pt", is_from_agent=True),)},
    ],
)
def test_pod_that_was_stopped_or_has_unstored_files_is_not_finished(fields: dict[str, Any]) -> None:
    assert not record(**fields).finished_slots
