"""Planner test cases for promoting and maintaining spare pods."""

from typing import Any

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import GpuFault, Report
from ciuic_api.wire.preflight import PreflightProblem
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan, PromoteSpare
from ciuic_operator.model.world import Node, Pod, World
from tests.support.builders import (
    NOW,
    AgentState,
    Preflight,
    State,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    report,
    restarting,
    status,
    termination,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    Case,
    Check,
    all_of,
    creates,
    deletes,
    message_contains,
    no_action,
)

LOST = pod(1, 1, deleting=True)
GPU_LOST = GpuFault(gpu=0, xid=79)
FAILED_PREFLIGHT = Preflight(findings=(PreflightProblem(code="Shm", message="/dev/shm is full", remedy=""),))


def spare(incarnation: int, **fields: Any) -> Pod:
    return pod(SPARE, incarnation, **({"name": f"tiny-spare-{incarnation}", "node": f"node{incarnation}"} | fields))


def idle_report(attempt: int = 1, **fields: Any) -> Report:
    return report(SPARE, attempt, AgentState.QUIESCED, **fields)


def with_spare_count(number: int, base: World) -> World:
    watchdog = base.job.watchdog_config.model_copy(update={"spares": number})
    return replace(base, job=replace(base.job, spec=base.job.spec.model_copy(update={"watchdog": watchdog})))


def with_spare_reports(base: World, **reports: Report) -> World:
    """Add reports from spares. The keyword `n3` refers to the spare with incarnation 3."""
    by_uid = {f"pod--1-{number[1:]}": spare_report for number, spare_report in reports.items()}
    agents = {
        uid: replace(base.agents["pod-0-0"], pod_uid=uid, report=spare_report) for uid, spare_report in by_uid.items()
    }
    return replace(base, agents={**base.agents, **agents})


def promotes(**slots: int) -> Check:
    """Check which spares are promoted. `n3=1` means that the spare with incarnation 3 gets slot 1."""
    wanted = {f"tiny-spare-{number[1:]}": slot for number, slot in slots.items()}
    return lambda plan: {a.name: a.slot for a in plan.actions if isinstance(a, PromoteSpare)} == wanted


def lost_slot_world(*spares: Pod, **reports: Report) -> World:
    """Build a restarting job with these spares and no active pod in slot 1."""
    return with_spare_count(
        1,
        with_spare_reports(
            world(job(restarting(next_incarnation=5)), (pod(0), LOST, *spares), {0: quiesced_report(0, 2)}), **reports
        ),
    )


def training_world(wanted: int, *spares: Pod, **fields: Any) -> World:
    test_job = job(status(next_incarnation=5))
    return with_spare_count(
        wanted, world(test_job, (pod(0), pod(1), *spares), {0: training_report(0), 1: training_report(1)}, **fields)
    )


def stays_idle(plan: Plan) -> bool:
    """Check that the spare's directive keeps it idle."""
    directive = plan.directives["pod--1-3"]
    return (directive.run, directive.slot, directive.claim, directive.stop) == (False, SPARE, False, False)


NEW_POD = all_of(promotes(), creates(5))

