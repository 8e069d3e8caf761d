"""A local command is restarted only to continue its training."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as replace_fields

from ciuic.protocol.records import CheckpointId, ShellEffect
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.status.job import State
from ciuic_api.wire.messages import AgentState, CheckpointUse, ScriptCheckpoint
from ciuic_operator.model.status import find_warning, update_status
from ciuic_operator.model.world import LocalCommand
from ciuic_operator.planner.checkpoints.saved_progress import measure_progress
from ciuic_operator.planner.recovery.failure_policy import may_release_pods, restart_or_fail
from ciuic_operator.planner.recovery.local_restarts import (
    Obstacle,
    Protection,
    find_obstacle,
    find_protection,
    has_attempt_trained,
    refuse_start_without_checkpoint,
)
from ciuic_operator.watchdog.faults import Fault
from tests.support import builders
from tests.unit.operator.planner.local_worlds import DECLARED, SAVED, TRAINED, build_world

CRASH = Fault(reason=Reason.RANK_KILLED, slot=0, rank=0, cause="Killed.", exit_code=-9)
HANG = Fault(reason=Reason.HANG, slot=0, cause="No progress.")
NOTHING = CheckpointUse()
MIRRORED = CheckpointUse(newest=ScriptCheckpoint(path="", is_mirrored=True))
ADAPTER = replace_fields(SAVED, adapter="transformers", stage=1)
FRAMEWORK = CheckpointUse(newest=ScriptCheckpoint(path="/out/last", step=10, framework="DeepSpeed"))
ENDED = replace_fields(ADAPTER, has_training_ended=True)
RESUME_ARGS = {"checkpoint": {"resumeArgs": ["--resume"]}}
RESUME_PATH = {"checkpoint": {"resumeArgs": ["--load", "$(CIUIC_RESUME_FROM)"]}}
ALL_RESTARTS = {"watchdog": {"restarts": {"max": 3}}}


@pytest.mark.parametrize(
    ("spec", "use", "command", "expected"),
    [
        ({}, NOTHING, TRAINED, Obstacle.UNPROTECTED),
        ({}, SAVED, TRAINED, Obstacle.UNPROTECTED),
        ({}, ADAPTER, TRAINED, None),
        ({}, replace_fields(ADAPTER, newest=None), TRAINED, Obstacle.NO_CHECKPOINT),
        ({}, ENDED, TRAINED, Obstacle.TRAINING_ENDED),
        ({}, ADAPTER, replace(TRAINED, exit_code=0), Obstacle.HIDDEN_FAILURE),
        ({}, ADAPTER, LocalCommand(), Obstacle.NOT_TRAINED),
        ({}, ADAPTER, LocalCommand(trained_attempt=0), None),
        ({}, ADAPTER, LocalCommand(trained_attempt=-1), Obstacle.NOT_TRAINED),
        (RESUME_ARGS, NOTHING, TRAINED, None),
        (RESUME_ARGS, NOTHING, LocalCommand(), Obstacle.NOT_TRAINED),
        (RESUME_PATH, NOTHING, TRAINED, Obstacle.NO_CHECKPOINT),
        (RESUME_PATH, SAVED, TRAINED, None),
        (DECLARED, SAVED, TRAINED, None),
        (DECLARED, MIRRORED, TRAINED, None),
        (RESUME_PATH, MIRRORED, TRAINED, Obstacle.NO_CHECKPOINT),
        ({}, ADAPTER, replace(TRAINED, exit_code=0, shell_effect=ShellEffect.ONLY_PIPE_HIDES), None),
        ({}, ADAPTER, replace(TRAINED, exit_code=0, shell_effect=ShellEffect.MAY_HIDE), Obstacle.HIDDEN_FAILURE),
        (DECLARED, ENDED, TRAINED, Obstacle.TRAINING_ENDED),
        (DECLARED, replace_fields(SAVED, has_ignored_checkpoint=True), TRAINED, Obstacle.IGNORED_CHECKPOINT),
        (ALL_RESTARTS, NOTHING, LocalCommand(), None),
        (ALL_RESTARTS, ADAPTER, replace(TRAINED, is_interrupted=True), Obstacle.INTERRUPTED),
    ],
)
def test_crash_restarts_or_fails(
    spec: dict[str, Any], use: CheckpointUse, command: LocalCommand, expected: Obstacle | None
) -> None:
    world = build_world(spec, use, command)
    assert find_obstacle(world, command, CRASH) is expected
    plan = restart_or_fail(world, world.job.status, CRASH)
    assert plan.status.state is (State.RESTARTING if expected is None else State.FAILED)


def test_automatic_save_is_enough_for_an_adapter() -> None:
    world = build_world({}, replace_fields(ADAPTER, newest=None), automatic_checkpoints=(CheckpointId(5, 1),))
    assert find_obstacle(world, TRAINED, CRASH) is None


def test_worker_that_a_person_has_ended_stays_ended() -> None:
    assert find_obstacle(build_world({}, ADAPTER), TRAINED, replace(CRASH, exit_code=-15)) is Obstacle.INTERRUPTED


def test_unprotected_hang_only_warns() -> None:
    world = build_world({}, NOTHING, LocalCommand(trained_attempt=1), AgentState.RUNNING)
    status = restart_or_fail(world, world.job.status, HANG).status
    assert (status.state, status.attempt, status.failure_history) == (State.RUNNING, 1, ())
    assert find_warning(status, Reason.NO_PROGRESS) is not None


def test_decision_waits_for_the_last_save() -> None:
    world = build_world({}, ADAPTER, is_collecting=True)
    assert restart_or_fail(world, world.job.status, CRASH).status == world.job.status


@pytest.mark.parametrize(("spec", "is_refused"), [({}, True), (RESUME_ARGS, False), (ALL_RESTARTS, False)])
def test_restart_whose_checkpoint_is_gone_does_not_start_over(spec: dict[str, Any], is_refused: bool) -> None:
    world = build_world(spec, ADAPTER)
    assert refuse_start_without_checkpoint(world) is None
    restarting = world.with_status(restart_or_fail(world, world.job.status, CRASH).status)
    assert (refuse_start_without_checkpoint(restarting) is not None) is is_refused


@pytest.mark.parametrize("code", [-2, -15, 130, 143])
def test_signal_of_a_person_is_recognized_only_in_a_rank(code: int) -> None:
    world = build_world({}, ADAPTER)
    assert find_obstacle(world, TRAINED, replace(CRASH, exit_code=code)) is Obstacle.INTERRUPTED
    assert find_obstacle(world, TRAINED, replace(CRASH, exit_code=code, rank=None)) is None


@pytest.mark.parametrize(
    "fault",
    [
        replace(CRASH, reason=Reason.RESTART_REQUESTED),
        replace(CRASH, reason=Reason.ROLLED_BACK),
        replace(CRASH, exit_action=ExitAction.RESTART),
        replace(CRASH, reason=Reason.LOAD_FAILED, checkpoint=CheckpointId(10, 1)),
    ],
)
def test_request_rule_or_failed_load_restarts_a_command_that_has_not_trained(fault: Fault) -> None:
    assert find_obstacle(build_world({}, NOTHING), LocalCommand(), fault) is None


@pytest.mark.parametrize(
    ("checkpoint", "use", "expected"),
    [
        ({}, FRAMEWORK, Protection.ADAPTER),
        ({}, replace_fields(FRAMEWORK, stage=1), Protection.NONE),
        ({"directory": "/out"}, NOTHING, Protection.DECLARED_CHECKPOINT),
        ({"resumeArgs": ["--resume"]}, ADAPTER, Protection.RESUME_ARGS),
    ],
)
def test_protection_follows_the_spec_and_the_saves(
    checkpoint: dict[str, Any], use: CheckpointUse, expected: Protection
) -> None:
    assert find_protection(build_world({"checkpoint": checkpoint}, use).job, use) is expected


def test_limit_of_zero_allows_no_restart() -> None:
    world = build_world({"watchdog": {"restarts": {"max": 0}}}, NOTHING)
    assert find_obstacle(world, TRAINED, CRASH) is Obstacle.UNPROTECTED


def test_report_of_an_earlier_attempt_is_no_protection() -> None:
    world = build_world({}, ADAPTER).with_status(builders.status(attempt=2, has_trained=True))
    assert find_obstacle(world, TRAINED, CRASH) is Obstacle.UNPROTECTED


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_other_ranks_may_finish_their_save_only_after_a_signal(is_interrupted: bool) -> None:
    failure = builders.AgentFailure(reason="RankExit", message="killed", rank=0, exit_code=-9)
    command = replace(TRAINED, is_interrupted=is_interrupted)
    world = build_world({}, NOTHING, command, AgentState.RUNNING, failure=failure)
    status = restart_or_fail(world, world.job.status, CRASH).status
    assert status.state is (State.RUNNING if is_interrupted else State.FAILED) and not status.warnings


@pytest.mark.parametrize("has_ignored", [False, True])
def test_failure_names_an_ignored_checkpoint(has_ignored: bool) -> None:
    world = build_world({}, replace_fields(SAVED, has_ignored_checkpoint=has_ignored))
    reason = restart_or_fail(world, world.job.status, CRASH).status.reason
    assert reason == (Reason.RESUME_FAILED if has_ignored else Reason.RANK_KILLED)


def test_failure_before_the_last_progress_does_not_prevent_a_start() -> None:
    world = build_world({}, ADAPTER)
    status = restart_or_fail(world, world.job.status, CRASH).status
    assert (
        refuse_start_without_checkpoint(world.with_status(update_status(status, failures_without_progress=0))) is None
    )


def test_pod_starts_over_when_its_checkpoint_is_gone() -> None:
    world = replace(build_world({}, ADAPTER), local_command=None)
    restarting = world.with_status(restart_or_fail(world, world.job.status, CRASH).status)
    assert refuse_start_without_checkpoint(restarting) is None


@pytest.mark.parametrize(
    ("spec", "has_trained", "expected"),
    [({}, False, State.FAILED), ({}, True, State.RESTARTING), (ALL_RESTARTS, False, State.RESTARTING)],
)
def test_trainer_that_has_never_trained_fails_at_once_in_front_of_a_person(
    spec: dict[str, Any], has_trained: bool, expected: State
) -> None:
    job = builders.job(builders.status(has_trained=has_trained), nodes=1, **spec)
    world = builders.world(job, builders.PODS[:1], {0: builders.exited_report(0, -9)}, is_attended=True)
    assert restart_or_fail(world, job.status, CRASH).status.state is expected
    assert not may_release_pods(world, job.status)


@pytest.mark.parametrize(
    ("spec", "seconds", "is_interrupted", "expected"),
    [
        (RESUME_ARGS, 10, False, True),
        (RESUME_ARGS, 9, False, False),
        (RESUME_ARGS, 1, True, True),
        (DECLARED, 3600, True, False),
        ({}, 3600, True, False),
    ],
)
def test_only_resume_args_make_a_silent_command_count_as_training(
    spec: dict[str, Any], seconds: int, is_interrupted: bool, expected: bool
) -> None:
    command = LocalCommand(is_interrupted=is_interrupted)
    world = build_world(spec, CheckpointUse(running_seconds=seconds), command, step=0)
    assert has_attempt_trained(world, command) is expected
    assert not measure_progress(world, world.job.status).is_made


@pytest.mark.parametrize(("spec", "expected"), [(RESUME_ARGS, True), (ALL_RESTARTS, False)])
def test_unwatched_save_after_a_resume_is_progress(spec: dict[str, Any], expected: bool) -> None:
    world = build_world(spec, NOTHING, replace(TRAINED, has_saved_after_resume=True))
    assert measure_progress(world, world.job.status).is_made is expected


@pytest.mark.parametrize("other_training", ["", "The script now trains in exp2."])
def test_saves_of_another_training_are_no_progress(other_training: str) -> None:
    world = build_world(ALL_RESTARTS, replace_fields(ADAPTER, other_training=other_training))
    status = update_status(world.job.status, last_checkpoint=builders.committed(10))
    assert measure_progress(world, status).is_made is not bool(other_training)


@pytest.mark.parametrize(
    ("error_type", "steps", "advice"),
    [
        ("FileExistsError", (1, 2), "overwrite"),
        ("KeyError", (2,), "Correct the error"),
        ("KeyError", (1, 2), "older one"),
    ],
)
def test_older_checkpoint_is_suggested_only_if_it_exists_and_may_help(
    error_type: str, steps: tuple[int, ...], advice: str
) -> None:
    saves = tuple(CheckpointId(step, 1) for step in steps)
    world = build_world(ALL_RESTARTS, MIRRORED, step=0, local_checkpoints=saves)
    world = world.with_status(
        update_status(world.job.status, restored=saves[-1], failures_without_progress=1, saved_step=2)
    )
    fault = replace(CRASH, reason=Reason.RANK_FAILED, exit_code=1, error_type=error_type)
    remedy = restart_or_fail(world, world.job.status, fault).status.failure_history[-1].remedy or ""
    assert advice in remedy and ("older one" in remedy) is (advice == "older one")
