"""Builders for planner inputs. The default is a job with two nodes."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, RestoreFailure
from ciuic_api.spec.job import JobSpec
from ciuic_api.status.job import JobStatus, ObservedCheckpoint, State
from ciuic_api.status.problems import JobWarning
from ciuic_api.status.waits import Stop, StopCause
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import (
    AgentFailure,
    AgentState,
    Owner,
    PodWarning,
    RankState,
    Report,
    RunState,
    StoreState,
    Tier,
)
from ciuic_api.wire.preflight import Preflight
from ciuic_operator.model.node_signals import Response, Signal, Source
from ciuic_operator.model.status import parse_time, timestamp
from ciuic_operator.model.world import Agent, Job, Pod, World
from ciuic_operator.pods.agent import Platform

NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)
UID = "11111111-0000-0000-0000-000000000001"
CLUSTER = "cluster-1"
PATH = "s3://ckpt/runs"

KINDS: dict[str, dict[str, Any]] = {
    "built-in trainer": {},
    "script with a directory": {"command": ["python", "x.py"], "checkpoint": {"path": PATH, "run": "team/tiny"}},
    "script without a store": {"command": ["python", "x.py"]},
}
"""The spec fields of every kind of job."""


def spec(nodes: int = 2, **fields: Any) -> JobSpec:
    base: dict[str, Any] = {"nodes": nodes, "accelerator": "cpu", "image": "ciuic/deepseek-train:latest"}
    if "command" not in fields:
        base |= {"training": {"steps": 100}, "checkpoint": {"path": PATH, "run": "team/tiny"}}
    return JobSpec.model_validate(base | fields)


def job(status: JobStatus | None = None, watchdog: bool | dict[str, Any] = True, **fields: Any) -> Job:
    if isinstance(watchdog, dict):
        fields["watchdog"] = watchdog
    job_fields = {name: fields.pop(name) for name in ("problems", "deleting", "take_over") if name in fields}
    return Job(
        namespace="team",
        name="tiny",
        uid=UID,
        generation=1,
        created_at=NOW - timedelta(minutes=5),
        spec=spec(**fields),
        status=status or JobStatus(),
        watchdog=watchdog is not False,
        **job_fields,
    )


def pod(slot: int, incarnation: int | None = None, **fields: Any) -> Pod:
    incarnation = slot if incarnation is None else incarnation
    base: dict[str, Any] = {
        "name": f"tiny-{slot}-{incarnation}",
        "uid": f"pod-{slot}-{incarnation}",
        "slot": slot,
        "incarnation": incarnation,
        "phase": "Running",
        "node": f"node{slot}",
    }
    return Pod(**(base | fields))


def termination(taint: str = "karpenter.sh/disrupted", notice_seconds: int = 120) -> tuple[Signal, ...]:
    """Return the signals of a node that is about to be terminated."""
    return (Signal(source=Source.TAINT, name=taint, action=Response.LEAVE, notice_seconds=notice_seconds),)


def run_state(attempt: int = 1, **fields: Any) -> RunState:
    base: dict[str, Any] = {
        "store": StoreState.OK,
        "owner": Owner(uid=UID, cluster=CLUSTER, attempt=attempt),
        "scanned_attempt": attempt,
        "claimed_attempt": attempt,
    }
    return RunState(**(base | fields))


def report(slot: int, attempt: int, state: AgentState, **fields: Any) -> Report:
    base: dict[str, Any] = {
        "boot": f"boot-{slot}",
        "sequence": 1,
        "incarnation": slot,
        "attempt": attempt,
        "state": state,
        "preflight": Preflight(),
        "rendezvous": f"10.0.0.{slot}:29500",
    }
    if slot == 0:
        base["run"] = run_state(attempt)
    return Report(**(base | fields))


def quiesced_report(slot: int, attempt: int, **fields: Any) -> Report:
    return report(slot, attempt, AgentState.QUIESCED, **fields)


def agent_warnings(reason: str, *messages: str) -> tuple[PodWarning, ...]:
    return tuple(PodWarning(reason=reason, message=message, is_from_agent=True) for message in messages)


def training_report(slot: int, attempt: int = 1, step: int = 17, **fields: Any) -> Report:
    ranks = (RankState(rank=slot, phase=Phase.STEP, step=step),)
    return report(slot, attempt, AgentState.RUNNING, **({"ranks": ranks} | fields))


def exited_report(slot: int, exit_code: int, attempt: int = 1, step: int = 17, **fields: Any) -> Report:
    ranks = (RankState(rank=slot, phase=Phase.EXIT, step=step, exit_code=exit_code),)
    return report(slot, attempt, AgentState.EXITED, **({"ranks": ranks} | fields))


def agent_config(**fields: Any) -> AgentConfig:
    """Return the agent configuration for a job with one pod and one rank."""
    base: dict[str, Any] = {
        "namespace": "team",
        "job": "tiny",
        "job_uid": UID,
        "cluster": CLUSTER,
        "incarnation": 0,
        "nodes": 1,
        "ranks_per_node": 1,
        "accelerator": "cpu",
        "server_url": "",
    }
    return AgentConfig(**(base | fields))


def world(job: Job, pods: tuple[Pod, ...] = (), reports: dict[int, Report] | None = None, **fields: Any) -> World:
    """Build a World. `reports` maps each slot to the report of its newest pod."""
    newest = {p.slot: p for p in sorted(pods, key=lambda p: p.incarnation) if not p.deleting}
    agents = {
        newest[slot].uid: Agent(pod_uid=newest[slot].uid, report=r, connected=True, heartbeat_age_seconds=0.1)
        for slot, r in (reports or {}).items()
    }
    return World(now=NOW, job=job, pods=pods, agents=agents, cluster=CLUSTER, **fields)


def as_kind(base: World, kind: str) -> World:
    """Return the same situation for another of the KINDS of job. A script keeps all settings that it can have."""
    other = spec(**KINDS[kind])
    if base.job.spec.training is None or other.training is not None:
        return base
    checkpoint = base.job.spec.checkpoint if other.checkpoint is not None else None
    changes = {"training": None, "elastic": None, "command": other.command, "checkpoint": checkpoint}
    return replace(base, job=replace(base.job, spec=base.job.spec.model_copy(update=changes)))


def warning(reason: str, cause: str = "", **fields: Any) -> JobWarning:
    return JobWarning(reason=reason, cause=cause, since="2026-11-30T11:59:00Z", **fields)


def get_warning_text(status: JobStatus, reason: str) -> str:
    """Return the cause, location and remedy of a warning, or an empty string if the job does not have it."""
    return next((entry.describe() for entry in status.warnings if entry.reason == reason), "")


def status(state: State = State.RUNNING, attempt: int = 1, ranks_started: bool = True, **fields: Any) -> JobStatus:
    base: dict[str, Any] = {
        "state": state,
        "reason": "Training",
        "message": "All 2 ranks are training.",
        "attempt": attempt,
        "ranks_started": ranks_started,
        "next_incarnation": 2,
        "start_time": "2026-11-30T11:55:00Z",
        "state_since": "2026-11-30T11:56:00Z",
    }
    if ranks_started:
        base["lineage"] = (Attempt(attempt=attempt),)
    if state is State.SUSPENDING:
        base["stop"] = stop_record(StopCause.SUSPENSION, fields.get("state_since", base["state_since"]))
    return JobStatus(**(base | fields))


def stop_record(cause: StopCause, since: str, seconds: int = 300) -> Stop:
    return Stop(cause=cause, since=since, deadline=timestamp(parse_time(since) + timedelta(seconds=seconds)))


def restarting(attempt: int = 2, parent: int = 1, **fields: Any) -> JobStatus:
    """Return the status of a job whose first attempt failed and whose second has not started its ranks."""
    base: dict[str, Any] = {"parent": parent, "lineage": (Attempt(attempt=parent),), "reason": "RankKilled"}
    return status(State.RESTARTING, attempt, ranks_started=False, **(base | fields))


def committed(step: int, attempt: int = 1) -> ObservedCheckpoint:
    return ObservedCheckpoint(step=step, attempt=attempt, tier=Tier.STORE, at="2026-11-30T11:59:00Z")


def checkpoint(step: int, attempt: int = 1) -> CheckpointId:
    return CheckpointId(step, attempt)


PODS = (pod(0), pod(1))

__all__ = [
    "NOW",
    "PODS",
    "AgentFailure",
    "AgentState",
    "JobStatus",
    "Owner",
    "Preflight",
    "RankState",
    "RestoreFailure",
    "RunState",
    "State",
    "StoreState",
    "replace",
]

PLATFORM = Platform(server_url="wss://agent-server.system.svc:8443/v1/agent", server_ca_pem="CA", cluster="cluster-1")
