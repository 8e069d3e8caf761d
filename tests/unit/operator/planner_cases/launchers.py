"""Planner test cases for launch modes and world size checks."""

from typing import Any

from ciuic_api.launchers import LaunchMode
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Launch, RankState
from ciuic_operator.model.world import World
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
PROGRAM = ["python", "train.py"]
PER_RANK = LaunchMode.PER_RANK
PER_NODE = LaunchMode.PER_NODE


def starting_world(mode: LaunchMode | None, **fields: Any) -> World:
    reports = {slot: quiesced_report(slot, 2) for slot in (0, 1)}
    return world(job(restarting(launch_mode=mode), **fields), PODS, reports)


def finished_world(mode: LaunchMode, launch: Launch | None, command: list[str] = SCRIPT, **fields: Any) -> World:
    """Build a job without a watchdog whose command has exited successfully."""
    reports = {slot: exited_report(slot, 0, step=0, launch=launch, uploads_done=True) for slot in (0, 1)}
    return world(job(status(launch_mode=mode), watchdog=False, command=command, **fields), PODS, reports)


def single_pod_world(launch: Launch, **fields: Any) -> World:
    ranks = tuple(RankState(rank=rank, step=1) for rank in range(launch.world_size))
    script = job(status(launch_mode=PER_NODE), command=SCRIPT, nodes=1, ranksPerNode=2, **fields)
    return world(script, PODS[:1], {0: training_report(0, ranks=ranks, launch=launch)})


def torchrun(world_size: int, **fields: Any) -> Launch:
    return Launch(launcher="torchrun", world_size=world_size, **fields)


def uses(mode: LaunchMode) -> Check:
    per_node = {mode is LaunchMode.PER_NODE}
    return lambda plan: plan.status.launch_mode is mode and {d.per_node for d in plan.directives.values()} == per_node


CASES: tuple[Case, ...] = (
    *(
        Case(name, start, Reason.STARTED, uses(mode))
        for name, start, mode in (
            ("a script runs per node", starting_world(None, command=SCRIPT), PER_NODE),
            ("a Python program runs per rank", starting_world(None, command=PROGRAM), PER_RANK),
            (
                "a wrapped module runs per rank",
                starting_world(None, command=["uv", "run", "python", "-m", "a"]),
                PER_RANK,
            ),
            ("a user of LOCAL_RANK runs per rank", starting_world(None, command=["./a", "$(LOCAL_RANK)"]), PER_RANK),
            (
                "a script without the hook runs per rank",
                starting_world(None, command=SCRIPT, hook={"mode": "Disabled"}),
                PER_RANK,
            ),
            (
                "a launcher runs per node",
                starting_world(None, command=["python", "-m", "torch.distributed.run"]),
                PER_NODE,
            ),
            ("launchMode wins", starting_world(None, command=SCRIPT, launchMode="PerRank"), PER_RANK),
            ("a detected mode is kept", starting_world(PER_RANK, command=SCRIPT), PER_RANK),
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
    *(
        Case(
            f"{name} changes the launch mode without a counted restart",
            finished,
            Reason.LAUNCH_MODE_CHANGED,
            all_of(
                uses(mode),
                attempt(2, False, State.RESTARTING),
                lambda plan: not (plan.status.restarts.total or plan.status.failure_history or plan.status.parent),
                lambda plan: not plan.status.warnings,
            ),
        )
        for name, finished, mode in (
            ("a launcher in a Python program", finished_world(PER_RANK, torchrun(1), PROGRAM), PER_NODE),
            ("a worker without a launcher", finished_world(PER_NODE, Launch(world_size=1)), PER_RANK),
            ("a lone worker in a single pod", single_pod_world(Launch(world_size=1)), PER_RANK),
            ("a program that lacks LOCAL_RANK", finished_world(PER_NODE, Launch(needs_rank=True)), PER_RANK),
        )
    ),
    *(
        Case(
            f"{name} fails the job although the command succeeds",
            finished,
            Reason.WORLD_SIZE_MISMATCH,
            all_of(attempt(1, True, State.FAILED), message_contains(*texts)),
        )
        for name, finished, *texts in (
            ("a world in each pod", finished_world(PER_NODE, torchrun(1)), "WORLD_SIZE 1", "Remove --standalone"),
            ("a launcher in each rank", finished_world(PER_RANK, torchrun(4), ranksPerNode=2), "launchMode to PerNode"),
            ("a lone worker after a switch", finished_world(PER_NODE, Launch(world_size=1), PROGRAM), "WORLD_SIZE 1"),
            (
                "a lone worker with PerNode",
                finished_world(PER_NODE, Launch(world_size=1), launchMode="PerNode"),
                "PerRank",
            ),
            ("waiting for a second pod", single_pod_world(torchrun(4, needs_pods=True)), "--nnodes"),
            ("MPI in several pods", finished_world(PER_NODE, Launch(launcher="mpirun", world_size=2)), "with torchrun"),
        )
    ),
    *(
        Case(
            f"a single pod with {name} trains with a warning",
            single,
            Reason.TRAINING,
            all_of(
                message_contains(text),
                lambda plan: [warning.reason for warning in plan.status.warnings] == [Reason.WORLD_SIZE_MISMATCH],
            ),
        )
        for name, single, text in (
            ("more workers", single_pod_world(torchrun(3)), "All 3 ranks"),
            ("fewer workers", single_pod_world(torchrun(1)), "Rank 0 is"),
            ("workers that a shell starts", single_pod_world(Launch(world_size=3)), "All 3 ranks"),
            ("one process for all devices", single_pod_world(Launch(world_size=1), launchMode="PerNode"), "Rank 0 is"),
        )
    ),
    Case("a launcher with the right world size completes", finished_world(PER_NODE, torchrun(2)), Reason.COMPLETED),
    Case(
        "a later stage of another size completes with a warning",
        finished_world(PER_NODE, torchrun(2, other_world_size=1, needs_rank=True)),
        Reason.COMPLETED,
        lambda plan: [warning.reason for warning in plan.status.warnings] == [Reason.WORLD_SIZE_MISMATCH],
    ),
    Case(
        "a command without workers completes and says so",
        finished_world(PER_NODE, None, ranksPerNode=2),
        Reason.COMPLETED,
        message_contains("No launcher or worker was observed"),
    ),
)
