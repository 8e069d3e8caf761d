"""Planner test cases for pods that get the job's code and install its requirements."""

from typing import Any

from ciuic.protocol.records import Finding
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import AgentState, Preparation
from ciuic_operator.model.world import World
from tests.support.builders import PODS, job, quiesced_report, report, status, world
from tests.unit.operator.planner_cases.fixtures import Case

MISSING = Finding(cause="The package absent was not found.", remedy="Correct its name.")
PERMANENT = Preparation(problem=MISSING, is_permanent=True)


def preparing(preparation: Preparation, attempt: int = 1, **fields: Any) -> World:
    second = report(1, attempt, AgentState.QUIESCED, preflight=None, preparation=preparation, **fields)
    return world(job(status(State.PENDING, ranks_started=False)), PODS, {0: quiesced_report(0, 1), 1: second})


CASES: tuple[Case, ...] = (
    Case(
        "an installation is shown, and its wait replaces no pod",
        preparing(Preparation(message="Installing requirements.txt", detail="Collecting helper")),
        Reason.PREPARING_CODE,
        lambda p: p.message == "Installing requirements.txt: Collecting helper." and p.is_waiting_for(WaitKind.CODE),
    ),
    Case(
        "a missing package fails the job with its cause first",
        preparing(PERMANENT),
        Reason.PREPARATION_FAILED,
        lambda p: p.status.state is State.FAILED and p.message.startswith(MISSING.cause),
    ),
    Case(
        "an installation that has worked before only blocks the job",
        preparing(Preparation(problem=MISSING)),
        Reason.PREPARATION_FAILED,
        lambda p: p.status.state is State.PENDING and p.is_waiting_for(WaitKind.INTERVENTION),
    ),
    *(
        Case(f"pip was killed by {name}", observed, Reason.PREPARING_PODS, lambda p: p.status.state is State.PENDING)
        for name, observed in (
            ("the end of an attempt", preparing(PERMANENT, attempt=0)),
            ("the end of its pod", preparing(PERMANENT, terminating=True)),
        )
    ),
)
