"""Planner test cases for promoting and maintaining spare pods."""

from typing import Any

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import GpuFault, Report
from ciuic_operator.core.model import CreatePod, DeletePod, GiveSlot, Node, Plan, Pod, World
from tests.support.builders import (
    NOW,
    AgentState,
    Preflight,
    PreflightProblem,
    State,
    ended,
    job,
    pod,
    quiet,
    replace,
    report,
    restarting,
    status,
    trains,
    world,
)
from tests.unit.operator.planner_cases.fixtures import Check, Row, creates, deletes, every, no_action, says

LOST = pod(1, 1, deleting=True)
GONE = GpuFault(gpu=0, xid=79)
SICK = Preflight(problems=(PreflightProblem(code="Shm", message="/dev/shm is full"),))


def spare(incarnation: int, **fields: Any) -> Pod:
    return pod(SPARE, incarnation, **({"name": f"tiny-spare-{incarnation}", "node": f"node{incarnation}"} | fields))


def waits(attempt: int = 1, **fields: Any) -> Report:
    return report(SPARE, attempt, AgentState.QUIESCED, **fields)


def wants(number: int, of: World) -> World:
    watchdog = of.job.watching.model_copy(update={"spares": number})
    return replace(of, job=replace(of.job, spec=of.job.spec.model_copy(update={"watchdog": watchdog})))


def told(of: World, **reports: Report) -> World:
    """Add reports from spares. The keyword `n3` refers to the spare with incarnation 3."""
    heard = {f"pod--1-{number[1:]}": said for number, said in reports.items()}
    agents = {uid: replace(of.agents["pod-0-0"], pod_uid=uid, report=said) for uid, said in heard.items()}
    return replace(of, agents={**of.agents, **agents})


def gives(**slots: int) -> Check:
    """Check which spares are promoted. `n3=1` means that the spare with incarnation 3 gets slot 1."""
    wanted = {f"tiny-spare-{number[1:]}": slot for number, slot in slots.items()}
    return lambda plan: {a.name: a.slot for a in plan.actions if isinstance(a, GiveSlot)} == wanted


def lost(*spares: Pod, **reports: Report) -> World:
    """Build a restarting job with these spares and no active pod in slot 1."""
    return wants(
        1, told(world(job(restarting(next_incarnation=5)), (pod(0), LOST, *spares), {0: quiet(0, 2)}), **reports)
    )


def trained(wanted: int, *spares: Pod, **fields: Any) -> World:
    now = job(status(next_incarnation=5))
    return wants(wanted, world(now, (pod(0), pod(1), *spares), {0: trains(0), 1: trains(1)}, **fields))


def only_waits(plan: Plan) -> bool:
    """Check that the spare's directive keeps it idle."""
    directive = plan.directives["pod--1-3"]
    return (directive.run, directive.slot, directive.claim, directive.stop) == (False, SPARE, False, False)


NEW_POD = every(gives(), creates(5))

