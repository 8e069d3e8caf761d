"""Detects stalls, in which every running rank has exceeded its phase timeout. A stall is the first sign of a hang."""

import math
from dataclasses import dataclass

from ciuic_api.wire.messages import AgentState
from ciuic_api.wire.phases import Phase
from ciuic_operator.core.model import World

LAUNCHED_STATES = (AgentState.RUNNING, AgentState.EXITED)
"""Agents in these states have launched their ranks."""


@dataclass(frozen=True, kw_only=True)
class Stall:
    """A job-wide lack of progress, described by the rank that has exceeded its phase timeout by the smallest factor."""

    rank: int
    phase: Phase
    seconds: float
    limit_seconds: float


def find_stall(world: World) -> Stall | None:
    """Return the stall if every running rank has exceeded its phase timeout and all reports are fresh, otherwise None.

    One rank within its timeout rules out a stall, because all the others may be waiting for it in a collective.
    """
    status, agents = world.job.status, world.slot_agents
    if len(agents) < world.job.spec.nodes:
        return None
    stall: Stall | None = None
    for agent in agents.values():
        report = agent.report
        if not agent.fresh:
            return None
        if report.attempt != status.attempt or report.state not in LAUNCHED_STATES or not report.ranks:
            return None
        for rank in report.ranks:
            if rank.exit_code == 0:
                continue
            timeout = world.phase_timeout_seconds(rank.phase)
            if rank.exit_code is not None or rank.stalled_seconds < timeout:
                return None
            if stall is None or rank.stalled_seconds / timeout < stall.seconds / stall.limit_seconds:
                stall = Stall(rank=rank.rank, phase=rank.phase, seconds=rank.stalled_seconds, limit_seconds=timeout)
    return stall


def may_still_be_stalled(world: World) -> bool:
    """Return whether a known stall may be continuing: some reports are late, and none of the others shows progress."""
    if world.job.status.diagnostics_request_time is None or all(agent.fresh for agent in world.slot_agents.values()):
        return False
    ranks = [rank for agent in world.slot_agents.values() if agent.fresh for rank in agent.report.ranks]
    return all(rank.exit_code == 0 or rank.stalled_seconds >= world.phase_timeout_seconds(rank.phase) for rank in ranks)


def seconds_until_stall(world: World) -> float:
    """Return a lower bound on the seconds until a stall could be detected, or infinity if a report is stale."""
    for agent in world.slot_agents.values():
        if not agent.fresh:
            return math.inf
        for rank in agent.report.ranks:
            if rank.exit_code is not None:
                continue
            remaining_seconds = (
                world.phase_timeout_seconds(rank.phase) - rank.stalled_seconds - agent.heartbeat_age_seconds
            )
            if remaining_seconds > 0:
                return remaining_seconds
    return 0.0
