"""Planner test cases for releasing pods and for resizing elastic jobs."""

from typing import Any

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import CapacityWait, JobStatus, Release
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.messages import Report
from ciuic_operator.model.plan import PromoteSpare
from ciuic_operator.model.world import Pod, World
from tests.support.builders import (
    PODS,
    State,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    status,
    stop_record,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import Case, all_of, creates, deletes, message_contains
from tests.unit.operator.planner_cases.spares import GPU_LOST, idle_report, spare, with_spare_reports

LONG_AGO = "2026-11-30T11:40:00Z"
WAIT = CapacityWait(since=LONG_AGO, held_pods=1)
RELEASED = Release(count=1, generation=1, retry_time="2026-11-30T11:59:50Z")
NO_NODE = "0/2 nodes are available: 2 Insufficient cpu. preemption: 0/2 nodes are available."
UNSCHEDULED = pod(1, 2, node=None, phase="Pending", unschedulable=NO_NODE)
ELASTIC: Any = {"elastic": {"minNodes": 1}}


def waiting(wait: CapacityWait = WAIT, first: Pod = PODS[0], first_report: Report | None = None, **spec: Any) -> World:
    """Build a restarting job whose second pod has no node."""
    subject = job(restarting(capacity_wait=wait, next_incarnation=3), **spec)
    return world(subject, (first, UNSCHEDULED), {0: first_report or quiesced_report(0, 2)})


def refused_for_a_minute(**fields: Any) -> World:
    """Build a job whose second pod exceeds a quota."""
    wait = CapacityWait(since="2026-11-30T11:59:00Z", held_pods=1, refused=True)
    subject = job(JobStatus(capacity_wait=wait, next_incarnation=2, **fields))
    return world(subject, PODS[:1], {0: quiesced_report(0, 0)}, pod_rejection="exceeded quota")


def shrunk(report: Report, **fields: Any) -> World:
    """Build a job that runs on one of two nodes and has a warm spare."""
    base = world(job(status(nodes=1, next_incarnation=4, **fields), **ELASTIC), (PODS[0], spare(3)), {0: report})
    return with_spare_reports(base, n3=idle_report())


RETRY_IS_DUE = world(job(restarting(capacity_wait=WAIT, release=RELEASED)))
CASES = (
    Case(
        "the pending status is one sentence",
        waiting(WAIT.model_copy(update={"since": "2026-11-30T11:59:00Z"})),
        Reason.UNSCHEDULABLE,
        lambda plan: (
            plan.message
            == "Pod tiny-1-2 cannot be scheduled: 0/2 nodes are available: 2 Insufficient cpu. Waiting for 1 of 2 pods."
            " Location: pod tiny-1-2. Lower resources.requests.cpu, or free or add nodes."
            " `kubectl describe nodes` shows what each node has left."
        ),
    ),
    Case("a partial set of pods is released", waiting(), Reason.PODS_RELEASED, deletes("tiny-0-0", "tiny-1-2")),
    Case("a timeout of 0 keeps the pods", waiting(scheduling={"releaseAfterSeconds": 0}), Reason.UNSCHEDULABLE),
    Case("pods with old ranks are kept", waiting(first_report=training_report(0)), Reason.UNSCHEDULABLE),
    Case(
        "a job without any node keeps its pending pods",
        replace(waiting(first=replace(UNSCHEDULED, slot=0, uid="first")), agents={}),
        Reason.UNSCHEDULABLE,
    ),
    Case("a released job retries after its backoff", RETRY_IS_DUE, Reason.CREATING_PODS, creates()),
    Case("a new job soon releases its share of a quota", refused_for_a_minute(), Reason.PODS_RELEASED),
    Case(
        "a job that has run keeps its share of a quota",
        refused_for_a_minute(highest_step=5),
        Reason.POD_CONFIG_ERROR,
    ),
    Case(
        "an elastic job shrinks instead of releasing its pods",
        waiting(**ELASTIC),
        Reason.SHRINKING,
        lambda plan: (plan.status.nodes, plan.status.attempt, plan.directives["pod-0-0"].nodes) == (1, 3, 1),
    ),
    Case(
        "an elastic job continues without a pod whose GPU is broken",
        world(
            job(restarting(capacity_wait=WAIT, highest_step=5), **ELASTIC),
            PODS,
            {0: quiesced_report(0, 2), 1: quiesced_report(1, 2, gpu_faults=(GPU_LOST,))},
        ),
        Reason.SHRINKING,
    ),
    Case(
        "a surplus pod takes the empty slot",
        world(job(restarting(nodes=1), **ELASTIC), (PODS[1],), {1: quiesced_report(1, 1)}),
        Reason.SHRINKING,
        lambda plan: PromoteSpare(name="tiny-1-1", uid="pod-1-1", slot=0, incarnation=2) in plan.actions,
    ),
    Case(
        "snapshots of the previous size are not counted",
        world(
            job(restarting(nodes=1), **ELASTIC),
            (PODS[0],),
            {0: quiesced_report(0, 1, nodes=2, local_checkpoints=(checkpoint(7),))},
        ),
        Reason.PREPARING_PODS,
        lambda plan: plan.status.last_checkpoint is None,
    ),
    Case(
        "a shrunk job without pods requests its full size",
        world(job(restarting(nodes=1), **ELASTIC)),
        Reason.GROWING,
        lambda plan: plan.status.nodes is None,
    ),
    Case(
        "a warm spare stops the ranks of a shrunk job",
        shrunk(training_report(0), state_since=LONG_AGO),
        Reason.GROWING,
        all_of(lambda plan: plan.directives["pod-0-0"].stop, message_contains("from 1 to 2 nodes")),
    ),
    Case("a job does not grow before growAfterSeconds", shrunk(training_report(0)), Reason.TRAINING),
    Case(
        "the job grows without a counted restart once its checkpoint is stored",
        shrunk(
            exited_report(0, STOPPED_EXIT_CODE, uploads_done=True),
            stop=stop_record(StopCause.GROWTH, "2026-11-30T11:59:50Z"),
            last_committed=committed(17),
        ),
        Reason.GROWING,
        lambda plan: (plan.status.nodes, plan.status.state, plan.status.restarts.total) == (None, State.RESTARTING, 0),
    ),
)