CASES: tuple[Case, ...] = (
    Case(
        "a job without spares does not call its replacement a spare",
        with_spare_count(0, lost_slot_world(spare(3, name="tiny-extra-3"), n3=idle_report())),
        Reason.CREATING_PODS,
        all_of(
            message_contains("The new pod tiny-extra-3 replaces pod 1."),
            lambda p: any(isinstance(action, PromoteSpare) for action in p.actions),
        ),
    ),
    Case(
        "a spare is promoted to the lost slot",
        lost_slot_world(spare(3), n3=idle_report()),
        Reason.SPARE_PROMOTED,
        all_of(
            promotes(n3=1),
            creates(),
            message_contains("Promoted spare pod tiny-spare-3 to replace pod 1."),
            lambda p: p.urgent,
        ),
    ),
    Case(
        "a promoted spare gets a new incarnation",
        lost_slot_world(spare(3), n3=idle_report()),
        Reason.SPARE_PROMOTED,
        lambda p: (
            p.status.next_incarnation == 6 and [a.incarnation for a in p.actions if isinstance(a, PromoteSpare)] == [5]
        ),
    ),
    Case(
        "a ready spare is preferred",
        lost_slot_world(spare(2, phase="Pending", node=None), spare(3), spare(4), n4=idle_report()),
        Reason.SPARE_PROMOTED,
        promotes(n4=1),
    ),
    Case(
        "an unscheduled spare can fill an empty slot",
        lost_slot_world(spare(2, phase="Pending", node=None, unschedulable="0/3")),
        Reason.SPARE_PROMOTED,
        promotes(n2=1),
    ),
    Case(
        "a scheduled spare replaces an unscheduled pod",
        replace(lost_slot_world(), pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3))),
        Reason.SPARE_PROMOTED,
        promotes(n3=1),
    ),
    Case(
        "an unscheduled spare does not replace an unscheduled pod",
        replace(
            lost_slot_world(),
            pods=(pod(0), pod(1, 2, phase="Pending", node=None), spare(3, phase="Pending", node=None)),
        ),
        Reason.WAITING_FOR_PODS,
        no_action,
    ),
    Case(
        "a spare that fails preflight is skipped",
        lost_slot_world(spare(3), n3=idle_report(preflight=FAILED_PREFLIGHT)),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "a spare with a broken GPU is skipped",
        lost_slot_world(spare(3), n3=idle_report(gpu_faults=(GPU_LOST,))),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "a spare with an image pull error is skipped",
        lost_slot_world(spare(3, phase="Pending", waiting_reason="ImagePullBackOff")),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "a spare on a lost node is skipped",
        replace(
            lost_slot_world(spare(3), n3=idle_report()),
            nodes={"node3": Node(name="node3", ready=False, unreachable=True)},
        ),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "a spare on a terminating node is skipped",
        replace(
            lost_slot_world(spare(3), n3=idle_report()),
            nodes={"node3": Node(name="node3", ready=True, unreachable=False, signals=termination())},
        ),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "a spare on an excluded node is skipped",
        replace(
            lost_slot_world(spare(3), n3=idle_report()), job=replace(lost_slot_world().job, avoid_nodes=("node3",))
        ),
        Reason.CREATING_PODS,
        NEW_POD,
    ),
    Case(
        "spares are created after the ranks start",
        training_world(2),
        Reason.TRAINING,
        all_of(creates(5, 6), lambda p: all(a.slot == SPARE for a in p.actions if isinstance(a, CreatePod))),
    ),
    Case(
        "spares are not created before the ranks start",
        with_spare_count(2, world(job(restarting()), (pod(0), pod(1)), {0: quiesced_report(0, 1)})),
        Reason.WAITING_FOR_AGENTS,
        no_action,
    ),
    Case("no surplus spare is created", training_world(1, spare(3)), Reason.TRAINING, all_of(no_action, stays_idle)),
    Case(
        "the newest surplus spare is deleted",
        training_world(1, spare(3), spare(4)),
        Reason.TRAINING,
        deletes("tiny-spare-4"),
    ),
    Case(
        "a spare on an excluded node is replaced",
        replace(training_world(1, spare(3)), job=replace(training_world(1).job, avoid_nodes=("node3",))),
        Reason.TRAINING,
        all_of(deletes("tiny-spare-3"), creates(5)),
    ),
    Case(
        "a rejected spare is reported and not retried immediately",
        training_world(1, pod_rejection="exceeded quota"),
        Reason.TRAINING,
        all_of(no_action, lambda p: any("exceeded quota" in warning.cause for warning in p.status.warnings)),
    ),
    Case(
        "a spare that failed early is not recreated immediately",
        training_world(1, spare(3, phase="Failed", created_at=NOW)),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "the status counts ready spares",
        with_spare_reports(training_world(2, spare(3), spare(4)), n3=idle_report()),
        Reason.TRAINING,
        lambda p: p.status.ready_spares == 1,
    ),
    Case(
        "a suspended job has no spare count",
        with_spare_count(1, world(job(status(State.SUSPENDED, ready_spares=1), runPolicy={"suspend": True}))),
        Reason.SUSPENDED,
        lambda p: p.status.ready_spares is None,
    ),
    Case(
        "spares exit when the job finishes",
        with_spare_reports(training_world(1, spare(3)), n3=idle_report()).with_status(
            status(State.COMPLETE, completion_time="2026-11-30T12:00:00Z", reason="Completed")
        ),
        Reason.COMPLETED,
        lambda p: p.directives["pod--1-3"].finish and not any(isinstance(a, DeletePod) for a in p.actions),
    ),
    Case(
        "a rank failure does not use a spare",
        with_spare_reports(
            replace(
                training_world(1, spare(3)),
                agents=world(job(), (pod(0), pod(1)), {0: training_report(0), 1: exited_report(1, -9)}).agents,
            ),
            n3=idle_report(),
        ),
        Reason.RANK_KILLED,
        no_action,
    ),
)
