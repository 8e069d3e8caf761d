"""World builders and plan checks shared by the planner's test cases."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_api.status.job import Failure, Quarantined, RestartCounts
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import LogObservation, PeerHealth, Report, Tier
from ciuic_api.wire.preflight import PreflightProblem
from ciuic_operator.model.plan import CreatePod, DeletePod, EmitEvent, Plan
from ciuic_operator.model.world import Node, Pod, World
from ciuic_operator.watchdog.log_rules import get_active_rules
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    AgentState,
    JobStatus,
    Preflight,
    RankState,
    RestoreFailure,
    State,
    checkpoint,
    committed,
    exited_report,
    get_warning_text,
    job,
    pod,
    quiesced_report,
    replace,
    report,
    restarting,
    run_state,
    spec,
    status,
    training_report,
    world,
)

Check = Callable[[Plan], bool]


@dataclass(frozen=True)
class Case:
    name: str
    world: World
    reason: Reason
    check: Check = lambda plan: True


def stalled_rank(slot: int) -> RankState:
    return RankState(rank=slot, phase=Phase.STEP, step=17, stalled_seconds=700.0)


def stuck_at_exit(slot: int, seconds: float = 700.0) -> Report:
    """Build the report of a rank that has completed its last step but does not exit."""
    return training_report(slot, ranks=(RankState(rank=slot, phase=Phase.EXIT, step=100, stalled_seconds=seconds),))


def stopped(slot: int, seconds_ago: float) -> Report:
    """Build the report of a rank that exited on a stop signal."""
    rank = RankState(rank=slot, phase=Phase.EXIT, step=17, exit_code=75, stalled_seconds=seconds_ago)
    return report(slot, 1, AgentState.EXITED, ranks=(rank,))


def disconnect_agent(base: World, slot: int, seconds: float) -> World:
    """Disconnect a slot's agent, with its last heartbeat `seconds` ago."""
    uid = base.current_pods[slot].uid
    gone = replace(base.agents[uid], connected=False, heartbeat_age_seconds=seconds)
    return replace(base, agents={**base.agents, uid: gone})


def drain_pod(base: World, slot: int) -> World:
    """Mark a slot's pod as terminating while its agent stays connected."""
    return replace(base, pods=tuple(replace(item, deleting=item.deleting or item.slot == slot) for item in base.pods))


def isolate_pod(base: World, slot: int) -> World:
    """Make a pod unreachable from both the operator and its peer for a minute."""
    uid = base.current_pods[1 - slot].uid
    missed = PeerHealth(incarnation=base.current_pods[slot].incarnation, unreachable_seconds=60.0)
    peer = replace(base.agents[uid], report=changed(base.agents[uid].report, peers=(missed,)))
    return replace(disconnect_agent(base, slot, 60.0), agents={**disconnect_agent(base, slot, 60.0).agents, uid: peer})


def with_heartbeat_age(base: World, slot: int, seconds: float) -> World:
    uid = base.current_pods[slot].uid
    return replace(base, agents={**base.agents, uid: replace(base.agents[uid], heartbeat_age_seconds=seconds)})


def request_restart(base: World, when: str, *, force: bool = False) -> World:
    return replace(base, job=replace(base.job, restart_request=when, restart_options=RestartOptions(force)))


def exclude_nodes(base: World, *nodes: str) -> World:
    return replace(base, job=replace(base.job, avoid_nodes=nodes))


JUST_NOW: Any = {"watched_seconds": 9.0, "seen_seconds_ago": 0.1, "first_seconds_ago": 0.1}
LONG_AGO: Any = {"watched_seconds": 99.0, "seen_seconds_ago": 25.0, "first_seconds_ago": 25.0}
HOUR_AGO: Any = {"watched_seconds": 4000.0, "seen_seconds_ago": 3600.0, "first_seconds_ago": 3600.0}
RECURRING_RULE = {"name": "beats", "pattern": "step", "expectWithinSeconds": 60, "recurEverySeconds": 300}
COLLECTED: Any = {"diagnostics_request_time": "2026-11-30T11:59:45Z", "diagnostics_request_id": 1}
"""These status fields describe a diagnostics request that is no longer pending."""
MISSING_LINE = LogObservation(name="beats", watched_seconds=61.0)


