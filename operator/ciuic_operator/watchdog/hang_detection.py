"""Decides whether a job has stalled, and when a stall counts as a hang.

A wrong restart destroys more work than a late one, so a hang is established in three stages:

1. Stall: every running rank has exceeded the timeout of its phase, according to fresh reports. One slow rank is not a
   stall, and neither is a pod that stops reporting.
2. Evidence: the planner asks the agents for stack traces, in which `hang_attribution` looks for a suspect rank.
3. Assessment: `assess_stall` returns how long the stall must last. Weaker evidence means a longer wait, which is
   infinite if the job may be doing legitimate work that nothing reports.

Only a rank that cannot continue gets the short limit, or a collective that `hang_proof` shows to block all ranks. A
rank that sleeps may be waiting for a service, and a hung one can spin.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import AgentState, RankState, Stack
from ciuic_operator.model.phase_timeouts import (
    MIN_SCRIPT_TIMEOUT_SECONDS,
    P99_MULTIPLIER,
    PAUSE_MULTIPLIER,
    find_silence_timeout,
)
from ciuic_operator.model.world import World

from . import ray_actors, stack_reads
from .gpu_usage import find_idle_suspect
from .hang_attribution import Suspect, find_suspect, is_in_collective, is_stopped
from .hang_proof import BlockedCollective, find_blocked_collective

LAUNCHED_STATES = (AgentState.RUNNING, AgentState.EXITED)
"""Agents in these states have launched their ranks."""
EARLY_CHECK_SECONDS = 90.0
"""The short limit, for a rank that is stopped, has exited or has a confirmed GPU fault.

Any other stall in a script's training loop gets a warning then, once its step times are known, and later if they are
long. That is also the limit for a Gloo collective that blocks all ranks.
"""
MAX_GROUP_TIMEOUT_SECONDS = 7200.0
"""A script's own timeout delays a restart up to this duration. Defaults and copied configurations often allow years,
which is meant for the preprocessing. A longer timeout therefore counts only until that has ended."""
UNATTRIBUTED_TIMEOUT_FACTOR = 3.0
"""A stall with no identified cause is treated as a hang after this multiple of the phase timeout."""
MAX_IDLE_CPU_SHARE = 0.1
_STOPPED = "a stopped process does not continue by itself"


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
    if is_phase_unknown(rank):
        return find_silence_timeout(rank, timeouts)
    return timeouts.get_seconds(rank.phase)


def _get_idle_seconds(rank: RankState) -> float:
    return max(rank.stalled_seconds, rank.no_output_seconds)


def _get_timeout_seconds(world: World, rank: RankState) -> float:
    if is_phase_unknown(rank):
        return find_configured_timeout(world, rank) or MIN_SCRIPT_TIMEOUT_SECONDS
    return world.phase_timeout_seconds(rank.phase)


def _seconds_until_check(world: World, rank: RankState) -> float:
    """Return the seconds until a rank counts as stalled. The result is zero or negative if it already does."""
    seconds = _get_timeout_seconds(world, rank)
    if not world.job.capabilities.has_managed_loop and find_configured_timeout(world, rank) is None:
        if world.has_halted_rank:
            seconds = EARLY_CHECK_SECONDS
        elif rank.instrumented and rank.phase is Phase.STEP:
            seconds = min(seconds, _get_warning_seconds(world))
    return seconds - _get_idle_seconds(rank)


def has_passed_short_limit(world: World) -> bool:
    """Return whether all running ranks have been idle for the short limit, or for the timeout that the spec sets
    instead."""
    running = [rank for rank in world.ranks if rank.exit_code is None]
    for rank in running:
        if _get_idle_seconds(rank) < (find_configured_timeout(world, rank) or EARLY_CHECK_SECONDS):
            return False
    return bool(running)


def _get_warning_seconds(world: World) -> float:
    """Return when a script that is idle in a step gets a warning. This is infinite until the step times are known."""
    status = world.job.status
    step = next((duration for duration in status.phase_durations if duration.phase is Phase.STEP), None)
    if step is None:
        return math.inf
    # Reinforcement learning generates samples before its first step, and again after many fast steps.
    timings = world.reports[0].phase_times if 0 in world.reports else ()
    first_step_seconds = max((timing.p99_seconds for timing in timings if timing.phase is Phase.COMPILE), default=0.0)
    pause_seconds = max(first_step_seconds, status.longest_pause_seconds or 0)
    return max(EARLY_CHECK_SECONDS, P99_MULTIPLIER * step.p99_milliseconds / 1000, PAUSE_MULTIPLIER * pause_seconds)


def find_stall(world: World) -> Stall | None:
    """Return the stall if every running rank has exceeded its phase timeout and all reports are fresh, otherwise None.

    One rank within its timeout rules out a stall, because all the others may be waiting for it in a collective.
    """
    status = world.job.status
    agents = world.working_agents
    if len(agents) < len(world.working_slots):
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
            seconds = _get_idle_seconds(rank)
            timeout = _get_timeout_seconds(world, rank)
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
    if not idle_seconds or len(world.succeeded_ranks) < world.rank_count:
        return None
    timeout = find_silence_timeout(world.ranks[0], world.job.watchdog_config.timeouts) or MIN_SCRIPT_TIMEOUT_SECONDS
    if min(idle_seconds.values()) < timeout:
        return None
    return min(idle_seconds), timeout


def may_still_be_stalled(world: World) -> bool:
    """Return whether a known stall may be continuing: some reports are late, and none of the others shows progress."""
    agents = world.working_agents.values()
    if world.job.status.diagnostics_request_time is None or all(agent.fresh for agent in agents):
        return False
    ranks = [rank for agent in agents if agent.fresh for rank in agent.report.ranks]
    return all(rank.exit_code == 0 or _seconds_until_check(world, rank) <= 0 for rank in ranks)


def seconds_until_stall(world: World) -> float:
    """Return a lower bound on the seconds until a stall could be detected, or infinity if a report is stale."""
    for agent in world.working_agents.values():
        if not agent.fresh:
            return math.inf
        for rank in agent.report.ranks:
            if rank.exit_code is not None:
                continue
            remaining_seconds = _seconds_until_check(world, rank) - agent.heartbeat_age_seconds
            if remaining_seconds > 0:
                return remaining_seconds
    return 0.0


@dataclass(frozen=True)
class StallAssessment:
    """The suspect of a stall, and the duration at which the stall is a hang.

    It is infinite if that cannot be proved.
    """

    suspect: Suspect | None
    hang_seconds: float
    early_evidence: str = ""
    """The reason why `hang_seconds` can be shorter than the timeout, as a clause that follows "because"."""
    is_extended: bool = False
    """Whether the stall would already be a hang if the script had not raised its process group's timeout."""
    collective: BlockedCollective | None = None
    """The collective in which all ranks are blocked, whether or not that proves a hang."""


