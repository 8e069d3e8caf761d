"""Phase timeouts limit how long a rank may go without progress. They are configured, learned from the job, or defaults.

Evaluation, checkpointing, compilation and data loading each have their own timeout, so they are not mistaken for hangs.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence

from ciuic.protocol.phases import Phase
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.watchdog import Timeouts
from ciuic_api.status.job import PhaseDuration
from ciuic_api.wire.messages import RankState, Report

from .memoization import cache_per_instance

MIN_TIMEOUT_SECONDS = 30.0
MIN_DATA_TIMEOUT_SECONDS = 600.0
"""A learned data loading timeout is never shorter than this. Storage outages usually end sooner, and a restart cannot
help."""
MIN_SCRIPT_TIMEOUT_SECONDS = 600.0
"""A learned timeout for a custom script is never shorter than this, because a rank may evaluate or save without
reporting it."""
P99_MULTIPLIER = 4.0
MIN_SAMPLES = 20
"""A rank must complete a phase this many times before its p99 duration is used to compute the timeout."""
MIN_GROWTH_FACTOR = 1.1
"""A stored p99 phase duration is updated only when it grows by this factor, which limits status writes."""
MIN_SHRINK_SAMPLES = 512
"""The step timeout shrinks only after this many steps of one attempt, which is the window of the reported p99
duration."""
MIN_SHRINK_FACTOR = 1.5
PAUSE_MULTIPLIER = 2.0
"""The step timeout never shrinks below this multiple of the longest known save or evaluation."""
DEFAULT_TIMEOUT_SECONDS: Mapping[Phase, float] = {
    Phase.INIT: 600.0,
    Phase.COMPILE: 1800.0,
    Phase.RESTORE: 1800.0,
    Phase.STEP: 600.0,
    Phase.EVAL: 1800.0,
    Phase.CHECKPOINT: 1800.0,
    Phase.DATA: 1800.0,
    Phase.EXIT: 600.0,
    Phase.PROFILE: 1800.0,
    Phase.EXPORT: 1800.0,
}


def compute_timeout_seconds(
    phase: Phase, durations: Iterable[PhaseDuration], timeouts: Timeouts, *, has_phases: bool
) -> float:
    """Return a phase's timeout in seconds: the configured value, else 4 times its p99 duration, else the default."""
    configured = timeouts.get_seconds(phase)
    if configured is not None:
        return float(configured)
    for duration in durations:
        if duration.phase == phase:
            minimum = MIN_TIMEOUT_SECONDS
            if not has_phases:
                minimum = MIN_SCRIPT_TIMEOUT_SECONDS
            elif phase == Phase.DATA:
                minimum = MIN_DATA_TIMEOUT_SECONDS
            return max(minimum, P99_MULTIPLIER * duration.p99_milliseconds / 1000)
    return DEFAULT_TIMEOUT_SECONDS.get(phase, max(DEFAULT_TIMEOUT_SECONDS.values()))


def find_silence_timeout(rank: RankState, timeouts: Timeouts) -> float | None:
    """Return the configured timeout in seconds for a rank that reports no phase, or None if no timeout is set.

    The rank may be in any phase, so the longest timeout applies. Only an instrumented rank is known to be starting.
    """
    if rank.instrumented and rank.step == 0 and timeouts.init_seconds is not None:
        return max(timeouts.init_seconds, timeouts.restore_seconds or 0, timeouts.compile_seconds or 0)
    return max(filter(None, map(timeouts.get_seconds, Phase)), default=None)


def update_phase_durations(stored: tuple[PhaseDuration, ...], reports: Iterable[Report]) -> tuple[PhaseDuration, ...]:
    """Raise the stored p99 duration of each phase to that of the slowest pod's report."""
    counts: dict[Phase, int] = {}
    slowest: dict[Phase, float] = {}
    for report in reports:
        for timing in report.phase_times:
            counts[timing.phase] = max(counts.get(timing.phase, 0), timing.count)
            slowest[timing.phase] = max(slowest.get(timing.phase, 0.0), timing.p99_seconds)
    durations = {duration.phase: duration.p99_milliseconds for duration in stored}
    for phase, count in counts.items():
        p99_milliseconds = round(slowest[phase] * 1000)
        if count >= MIN_SAMPLES and p99_milliseconds > MIN_GROWTH_FACTOR * durations.get(phase, -1.0):
            durations[phase] = p99_milliseconds
    return tuple(PhaseDuration(phase=phase, p99_milliseconds=durations[phase]) for phase in sorted(durations))


def update_longest_pause(stored_seconds: int | None, reports: Iterable[Report], *, has_phases: bool) -> int | None:
    """Return the seconds of the longest known save or evaluation. Without phases, one can hide inside a step."""
    timings = (timing for report in reports for timing in report.phase_times)
    pauses = [timing.pause_seconds for timing in timings if not has_phases or timing.phase is not Phase.STEP]
    return math.ceil(max([stored_seconds or 0, *pauses])) or None


def shrink_step_duration(
    stored: tuple[PhaseDuration, ...], reports: Sequence[Report], pause_seconds: int | None
) -> tuple[PhaseDuration, ...]:
    """Lower the stored step duration once a slow period has ended. `reports` must include every pod of the job."""
    timings = [timing for report in reports for timing in report.phase_times if timing.phase is Phase.STEP]
    if not timings or any(timing.count < MIN_SHRINK_SAMPLES for timing in timings):
        return stored
    floor_seconds = (pause_seconds or 0) * PAUSE_MULTIPLIER / P99_MULTIPLIER
    milliseconds = round(1000 * max(floor_seconds, *(timing.p99_seconds for timing in timings)))
    lowered = PhaseDuration(phase=Phase.STEP, p99_milliseconds=milliseconds)
    durations = []
    for entry in stored:
        is_too_long = entry.phase is Phase.STEP and entry.p99_milliseconds > MIN_SHRINK_FACTOR * milliseconds
        durations.append(lowered if is_too_long else entry)
    return tuple(durations)


@cache_per_instance
def hash_timing_fields(spec: JobSpec) -> str:
    """Hash the spec fields that affect step time. Learned phase durations become invalid when this hash changes."""
    fields = {
        "nodes",
        "ranks_per_node",
        "accelerator",
        "image",
        "pod_template",
        "training",
        "command",
        "code",
        "env",
        "resources",
    }
    text = spec.model_dump_json(include=fields)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
