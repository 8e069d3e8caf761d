"""The planner rule that makes sure that a custom command starts one group of workers of the right size."""

from ciuic_api.launchers import LaunchMode
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import make_plan, next_attempt
from ciuic_operator.core.status import update_status
from ciuic_operator.diagnosis.faults import Fault

from .failure_policy import fail_without_retry

TOPOLOGY_OPTIONS = {
    "torchrun": "--standalone, --nnodes and --nproc-per-node",
    "accelerate launch": "--num_machines and --num_processes",
    "deepspeed": "--hostfile, --include, --num_nodes and --num_gpus",
}


def check_launch(world: World) -> Plan | None:
    """Switch to PerNode when a launcher appears at run time, and fail a job whose workers have the wrong world size."""
    spec, status = world.job.spec, world.job.status
    if spec.command is None:
        return None
    for slot, report in world.reports.items():
        launch = report.launch
        if launch is None or report.attempt != status.attempt:
            continue
        if launch.launcher and status.launch_mode is not LaunchMode.PER_NODE:
            if spec.launch_mode is LaunchMode.AUTO:
                return _restart_per_node(world, launch.launcher)
            if spec.ranks_per_node > 1:
                message = (
                    f"The command starts {launch.launcher}, but launchMode is PerRank, so each pod would run"
                    f" {spec.ranks_per_node} launchers."
                )
                return _fail(world, slot, message, "Set launchMode to PerNode, or run the script without a launcher.")
        if launch.world_size not in (0, spec.world_size):
            message = (
                f"The workers have WORLD_SIZE {launch.world_size}, but nodes ({spec.nodes}) x ranksPerNode"
                f" ({spec.ranks_per_node}) is {spec.world_size}."
            )
            return _fail(world, slot, message, _suggest_remedy(launch.launcher))
    return None


def _restart_per_node(world: World, launcher: str) -> Plan:
    """Start a new attempt without recording a failure. It has the same parent, because this attempt has not trained."""
    before = world.job.status
    status = update_status(next_attempt(world, before), launch_mode=LaunchMode.PER_NODE, parent=before.parent)
    message = (
        f"The command starts {launcher}, so it is started again, once per pod. This does not count as a restart."
        " Set launchMode to PerNode to skip this step."
    )
    return make_plan(world, status, State.RESTARTING, Reason.LAUNCHER_DETECTED, message, urgent=True)


def _suggest_remedy(launcher: str) -> str:
    if launcher in TOPOLOGY_OPTIONS:
        return (
            f"Remove {TOPOLOGY_OPTIONS[launcher]} from the options of {launcher} so that it uses the job's values,"
            " or change nodes and ranksPerNode."
        )
    return "Start $NPROC_PER_NODE workers on each of $NNODES nodes, or set launchMode to PerRank if the command has no launcher."


def _fail(world: World, slot: int, cause: str, remedy: str) -> Plan:
    fault = Fault(reason=Reason.WORLD_SIZE_MISMATCH, slot=slot, cause=cause, remedy=remedy, fingerprint="world size")
    return fail_without_retry(world, fault)