def assess_stall(world: World, stall: Stall, stacks: Sequence[Stack]) -> StallAssessment:
    """Decide when a stall is a hang. A collective that blocks all ranks can only shorten the wait."""
    verdict = _apply_script_timeout(world, stall, _weigh_evidence(world, stall, stacks))
    blocked = find_blocked_collective(world, stacks, stall.seconds, _get_warning_seconds(world))
    if blocked is not None and blocked.is_confirmed and blocked.hang_seconds < verdict.hang_seconds:
        verdict = StallAssessment(verdict.suspect, blocked.hang_seconds, blocked.evidence)
    return replace(verdict, collective=blocked)


def needs_another_read(world: World, stall: Stall, stacks: Sequence[Stack], verdict: StallAssessment) -> bool:
    """Return whether to read the stacks again now, because some are unread or a proof awaits its confirmation."""
    if stack_reads.get_read_age_seconds(world) < stack_reads.MIN_GAP_SECONDS:
        return False
    if not stack_reads.is_complete(world, stacks):
        return stack_reads.is_repeat_due(world, stall.seconds, stall.limit_seconds)
    blocked = verdict.collective
    return blocked is not None and not blocked.is_confirmed and stall.seconds >= blocked.hang_seconds


def _apply_script_timeout(world: World, stall: Stall, verdict: StallAssessment) -> StallAssessment:
    """Extend the wait to the script's own timeout, unless a rank cannot continue."""
    script_seconds = _find_script_timeout(world, verdict.suspect)
    if verdict.early_evidence or script_seconds <= verdict.hang_seconds:
        return verdict
    return replace(verdict, hang_seconds=script_seconds, is_extended=stall.seconds >= verdict.hang_seconds)


def _find_script_timeout(world: World, suspect: Suspect | None) -> float:
    """Return the seconds for which the script lets its ranks wait, or 0 if it has not said so or the spec overrides
    it."""
    running = [rank for rank in world.ranks if rank.exit_code is None]
    for rank in running:
        may_be_blocking = suspect is None or suspect.rank in (None, rank.rank)
        if may_be_blocking and find_configured_timeout(world, rank) is not None:
            return 0.0
    timeouts = [rank.group_timeout_seconds for rank in running]
    if not _may_be_preprocessing(world):
        timeouts = [seconds for seconds in timeouts if seconds <= MAX_GROUP_TIMEOUT_SECONDS]
    return min(max(timeouts, default=0.0), MAX_GROUP_TIMEOUT_SECONDS)


def _may_be_preprocessing(world: World) -> bool:
    """Return whether the attempt has yet to run its model. After a hang, the same hang is the likelier cause."""
    failure = world.job.status.last_failure
    if failure is not None and (failure.reason, failure.attempt) == (Reason.HANG, world.job.status.parent):
        return False
    return not world.has_attempt_stepped and not any(rank.has_run_model for rank in world.ranks)


