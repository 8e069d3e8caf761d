"""Planner test cases for launch modes and world size checks."""

from typing import Any

from ciuic_api.launchers import LaunchMode
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Launch, RankState
from ciuic_operator.core.model import World
from tests.support.builders import (
    PODS,
    State,
    exited_report,
    job,
    quiesced_report,
    restarting,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import Case, Check, all_of, attempt, message_contains

SCRIPT = ["bash", "run.sh"]


def starting_world(mode: LaunchMode | None, **fields: Any) -> World:
    reports = {slot: quiesced_report(slot, 2) for slot in (0, 1)}
    return world(job(restarting(launch_mode=mode), **fields), PODS, reports)


def finished_world(mode: LaunchMode, world_size: int, **fields: Any) -> World:
    """Build a job without a watchdog whose command has run torchrun and exited successfully."""
    launch = Launch(launcher="torchrun", world_size=world_size)
    reports = {slot: exited_report(slot, 0, step=0, launch=launch, uploads_done=True) for slot in (0, 1)}
    return world(job(status(launch_mode=mode), watchdog=False, command=SCRIPT, **fields), PODS, reports)


def uses(mode: LaunchMode) -> Check:
    per_node = {mode is LaunchMode.PER_NODE}
    return lambda plan: plan.status.launch_mode is mode and {d.per_node for d in plan.directives.values()} == per_node


CASES: tuple[Case, ...] = (
    *(
        Case(name, start, Reason.STARTED, uses(mode))
        for name, start, mode in (
            ("a script runs per rank", starting_world(None, command=SCRIPT), LaunchMode.PER_RANK),
            ("a launcher runs per node", starting_world(None, command=["trl"], args=["sft"]), LaunchMode.PER_NODE),
            ("launchMode wins", starting_world(None, command=SCRIPT, launchMode="PerNode"), LaunchMode.PER_NODE),
            ("a detected mode is kept", starting_world(LaunchMode.PER_NODE, command=SCRIPT), LaunchMode.PER_NODE),
        )
    ),
    Case(
        "a command that is idle after its workers succeeded is reported",
        world(
            job(status(), command=SCRIPT),
            PODS,
            {
                slot: training_report(slot, ranks=(RankState(rank=slot, exit_code=0),), command_idle_seconds=10**6)
                for slot in (0, 1)
            },
        ),
        Reason.NO_PROGRESS,
        message_contains("is still running"),
    ),
    Case(
        "a launcher that appears at run time causes an uncounted restart",
        finished_world(LaunchMode.PER_RANK, 1),
        Reason.LAUNCHER_DETECTED,
        all_of(
            uses(LaunchMode.PER_NODE),
            attempt(2, False, State.RESTARTING),
            lambda plan: not (plan.status.restarts.total or plan.status.failure_history or plan.status.parent),
        ),
    ),
    Case(
        "separate worlds fail the job although they exit successfully",
        finished_world(LaunchMode.PER_NODE, 1),
        Reason.WORLD_SIZE_MISMATCH,
        all_of(attempt(1, True, State.FAILED), message_contains("WORLD_SIZE 1", "is 2", "Remove --standalone")),
    ),
    Case(
        "several launchers per pod fail the job",
        finished_world(LaunchMode.PER_RANK, 4, launchMode="PerRank", ranksPerNode=2),
        Reason.WORLD_SIZE_MISMATCH,
        message_contains("Set launchMode to PerNode"),
    ),
    Case("a launcher with the right world size completes", finished_world(LaunchMode.PER_NODE, 2), Reason.COMPLETED),
)
