"""A local command is restarted only to continue its training."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as replace_fields

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import AgentState, CheckpointUse, RankState, ScriptCheckpoint
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.status import find_warning
from ciuic_operator.model.world import LocalCommand, World
from ciuic_operator.planner.recovery.failure_policy import restart_or_fail
from ciuic_operator.planner.recovery.local_restarts import Obstacle, find_obstacle, refuse_start_without_checkpoint
from tests.support import builders

CRASH = Fault(reason=Reason.RANK_KILLED, slot=0, rank=0, cause="Killed.", exit_code=-9)
HANG = Fault(reason=Reason.HANG, slot=0, cause="No progress.")
TRAINED = LocalCommand(trained_attempt=1, exit_code=-9)
NOTHING = CheckpointUse()
SAVED = CheckpointUse(newest=ScriptCheckpoint(path="/out/last", step=10))
MIRRORED = CheckpointUse(newest=ScriptCheckpoint(path="", is_mirrored=True))
ADAPTER = replace_fields(SAVED, adapter="transformers", stage=1)
ENDED = replace_fields(ADAPTER, has_training_ended=True)
DECLARED = {"checkpoint": {"directory": "/out"}}
RESUME_ARGS = {"checkpoint": {"resumeArgs": ["--resume"]}}
RESUME_PATH = {"checkpoint": {"resumeArgs": ["--load", "$(CIUIC_RESUME_FROM)"]}}
ALL_RESTARTS = {"watchdog": {"restarts": {"max": 3}}}


def build_world(
    spec: dict[str, Any],
    use: CheckpointUse,
    command: LocalCommand = TRAINED,
    state: AgentState = AgentState.EXITED,
    **fields: Any,
) -> World:
    settings: dict[str, Any] = {
        "nodes": 1,
        "training": None,
        "command": ["python", "train.py"],
        "checkpoint": {},
        **spec,
    }
    job = builders.job(builders.status(has_trained=True), **settings)
    ranks = (RankState(rank=0, phase=Phase.STEP, step=12),)
    report = builders.report(0, 1, state, ranks=ranks, checkpoint_use=use, **fields)
    return replace(builders.world(job, builders.PODS[:1], {0: report}), is_attended=True, local_command=command)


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
        (DECLARED, MIRRORED, TRAINED, Obstacle.NO_CHECKPOINT),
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
