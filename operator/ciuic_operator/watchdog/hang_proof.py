"""Proves that a stalled script hangs because all of its ranks are blocked in the same collective.

No rank is awaited then, so no slow evaluation, save or service can explain the stall. The usual cause is a failed link.

With Gloo, one read is enough: the stacks confirm the flight recorder, and TCP traffic would have ended the stall.
On GPUs, the agent sees no traffic, some of the recorder's entries never complete, and NCCL may retry for two minutes.
The limit is therefore longer, every GPU must be busy, as it is in a collective, and two reads must show the same
stacks. If any of these facts is unknown, there is no proof, and the stall keeps its usual limit.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ciuic.protocol.phases import Phase
from ciuic_api.wire.messages import RankState, Stack
from ciuic_operator.model.world import World

from . import stack_reads
from .gpu_usage import find_busy_ranks
from .hang_attribution import find_shared_collective, waits_on_device

MIN_GPU_LIMIT_SECONDS = 300.0


@dataclass(frozen=True)
class BlockedCollective:
    """A collective that all ranks have entered and none has completed."""

    name: str
    hang_seconds: float = math.inf
    """The duration at which the stall is a hang. It is infinite if a fact is unknown or speaks against a hang."""
    is_confirmed: bool = False
    """Whether the stacks have been read often and recently enough for `hang_seconds` to apply."""
    evidence: str = ""
    """The reason for `hang_seconds`, as a clause that follows "because"."""


def find_blocked_collective(
    world: World, stacks: Sequence[Stack], stall_seconds: float, short_limit_seconds: float
) -> BlockedCollective | None:
    """Return the collective that blocks all ranks of a script in its training loop, or None.

    `short_limit_seconds` is the limit with Gloo, after it has grown with the known step times and pauses.
    """
    if world.job.capabilities.has_managed_loop or world.uses_ray or not all(map(_is_in_loop, world.ranks)):
        return None
    if sorted(stack.rank for stack in stacks) != list(range(world.rank_count)):
        return None
    name = find_shared_collective(stacks)
    if name is None:
        return None

    configured_seconds = world.job.watchdog_config.timeouts.step_seconds
    # Gloo waits for the GPU before it sends a tensor from there.
    has_busy_gpu = any(gpu.busy_seconds for report in world.attempt_reports for gpu in report.gpus)
    if has_busy_gpu or any(map(waits_on_device, stacks)):
        limit_seconds = configured_seconds or max(short_limit_seconds, MIN_GPU_LIMIT_SECONDS)
        return _assess_on_gpus(world, name, stacks, stall_seconds, limit_seconds)
    if not all(stack.has_traffic_counters for stack in stacks):
        return BlockedCollective(name)
    limit_seconds = configured_seconds or short_limit_seconds
    is_confirmed = stack_reads.was_read_at(world, stall_seconds, limit_seconds)
    return BlockedCollective(name, limit_seconds, is_confirmed, "no rank is missing from it, and no data moves")


def _is_in_loop(rank: RankState) -> bool:
    """Without the hook, a long series of collectives would look like a stall."""
    return rank.phase is Phase.STEP and rank.instrumented and rank.exit_code is None and not rank.no_output_seconds


def _assess_on_gpus(
    world: World, name: str, stacks: Sequence[Stack], stall_seconds: float, limit_seconds: float
) -> BlockedCollective:
    """Rule out a pause behind an entry that never completes. It shows in an idle GPU, a moving stack or new output."""
    earlier_hash = world.job.status.earlier_stacks_hash
    has_moved = bool(earlier_hash) and earlier_hash != stack_reads.hash_stacks(stacks)
    are_all_busy = len(find_busy_ranks(world.attempt_reports, stall_seconds)) == world.rank_count
    if has_moved or not are_all_busy or any(rank.printing for rank in world.ranks):
        return BlockedCollective(name)
    is_confirmed = bool(earlier_hash) and stack_reads.was_read_at(world, stall_seconds, limit_seconds)
    evidence = "no rank is missing from it, all GPUs are busy, and two reads show the same stacks"
    return BlockedCollective(name, limit_seconds, is_confirmed, evidence)
