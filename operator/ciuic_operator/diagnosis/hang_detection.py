"""Detects stalls, in which every running rank has exceeded its phase timeout. A stall is the first sign of a hang."""

import math
from dataclasses import dataclass

from ciuic.protocol.phases import Phase
from ciuic_api.wire.messages import AgentState, RankState
from ciuic_operator.core.model import World
from ciuic_operator.core.phase_timeouts import MIN_SCRIPT_TIMEOUT_SECONDS, find_silence_timeout

LAUNCHED_STATES = (AgentState.RUNNING, AgentState.EXITED)
"""Agents in these states have launched their ranks."""
EARLY_CHECK_SECONDS = 90.0
"""A custom script is inspected after this long without activity, well before its default timeout, if a hang is likely."""


@dataclass(frozen=True, kw_only=True)
class Stall:
    """A job-wide lack of progress, described by the rank that has exceeded its phase timeout by the smallest factor."""

    rank: int
    phase: Phase
    seconds: float
    limit_seconds: float
    """The timeout. It is greater than `seconds` during the early check of a custom script."""


def is_phase_unknown(rank: RankState) -> bool:
    """Return whether the rank reports no progress, so that only its output and activity show that it is alive."""
    return rank.no_output_seconds > 0


def find_configured_timeout(world: World, rank: RankState) -> float | None:
    """Return the timeout in seconds that the spec sets for the rank's current phase, or None."""
    timeouts = world.job.watchdog_config.timeouts
    return find_silence_timeout(rank, timeouts) if is_phase_unknown(rank) else timeouts.get_seconds(rank.phase)


def _get_idle_seconds(rank: RankState) -> float:
    return max(rank.stalled_seconds, rank.no_output_seconds)


def _get_timeout_seconds(world: World, rank: RankState) -> float:
    if is_phase_unknown(rank):
        return find_configured_timeout(world, rank) or MIN_SCRIPT_TIMEOUT_SECONDS
    return world.phase_timeout_seconds(rank.phase)


def _seconds_until_check(world: World, rank: RankState) -> float:
    """Return the seconds until a rank counts as stalled. The result is zero or negative if it already does."""
    seconds = _get_timeout_seconds(world, rank)
    if not world.job.capabilities.has_phases and find_configured_timeout(world, rank) is None:
        is_training = rank.instrumented and rank.phase is Phase.STEP
        if is_training or world.has_halted_rank:
            seconds = EARLY_CHECK_SECONDS
    return seconds - _get_idle_seconds(rank)


def find_stall(world: World) -> Stall | None:
    """Return the stall if every running rank has exceeded its phase timeout and all reports are fresh, otherwise None.

    One rank within its timeout rules out a stall, because all the others may be waiting for it in a collective.
    """
    status, agents = world.job.status, world.slot_agents
    if len(agents) < world.job.nodes:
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
            if rank.exit_code is not None or _seconds_until_check(world, rank) > 0:
                return None
            seconds, timeout = _get_idle_seconds(rank), _get_timeout_seconds(world, rank)
            if stall is None or seconds / timeout < stall.seconds / stall.limit_seconds:
                phase = Phase.SCRIPT if is_phase_unknown(rank) else rank.phase
                stall = Stall(rank=rank.rank, phase=phase, seconds=seconds, limit_seconds=timeout)
    return stall


def find_stalled_command(world: World) -> tuple[int, float] | None:
    """Return a slot and the timeout in seconds if all ranks have succeeded, and all remaining commands are inactive."""
    idle_seconds = {
        slot: report.command_idle_seconds
        for slot, report in world.reports.items()
        if report.command_idle_seconds is not None
    }
    if not idle_seconds or sum(rank.exit_code == 0 for rank in world.ranks) < world.job.world_size:
        return None
    timeout = find_silence_timeout(world.ranks[0], world.job.watchdog_config.timeouts) or MIN_SCRIPT_TIMEOUT_SECONDS
    return (min(idle_seconds), timeout) if min(idle_seconds.values()) >= timeout else None


def may_still_be_stalled(world: World) -> bool:
    """Return whether a known stall may be continuing: some reports are late, and none of the others shows progress."""
    if world.job.status.diagnostics_request_time is None or all(agent.fresh for agent in world.slot_agents.values()):
        return False
    ranks = [rank for agent in world.slot_agents.values() if agent.fresh for rank in agent.report.ranks]
    return all(rank.exit_code == 0 or _seconds_until_check(world, rank) <= 0 for rank in ranks)


def seconds_until_stall(world: World) -> float:
    """Return a lower bound on the seconds until a stall could be detected, or infinity if a report is stale."""
    for agent in world.slot_agents.values():
        if not agent.fresh:
            return math.inf
        for rank in agent.report.ranks:
            if rank.exit_code is not None:
                continue
            remaining_seconds = _seconds_until_check(world, rank) - agent.heartbeat_age_seconds
            if remaining_seconds > 0:
                return remaining_seconds
    return 0.0