def log_rule_world(
    rule: dict[str, Any] | None,
    lines: dict[int, LogObservation],
    mode: str = "Restart",
    stalled_seconds: float = 1.0,
    no_output_seconds: tuple[float, float] = (0.0, 0.0),
    exit_code: int | None = None,
    **fields: Any,
) -> World:
    """Build a running job with a log rule and its matches. `exit_code` applies to rank 1."""
    watchdog = {"notifyOnly": ["LogRule"] if mode == "Notify" else [], "logRules": [rule] if rule is not None else []}
    test_job = replace(job(status(**fields)), spec=spec(watchdog=watchdog))
    patterns = {item.name: item.pattern for item in get_active_rules(test_job)}
    lines = {slot: changed(line, pattern=patterns.get(line.name, "")) for slot, line in lines.items()}
    reports = {
        slot: training_report(
            slot,
            log=(lines[slot],) if slot in lines else (),
            ranks=(RankState(rank=slot, step=17, stalled_seconds=stalled_seconds, no_output_seconds=seconds),),
        )
        for slot, seconds in enumerate(no_output_seconds)
    }
    if exit_code is not None:
        reports[1] = exited_report(1, exit_code, step=100, log=reports[1].log)
    return world(test_job, PODS, reports)


def only_warns(plan: Plan) -> bool:
    return no_action(plan) and "boom" in get_warning_text(plan.status, "LogRuleTriggered")


def creates(*incarnations: int) -> Check:
    return lambda plan: tuple(a.incarnation for a in plan.actions if isinstance(a, CreatePod)) == incarnations


def deletes(*names: str) -> Check:
    return lambda plan: tuple(a.name for a in plan.actions if isinstance(a, DeletePod)) == names


def attempt(number: int, ranks_started: bool, state: State) -> Check:
    return lambda plan: (
        (plan.status.attempt, plan.status.ranks_started, plan.status.state) == (number, ranks_started, state)
    )


def message_contains(*fragments: str) -> Check:
    return lambda plan: all(fragment in plan.message for fragment in fragments)


def runs(*slots: int) -> Check:
    return lambda plan: {d.slot for d in plan.directives.values() if d.run} == set(slots)


def restores(step: int, source_attempt: int, *tiers: str) -> Check:
    def check(plan: Plan) -> bool:
        directives = sorted(plan.directives.values(), key=lambda d: d.slot)
        if plan.status.restored != CheckpointId(step=step, attempt=source_attempt) or not plan.status.ranks_started:
            return False
        return [d.restore.tier if d.restore else "None" for d in directives] == list(tiers)

    return check


def from_zero(plan: Plan) -> bool:
    return plan.status.ranks_started and plan.status.restored is None


def all_of(*checks: Check) -> Check:
    return lambda plan: all(check(plan) for check in checks)


def no_action(plan: Plan) -> bool:
    return not [a for a in plan.actions if not isinstance(a, EmitEvent)]


def preflight_world(
    persisted: JobStatus, *slots: int, free: bool = True, new: bool = False, code: str = "InterfaceDown", **fields: Any
) -> World:
    """Build a world in which `slots` fail preflight.

    `free` adds a free node, and `new` makes the pods newly created.
    """
    advice = "available interfaces: eth0, lo; apply the job again with another"
    down = PreflightProblem(code=code, message="network.interface ib0 is down", remedy=advice)
    reports = {slot: quiesced_report(slot, 2, **fields) for slot in (0, 1)}
    reports |= {slot: quiesced_report(slot, 2, preflight=Preflight(findings=(down,)), **fields) for slot in slots}
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "free")}
    pods = tuple(replace(item, created_at=NOW if new else None) for item in PODS)
    return world(job(persisted), pods, reports, nodes=nodes, free_nodes={"free": nodes["free"]} if free else {})


def excludes(*nodes: str) -> Check:
    return lambda plan: tuple(item.node for item in plan.status.excluded_nodes) == nodes


def second_attempt_reports(**fields: object) -> dict[int, Report]:
    return {0: quiesced_report(0, 2, **fields), 1: quiesced_report(1, 2)}


