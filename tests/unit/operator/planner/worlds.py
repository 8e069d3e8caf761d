"""Builds the worlds that several planner tests start from."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic_api.names import SPARE
from ciuic_api.status.job import JobStatus, PhaseDuration, State
from ciuic_api.status.preflight import PreflightStatus
from ciuic_api.wire.messages import PhaseTime, Report
from ciuic_api.wire.preflight import Preflight
from ciuic_operator.model.phase_timeouts import hash_timing_fields
from ciuic_operator.model.world import Agent, Node, Pod, World
from tests.support.builders import (
    NOW,
    job,
    pod,
    quiesced_report,
    status,
    world,
)

FAST_STEPS = PhaseTime(phase=Phase.STEP, count=20, p99_seconds=1)

SPARE_POD = pod(SPARE, 2, node="node2")

DURATIONS = (
    PhaseDuration(phase=Phase.STEP, p99_milliseconds=2_000),
    PhaseDuration(phase=Phase.EVAL, p99_milliseconds=20_000),
    PhaseDuration(phase=Phase.DATA, p99_milliseconds=1),
)


def learned(**fields: Any) -> JobStatus:
    return status(phase_durations=DURATIONS, phase_durations_hash=hash_timing_fields(job().spec), **fields)


def diagnostics_requested(seconds_ago: float = 2.0, **fields: Any) -> JobStatus:
    since = (NOW - timedelta(seconds=seconds_ago)).strftime("%Y-%m-%dT%H:%M:%SZ")
    return learned(diagnostics_request_id=1, diagnostics_request_time=since, **fields)


def build_world(results: Sequence[Preflight], previous: PreflightStatus | None = None, **spec: Any) -> World:
    count = len(results)
    pending = status(State.PENDING, ranks_started=False, next_incarnation=count, preflight=previous)
    nodes = [Node(name=f"node{slot}", ready=True, unreachable=False) for slot in range(count + 1)]
    return world(
        job(pending, nodes=count, **spec),
        tuple(pod(slot) for slot in range(count)),
        {slot: quiesced_report(slot, 1, preflight=result) for slot, result in enumerate(results)},
        nodes={node.name: node for node in nodes},
        free_nodes={nodes[-1].name: nodes[-1]},
    )


def script_world(persisted: JobStatus, reports: dict[Pod, Report], seconds: float = 0.0, **fields: Any) -> World:
    agents = {
        item.uid: Agent(pod_uid=item.uid, report=report, connected=True, heartbeat_age_seconds=0.1)
        for item, report in reports.items()
    }
    script = job(JobStatus.model_validate(persisted.to_json()), command=["python", "train.py"], **fields)
    nodes = {"node1": Node(name="node1", ready=True, unreachable=False)}
    return World(now=NOW + timedelta(seconds=seconds), job=script, pods=tuple(reports), agents=agents, nodes=nodes)
