"""Ring buffers with the most recent durations of each phase, stored after the rank's progress record.

The rank measures the durations itself, so that phases shorter than the agent's polling interval are included.
"""

import mmap
import struct
from collections.abc import Mapping

MAX_SAMPLES = 512
_COUNT = struct.Struct("<Q")
_SECONDS = struct.Struct("<f")
_PHASE_BYTES = _COUNT.size + MAX_SAMPLES * _SECONDS.size


def size_bytes(phases: int) -> int:
    return phases * _PHASE_BYTES


def add(mapping: mmap.mmap, offset: int, phase: int, seconds: float) -> None:
    """Append a phase duration. The count is incremented last, so that readers never see an unwritten sample."""
    start = offset + phase * _PHASE_BYTES
    (count,) = _COUNT.unpack_from(mapping, start)
    _SECONDS.pack_into(mapping, start + _COUNT.size + count % MAX_SAMPLES * _SECONDS.size, seconds)
    _COUNT.pack_into(mapping, start, count + 1)


def read(mapping: mmap.mmap, offset: int, phases: int) -> Mapping[int, tuple[int, tuple[float, ...]]]:
    """Return, for each phase index, the total sample count and the most recent durations in seconds, oldest first."""
    durations = {}
    for phase in range(phases):
        start = offset + phase * _PHASE_BYTES
        (count,) = _COUNT.unpack_from(mapping, start)
        if count:
            sample_count = min(count, MAX_SAMPLES)
            samples = struct.unpack_from(f"<{sample_count}f", mapping, start + _COUNT.size)
            oldest = count % sample_count
            durations[phase] = count, samples[oldest:] + samples[:oldest]
    return durations