def replica_reports(**fields: object) -> dict[int, Report]:
    """Build reports in which slot 1 has a new pod and slot 0 holds replicas of its snapshots."""
    snapshots = (checkpoint(17), checkpoint(16))
    return {
        0: quiesced_report(0, 2, local_checkpoints=snapshots, replica_checkpoints=snapshots, **fields),
        1: quiesced_report(1, 2),
    }


RUN_WITH_STEP_10 = run_state(2, manifests=(checkpoint(10),))
QUARANTINED_17 = Quarantined(step=17, attempt=1, message="fails its checksum")
NEW_STATUS = JobStatus(next_incarnation=2, state=State.PENDING, reason="WaitingForPods")
NUMBERED = status(State.PENDING, 1, ranks_started=False, reason="WaitingForAgents")
HEALTHY = world(job(status()), PODS, {0: training_report(0), 1: training_report(1)})
KILLED = exited_report(1, -9, failure=AgentFailure(reason="RankExited", message="", rank=1, at_seconds_ago=0.5))
BROKEN = exited_report(0, 1, failure=AgentFailure(reason="RankExited", message="", rank=0, at_seconds_ago=0.1))
FAILED_SECOND = exited_report(0, 1, failure=AgentFailure(reason="RankExited", message="", rank=0, at_seconds_ago=1.2))
LOST_PEER = report(
    0,
    1,
    AgentState.EXITED,
    ranks=tuple(RankState(rank=rank, phase=Phase.EXIT, step=17, exit_code=1) for rank in (0, 1)),
    failure=AgentFailure(
        reason="RankExited",
        message="",
        rank=0,
        cause="RuntimeError: Connection closed by peer [10.0.0.2]:5",
        signature="PeerFailed",
        at_seconds_ago=0.1,
    ),
)
MISMATCHED_PODS = (pod(0, server_identity="wss://there#1"), pod(1, server_identity="wss://there#1"))
ONE_DEAD = {0: training_report(0), 1: KILLED}


_AT = "2026-11-30T11:59:58Z"
AFTER_POD_DELETION: dict[str, Any] = {
    "failure_history": (
        Failure(
            at=_AT,
            reason="PodDeleted",
            counts_toward_limit=False,
            step=17,
            slot=1,
            incarnation=1,
            attempt=1,
            cause="",
        ),
    ),
    "restarts": RestartCounts(total=1, disruption=1),
}
"""These status fields record the deletion of slot 1's pod in attempt 1."""
OVER_STORAGE_LIMIT = pod(
    1,
    phase="Failed",
    status_reason="Evicted",
    status_message='Usage of EmptyDir volume "cache" exceeds the limit "1Gi".',
)


def full_disk(used: str) -> Pod:
    """Build a pod that was evicted for disk pressure on its node."""
    message = (
        "The node was low on resource: ephemeral-storage. Threshold quantity: 107374182400, available: 94371840Ki. "
        f"Container trainer was using {used}, request is 0, has larger consumption of ephemeral-storage. "
        "Container log-shipper was using 36Ki, request is 0, has larger consumption of ephemeral-storage. "
    )
    return pod(1, phase="Failed", status_reason="Evicted", status_message=message)


def make_history(*steps: int, reason: str = "RankKilled") -> tuple[Failure, ...]:
    return tuple(
        Failure(
            at="2026-11-30T11:58:00Z",
            reason=reason,
            counts_toward_limit=True,
            step=s,
            cause="",
        )
        for s in steps
    )


RAN_BEFORE = restarting(failure_history=make_history(17), last_committed=committed(10))
FROM_100 = status(
    attempt=2,
    last_committed=committed(100),
    restored=CheckpointId(step=100, attempt=1),
    lineage=(Attempt(attempt=1), Attempt(attempt=2, parent=1, restored=CheckpointId(step=100, attempt=1))),
)
FROM_90 = status(
    attempt=3,
    last_committed=committed(100),
    restored=CheckpointId(step=90, attempt=1),
    lineage=(Attempt(attempt=1), Attempt(attempt=3, parent=1, restored=CheckpointId(step=90, attempt=1))),
)
MANIFESTS = (checkpoint(100), checkpoint(90))
DAMAGED = RestoreFailure(checkpoint=checkpoint(100), message="fails its checksum")
MEMORY_20 = committed(20).model_copy(update={"tier": Tier.MEMORY})
