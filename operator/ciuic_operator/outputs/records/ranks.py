"""Builds the table of a job's ranks from the agents' reports."""

from functools import partial

from ciuic_api.gpu_readings import READINGS
from ciuic_api.records import PodRow, RankRow, RankTable
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import GpuUsage, RankState, Report
from ciuic_operator.model.world import World, to_job_step

NO_GPU = GpuUsage()


def build_rank_table(world: World) -> RankTable:
    """Return the state of each current pod and its ranks. Values are rounded, so that the table compresses well."""
    pods = []
    for slot, pod in world.current_pods.items():
        agent = world.slot_agents.get(slot)
        if agent is None:
            pods.append(PodRow(slot, pod.name, pod.node))
            continue
        rows = _build_rank_rows(world.job.status, agent.report, world.ranks_per_pod)
        pods.append(PodRow(slot, pod.name, pod.node, int(agent.heartbeat_age_seconds), rows))
    return RankTable(time=round(world.now.timestamp(), 2), attempt=world.job.status.attempt, pods=tuple(pods))


def _build_rank_rows(status: JobStatus, report: Report, limit: int) -> tuple[RankRow, ...]:
    # Local rank i is assumed to use GPU i, which is only plausible if their numbers are equal.
    gpus = report.gpus if len(report.gpus) == len(report.ranks) else (NO_GPU,) * limit
    return tuple(map(partial(_build_rank_row, status), report.ranks[:limit], gpus))


def _round_usage(gpu: GpuUsage) -> GpuUsage:
    rounded = {}
    for reading in READINGS:
        if reading.resolution and (value := getattr(gpu, reading.field)) is not None:
            rounded[reading.field] = value - value % reading.resolution
    return GpuUsage(throttle=gpu.throttle, **rounded)


def _build_rank_row(status: JobStatus, state: RankState, gpu: GpuUsage) -> RankRow:
    return RankRow(
        rank=state.rank,
        phase=str(state.phase),
        step=to_job_step(status, state),
        stalled_seconds=int(max(state.stalled_seconds, state.no_output_seconds)),
        compute_seconds=float(f"{state.compute_seconds:.3g}") or None,
        exit_code=state.exit_code,
        gpu=_round_usage(gpu),
    )
