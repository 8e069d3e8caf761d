"""Spares: who takes a lost slot, and how many wait. Rows of test_planner."""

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
    """By the number of the spare: what its agent says."""
    heard = {f"pod--1-{number[1:]}": said for number, said in reports.items()}
    agents = {uid: replace(of.agents["pod-0-0"], pod_uid=uid, report=said) for uid, said in heard.items()}
    return replace(of, agents={**of.agents, **agents})


def gives(**slots: int) -> Check:
    """By the number of the spare: its slot."""
    wanted = {f"tiny-spare-{number[1:]}": slot for number, slot in slots.items()}
    return lambda plan: {a.name: a.slot for a in plan.actions if isinstance(a, GiveSlot)} == wanted


def lost(*spares: Pod, **reports: Report) -> World:
    """Slot 1 of a job that restarts has no living pod, and these wait."""
    return wants(
        1, told(world(job(restarting(next_incarnation=5)), (pod(0), LOST, *spares), {0: quiet(0, 2)}), **reports)
    )


def trained(wanted: int, *spares: Pod, **fields: Any) -> World:
    now = job(status(next_incarnation=5))
    return wants(wanted, world(now, (pod(0), pod(1), *spares), {0: trains(0), 1: trains(1)}, **fields))


def only_waits(plan: Plan) -> bool:
    """What a spare is told."""
    directive = plan.directives["pod--1-3"]
    return (directive.run, directive.slot, directive.claim, directive.stop) == (False, SPARE, False, False)


NEW_POD = every(gives(), creates(5))

ROWS: tuple[Row, ...] = (
    Row(
        "a spare takes the lost slot at once",
        lost(spare(3), n3=waits()),
        Reason.SPARE_PROMOTED,
        every(gives(n3=1), creates(), says("spare pod tiny-spare-3 takes slot 1"), lambda p: p.urgent),
    ),
    Row(
        "under a number of its own: what the slot had before is older",
        lost(spare(3), n3=waits()),
        Reason.SPARE_PROMOTED,
        lambda p: (
            p.status.next_incarnation == 6 and [a.incarnation for a in p.actions if isinstance(a, GiveSlot)] == [5]
        ),
    ),
    Row(
        "the readiest of them",
        lost(spare(2, phase="Pending", node=None), spare(3), spare(4), n4=waits()),
        Reason.SPARE_PROMOTED,
        gives(n4=1),
    ),
    Row(
        "one that has no node yet is as good as a new pod",
        lost(spare(2, phase="Pending", node=None, unschedulable="0/3")),
        Reason.SPARE_PROMOTED,
        gives(n2=1),
    ),
    Row(
        "one that got the node which the slot's pod waits for",
        replace(lost(), pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3))),
        Reason.SPARE_PROMOTED,
        gives(n3=1),
    ),
    Row(
        "and no other for a pod that waits",
        replace(lost(), pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3, phase="Pending", node=None))),
        Reason.WAITING_FOR_PODS,
        no_action,
    ),
    Row("not one whose checks fail", lost(spare(3), n3=waits(preflight=SICK)), Reason.CREATING_PODS, NEW_POD),
    Row("nor one with a broken GPU", lost(spare(3), n3=waits(gpu_faults=(GONE,))), Reason.CREATING_PODS, NEW_POD),
    Row(
        "not one whose image can not be pulled",
        lost(spare(3, phase="Pending", waiting_reason="ImagePullBackOff")),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "not one whose node is lost too",
        replace(lost(spare(3), n3=waits()), nodes={"node3": Node(name="node3", ready=False, unreachable=True)}),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "not one whose node is about to go",
        replace(
            lost(spare(3), n3=waits()),
            nodes={"node3": Node(name="node3", ready=True, unreachable=False, leaving="karpenter.sh/disrupted")},
        ),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "not one on a node to be avoided",
        replace(lost(spare(3), n3=waits()), job=replace(lost().job, avoid_nodes=("node3",))),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Row(
        "spares are made when all ranks have been let go",
        trained(2),
        Reason.TRAINING,
        every(creates(5, 6), lambda p: all(a.slot == SPARE for a in p.actions if isinstance(a, CreatePod))),
    ),
    Row(
        "and not before",
        wants(2, world(job(restarting()), (pod(0), pod(1)), {0: quiet(0, 1)})),
        Reason.WAITING_FOR_AGENTS,
        no_action,
    ),
    Row("as many as are wanted are enough", trained(1, spare(3)), Reason.TRAINING, every(no_action, only_waits)),
    Row("the newest of too many goes", trained(1, spare(3), spare(4)), Reason.TRAINING, deletes("tiny-spare-4")),
    Row(
        "one on a node to be avoided is made anew",
        replace(trained(1, spare(3)), job=replace(trained(1).job, avoid_nodes=("node3",))),
        Reason.TRAINING,
        every(deletes("tiny-spare-3"), creates(5)),
    ),
    Row(
        "what the server refuses is told and not tried again at once",
        trained(1, refused="exceeded quota"),
        Reason.TRAINING,
        every(no_action, lambda p: any("exceeded quota" in c.message for c in p.status.conditions)),
    ),
    Row(
        "nor what ended as soon as it was made",
        trained(1, spare(3, phase="Failed", created_at=NOW)),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "how many could take a slot is in the status",
        told(trained(2, spare(3), spare(4)), n3=waits()),
        Reason.TRAINING,
        lambda p: p.status.spares == "1/2",
    ),
    Row(
        "of a job that is suspended none could",
        wants(1, world(job(status(State.SUSPENDED, spares="1/1"), runPolicy={"suspend": True}))),
        Reason.SUSPENDED,
        lambda p: p.status.spares is None,
    ),
    Row(
        "they end with the job",
        told(trained(1, spare(3)), n3=waits()).with_status(
            status(State.COMPLETE, completion_time="2026-11-30T12:00:00Z", reason="Completed")
        ),
        Reason.COMPLETED,
        lambda p: p.directives["pod--1-3"].finish and not any(isinstance(a, DeletePod) for a in p.actions),
    ),
    Row(
        "a rank that fails costs no spare",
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