ROWS: tuple[Row, ...] = (
    Row(
        "a spare is promoted to the lost slot",
        lost(spare(3), n3=waits()),
        Reason.SPARE_PROMOTED,
        every(gives(n3=1), creates(), says("Promoted spare pod tiny-spare-3 to slot 1."), lambda p: p.urgent),
    ),
    Row(
        "a promoted spare gets a new incarnation",
        lost(spare(3), n3=waits()),
        Reason.SPARE_PROMOTED,
        lambda p: (
            p.status.next_incarnation == 6 and [a.incarnation for a in p.actions if isinstance(a, GiveSlot)] == [5]
        ),
    ),
    Row(
        "a ready spare is preferred",
        lost(spare(2, phase="Pending", node=None), spare(3), spare(4), n4=waits()),
        Reason.SPARE_PROMOTED,
        gives(n4=1),
    ),
    Row(
        "an unscheduled spare can fill an empty slot",
        lost(spare(2, phase="Pending", node=None, unschedulable="0/3")),
        Reason.SPARE_PROMOTED,
        gives(n2=1),
    ),
    Row(
        "a scheduled spare replaces an unscheduled pod",
        replace(lost(), pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3))),
        Reason.SPARE_PROMOTED,
        gives(n3=1),
    ),
    Row(
        "an unscheduled spare does not replace an unscheduled pod",
        replace(lost(), pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3, phase="Pending", node=None))),
        Reason.WAITING_FOR_PODS,
        no_action,
    ),
    Row(
        "a spare that fails preflight is skipped",
        lost(spare(3), n3=waits(preflight=SICK)),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "a spare with a broken GPU is skipped",
        lost(spare(3), n3=waits(gpu_faults=(GONE,))),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "a spare with an image pull error is skipped",
        lost(spare(3, phase="Pending", waiting_reason="ImagePullBackOff")),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "a spare on a lost node is skipped",
        replace(lost(spare(3), n3=waits()), nodes={"node3": Node(name="node3", ready=False, unreachable=True)}),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "a spare on a terminating node is skipped",
        replace(
            lost(spare(3), n3=waits()),
            nodes={"node3": Node(name="node3", ready=True, unreachable=False, leaving="karpenter.sh/disrupted")},
        ),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "a spare on an excluded node is skipped",
        replace(lost(spare(3), n3=waits()), job=replace(lost().job, avoid_nodes=("node3",))),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "spares are created after the ranks start",
        trained(2),
        Reason.TRAINING,
        every(creates(5, 6), lambda p: all(a.slot == SPARE for a in p.actions if isinstance(a, CreatePod))),
    ),
    Row(
        "spares are not created before the ranks start",
        wants(2, world(job(restarting()), (pod(0), pod(1)), {0: quiet(0, 1)})),
        Reason.WAITING_FOR_AGENTS,
        no_action,
    ),
    Row("no surplus spare is created", trained(1, spare(3)), Reason.TRAINING, every(no_action, only_waits)),
    Row(
        "the newest surplus spare is deleted", trained(1, spare(3), spare(4)), Reason.TRAINING, deletes("tiny-spare-4")
    ),
    Row(
        "a spare on an excluded node is replaced",
        replace(trained(1, spare(3)), job=replace(trained(1).job, avoid_nodes=("node3",))),
        Reason.TRAINING,
        every(deletes("tiny-spare-3"), creates(5)),
    ),
    Row(
        "a rejected spare is reported and not retried immediately",
        trained(1, refused="exceeded quota"),
        Reason.TRAINING,
        every(no_action, lambda p: any("exceeded quota" in c.message for c in p.status.conditions)),
    ),
    Row(
        "a spare that failed early is not recreated immediately",
        trained(1, spare(3, phase="Failed", created_at=NOW)),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "the status counts ready spares",
        told(trained(2, spare(3), spare(4)), n3=waits()),
        Reason.TRAINING,
        lambda p: p.status.spares == "1/2",
    ),
    Row(
        "a suspended job has no spare count",
        wants(1, world(job(status(State.SUSPENDED, spares="1/1"), runPolicy={"suspend": True}))),
        Reason.SUSPENDED,
        lambda p: p.status.spares is None,
    ),
    Row(
        "spares exit when the job finishes",
        told(trained(1, spare(3)), n3=waits()).with_status(
            status(State.COMPLETE, completion_time="2026-11-30T12:00:00Z", reason="Completed")
        ),
        Reason.COMPLETED,
        lambda p: p.directives["pod--1-3"].finish and not any(isinstance(a, DeletePod) for a in p.actions),
    ),
    Row(
        "a rank failure does not use a spare",
        told(
            replace(
                trained(1, spare(3)), agents=world(job(), (pod(0), pod(1)), {0: trains(0), 1: ended(1, -9)}).agents
            ),
            n3=waits(),
        ),
        Reason.RANK_KILLED,
        no_action,
    ),
)