def _weigh_evidence(world: World, stall: Stall, stacks: Sequence[Stack]) -> StallAssessment:
    """Weigh the stack traces and GPU metrics of a stalled job. The first rule that applies decides."""
    if world.uses_ray:
        return _assess_ray_stall(world, stall, stacks)
    suspect = find_suspect(stacks, {rank.rank: (rank.step, rank.micro_step) for rank in world.ranks})
    usual = StallAssessment(suspect, stall.limit_seconds)
    if suspect is None:
        usual = StallAssessment(None, UNATTRIBUTED_TIMEOUT_FACTOR * stall.limit_seconds)
        if (idle := find_idle_suspect(world.attempt_reports, stall.seconds)) is not None:
            usual = StallAssessment(idle, stall.limit_seconds)
    if world.job.capabilities.has_managed_loop:
        return usual
    return _assess_script_stall(world, stall, stacks, suspect, usual)


def _assess_ray_stall(world: World, stall: Stall, stacks: Sequence[Stack]) -> StallAssessment:
    suspect = ray_actors.find_suspect_actor(stacks)
    if any(map(is_stopped, stacks)):
        return StallAssessment(suspect, 0.0, _STOPPED)
    if suspect is not None:
        return StallAssessment(suspect, stall.limit_seconds)
    if ray_actors.has_reliable_timeout(world):
        return StallAssessment(None, UNATTRIBUTED_TIMEOUT_FACTOR * stall.limit_seconds)
    return StallAssessment(None, math.inf)


def _assess_script_stall(
    world: World, stall: Stall, stacks: Sequence[Stack], suspect: Suspect | None, usual: StallAssessment
) -> StallAssessment:
    """Shorten or extend the `usual` wait for a custom script, whose phases and timeouts are less certain.

    `suspect` comes only from the stack traces. GPU utilization is too weak a signal to shorten the wait.
    """
    if any(map(is_stopped, stacks)):
        return StallAssessment(suspect, 0.0, _STOPPED)

    running = [rank for rank in world.ranks if rank.exit_code is None]
    on_defaults = [rank for rank in running if find_configured_timeout(world, rank) is None]
    if any(is_phase_unknown(rank) and not rank.instrumented for rank in on_defaults):
        # The script may be training quietly, in which case its stacks are arbitrary.
        return StallAssessment(None, math.inf)
    if (exited := _find_awaited_exit(world, stacks)) is not None:
        # Outside of the training loop, a shell script may be about to start that rank again for its next stage.
        is_training = all(rank.instrumented and not is_phase_unknown(rank) for rank in running)
        hang_seconds = 0.0 if is_training else stall.limit_seconds
        return StallAssessment(exited, hang_seconds, "a rank that has exited cannot respond")

    candidates = [rank for rank in on_defaults if suspect is None or suspect.rank in (None, rank.rank)]
    if any(rank.instrumented and rank.printing for rank in candidates):
        return StallAssessment(suspect, math.inf)
    if any(map(is_phase_unknown, on_defaults)):
        if suspect is None:
            return StallAssessment(None, math.inf)
        return StallAssessment(suspect, UNATTRIBUTED_TIMEOUT_FACTOR * stall.limit_seconds)
    if _is_working_outside_steps(world, running, stacks):
        return StallAssessment(suspect, max(usual.hang_seconds, MIN_SCRIPT_TIMEOUT_SECONDS))
    return usual


def describe_ended_rank(world: World) -> str:
    """Describe a rank of a custom script that has ended while the job keeps running, or return an empty string."""
    if world.job.capabilities.has_managed_loop:
        return ""
    for slot, report in world.reports.items():
        location = world.current_pods[slot].location
        for rank in report.ranks:
            if rank.exit_code == 0:
                return f"Rank {rank.rank} ({location}) has exited with code 0, but other ranks are still running."
            if rank.main_thread_ended:
                return (
                    f"The main thread of rank {rank.rank} ({location}) has ended, but another thread or an exit handler"
                    " keeps its process running."
                )
    if ranks := world.succeeded_ranks:
        return f"Rank {ranks[0]} has exited with code 0, but other ranks are still running."
    return ""


def _find_awaited_exit(world: World, stacks: Sequence[Stack]) -> Suspect | None:
    """Return a rank that has exited if all remaining ranks are in a collective."""
    exited = min(world.succeeded_ranks, default=None)
    waiting = {stack.rank for stack in stacks if is_in_collective(stack)}
    if exited is None or any(rank.exit_code is None and rank.rank not in waiting for rank in world.ranks):
        return None
    return Suspect(rank=exited, explanation="they are waiting for it in a collective")


def _is_working_outside_steps(world: World, running: Sequence[RankState], stacks: Sequence[Stack]) -> bool:
    """Return whether only a step timeout is set, and a rank is busy with something else, such as tokenizing its
    data."""
    if set(filter(world.job.watchdog_config.timeouts.get_seconds, Phase)) != {Phase.STEP}:
        return False
    outside = {rank.rank for rank in running if rank.instrumented and is_phase_unknown(rank)}
    return any(stack.rank in outside and not is_in_collective(stack) and not _is_asleep(stack) for stack in stacks)


def _is_asleep(stack: Stack) -> bool:
    return stack.process_state == "S" and stack.cpu_share < MAX_IDLE_CPU_SHARE and not stack.busy_children
