"""Decides when the stack traces of a stalled job are read again.

One read can fail on a busy node, and would then hide the suspect for the rest of the stall. An incomplete read is
therefore repeated once a minute until the timeout, and one last time then. The status keeps a hash of the stall's first
complete read, with which a later one can be compared.
"""

import hashlib
from collections.abc import Sequence

from ciuic_api.wire.messages import Stack
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import World

from .hang_attribution import is_blocked

REPEAT_SECONDS = 60.0
MIN_GAP_SECONDS = 15.0
"""Two reads are at least this far apart. A read that came at most this long before a limit counts as one at it."""


def is_complete(world: World, stacks: Sequence[Stack]) -> bool:
    """Return whether all stacks were read. If all ranks are blocked, their flight recorders must have answered too."""
    running = {rank.rank for rank in world.ranks if rank.exit_code is None}
    if not running <= {stack.rank for stack in stacks} or not all(stack.frames for stack in stacks):
        return False
    return all(stack.collectives for stack in stacks) or not all(map(is_blocked, stacks))


def hash_stacks(stacks: Sequence[Stack]) -> str:
    """Hash where the ranks are, and which collectives they have entered and completed."""
    positions = [(stack.rank, stack.frames, stack.collectives) for stack in sorted(stacks, key=lambda each: each.rank)]
    return hashlib.sha256(repr(positions).encode()).hexdigest()[:16]


def get_read_age_seconds(world: World) -> float:
    return seconds_since(world.job.status.diagnostics_request_time, world.now)


def was_read_at(world: World, stall_seconds: float, limit_seconds: float) -> bool:
    """Return whether the latest read was requested when the stall had reached a limit, or shortly before."""
    return stall_seconds - get_read_age_seconds(world) >= limit_seconds - MIN_GAP_SECONDS


def is_repeat_due(world: World, stall_seconds: float, timeout_seconds: float) -> bool:
    """Return whether it is time to repeat an incomplete read."""
    if stall_seconds < timeout_seconds:
        return get_read_age_seconds(world) >= REPEAT_SECONDS
    is_first_read = world.job.status.earlier_stacks_hash is None
    return is_first_read or not was_read_at(world, stall_seconds, timeout_seconds)
