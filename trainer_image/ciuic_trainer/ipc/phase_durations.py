"""How long a rank stayed in each phase, counted by the rank itself: also of phases that are over before the agent looks.

It lies behind the rank's progress record, which `progress` writes and the agent reads. Of each phase the newest KEPT are
there: of quick steps this is what the last minutes were like.
"""

import mmap
import struct
from collections.abc import Mapping

KEPT = 512
_COUNT = struct.Struct("<Q")
_SECONDS = struct.Struct("<f")
_PHASE_BYTES = _COUNT.size + KEPT * _SECONDS.size


def size_bytes(phases: int) -> int:
    return phases * _PHASE_BYTES


def add(area: mmap.mmap, offset: int, phase: int, seconds: float) -> None:
    """The number is there before it is counted: a reader never takes one for the other."""
    start = offset + phase * _PHASE_BYTES
    (count,) = _COUNT.unpack_from(area, start)
    _SECONDS.pack_into(area, start + _COUNT.size + count % KEPT * _SECONDS.size, seconds)
    _COUNT.pack_into(area, start, count + 1)


def read(area: mmap.mmap, offset: int, phases: int) -> Mapping[int, tuple[int, tuple[float, ...]]]:
    """By phase: how many there were, and the newest of them in no order."""
    found = {}
    for phase in range(phases):
        start = offset + phase * _PHASE_BYTES
        (count,) = _COUNT.unpack_from(area, start)
        if count:
            kept = min(count, KEPT)
            found[phase] = count, struct.unpack_from(f"<{kept}f", area, start + _COUNT.size)
    return found
