"""Tests the choice between a warm and a cold restart."""

import pytest

from ciuic_api.launchers import LaunchMode
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.resume import Start, StartKind
from ciuic_api.wire.messages import ForkPoint
from ciuic_operator import planner
from ciuic_operator.model.status import update_last_failure
from tests.support.builders import PODS, job, quiesced_report, status, training_report, world
from tests.unit.operator.planner.resuming_script import READ, SAVED, Script, at_step
from tests.unit.operator.planner.worlds import SPARE_POD

READY = ForkPoint()
ENABLED = {"prefork": "Enabled"}


def start(script: Script, second_pod: ForkPoint | None = READY) -> Start:
    """Start the ranks of the next attempt."""
    attempt = script.status.attempt
    pods = enumerate((READY, second_pod))
    script.reconcile(
        *(quiesced_report(slot, attempt, local_checkpoints=(SAVED,), fork_point=pod) for slot, pod in pods)
    )
    chosen = script.status.start
    assert chosen is not None and chosen.attempt == attempt and script.status.failure_history[-1].start == chosen
    return chosen


def crash(script: Script, step: int) -> None:
    script.report(step, first_step=0)
    script.report(step, exit_code=1, first_step=0)


@pytest.fixture
def script() -> Script:
    crashed = Script(spec={"hook": ENABLED})
    crash(crashed, 95)
    return crashed


def test_script_restarts_from_its_beginning_by_default_and_nothing_explains_that() -> None:
    script = Script().restart()
    assert script.status.start is None and script.status.failure_history[-1].start is None


def test_one_pod_with_an_obstacle_makes_the_restart_cold(script: Script) -> None:
    chosen = start(script, ForkPoint(obstacle="The code has changed."))
    assert (chosen.kind, chosen.cause) == (StartKind.COLD, "Pod 1: The code has changed.")


@pytest.mark.parametrize("fails_to_resume", [False, True])
def test_failed_warm_restart_is_repeated_cold(script: Script, fails_to_resume: bool) -> None:
    assert start(script).kind is StartKind.WARM
    if fails_to_resume:
        script.report(1, READ | at_step(0, 0), READ | at_step(0, 1), first_step=0)
    else:
        crash(script, 0)
    status = script.status
    assert (status.state, status.failures_without_progress) == (State.RESTARTING, 2)
    script.seconds += 10
    assert start(script).kind is StartKind.COLD
    script.report(1, READ | at_step(0, 0), READ | at_step(0, 1), first_step=0)
    assert script.status.state is State.RUNNING and script.status.warnings[0].reason == Reason.RESUME_FAILED


@pytest.mark.parametrize(("signature", "may_fork"), [("OutOfMemory", False), ("GpuOutOfMemory", True)])
def test_workers_have_no_parents_after_running_out_of_memory(script: Script, signature: str, may_fork: bool) -> None:
    script.status = update_last_failure(script.status, signature=signature)
    assert (start(script).kind is StartKind.WARM) == may_fork
    crash(script, 120)
    reports = {slot: quiesced_report(slot, script.status.attempt) for slot in (0, 1)}
    plan = planner.plan(world(job(script.status, command=["python", "train.py"]), PODS, reports))
    assert {directive.may_fork for directive in plan.directives.values()} == {may_fork}


@pytest.mark.parametrize(
    ("command", "fork_point", "keeps_warm"),
    [
        (["torchrun", "train.py"], READY, True),
        (["torchrun", "train.py"], None, False),
        (["torchrun", "train.py"], ForkPoint(obstacle="It has no fork point."), False),
        (["bash", "run.sh"], READY, False),
    ],
)
def test_spare_runs_only_a_direct_command_that_has_shown_its_fork_point(
    command: list[str], fork_point: ForkPoint | None, keeps_warm: bool
) -> None:
    current = status(launch_mode=LaunchMode.PER_NODE)
    reports = {slot: training_report(slot, fork_point=fork_point) for slot in (0, 1)}
    forked = job(current, command=command, watchdog={"spares": 1}, hook=ENABLED)
    plan = planner.plan(world(forked, (*PODS, SPARE_POD), reports))
    directive = plan.directives[SPARE_POD.uid]
    assert (directive.keeps_warm, directive.per_node) == (keeps_warm, True)


def test_restarted_script_is_not_said_to_train_before_its_first_step() -> None:
    script = Script().restart()
    script.report(0, first_step=None)
    assert "Waiting for its first step" in script.status.message
    script.report(81)
    assert script.status.message.startswith("All 2 ranks are training")
