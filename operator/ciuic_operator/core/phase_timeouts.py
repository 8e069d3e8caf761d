"""Phase timeouts limit how long a rank may go without progress. They are configured, learned from the job, or defaults.

Evaluation, checkpointing, compilation and data loading each have their own timeout, so they are not mistaken for hangs.
"""

import hashlib
from collections.abc import Iterable, Mapping

from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.watchdog import Timeouts
from ciuic_api.status.job import PhaseDuration
from ciuic_api.wire.messages import Report
from ciuic_api.wire.phases import Phase

LEAST_SECONDS = 30.0
STORAGE_AWAY_SECONDS = 600.0
"""A learned data loading timeout is never shorter than this. Storage outages usually end sooner, and a restart cannot help."""
SCRIPT_SECONDS = 600.0
"""A learned timeout for a custom script is never shorter than this, because a rank may evaluate or save without reporting it."""
FACTOR = 4.0
SAMPLES = 20
"""A rank must complete a phase this many times before its p99 duration is used to compute the timeout."""
GROWTH = 1.1
"""A stored p99 phase duration is updated only when it grows by this factor, which limits status writes."""
DEFAULTS: Mapping[Phase, float] = {
    Phase.INIT: 600.0,
    Phase.COMPILE: 1800.0,
    Phase.RESTORE: 1800.0,
    Phase.STEP: 600.0,
    Phase.EVAL: 1800.0,
    Phase.CHECKPOINT: 1800.0,
    Phase.DATA: 1800.0,
    Phase.EXIT: 600.0,
    Phase.PROFILE: 1800.0,
}


def limit_seconds(phase: Phase, paces: Iterable[PhaseDuration], given: Timeouts, *, scripted: bool) -> float:
    """Return a phase's timeout in seconds: the configured value, else 4 times its p99 duration, else the default."""
    chosen = given.get_seconds(phase)
    if chosen is not None:
        return float(chosen)
    for pace in paces:
        if pace.phase == phase:
            minimum = LEAST_SECONDS
            if scripted:
                minimum = SCRIPT_SECONDS
            elif phase == Phase.DATA:
                minimum = STORAGE_AWAY_SECONDS
            return max(minimum, FACTOR * pace.p99_milliseconds / 1000)
    return DEFAULTS.get(phase, max(DEFAULTS.values()))


def learned(known: tuple[PhaseDuration, ...], reports: Iterable[Report]) -> tuple[PhaseDuration, ...]:
    """Update the stored p99 duration of each phase from the slowest pod's report. Stored durations never decrease."""
    counts: dict[Phase, int] = {}
    slowest: dict[Phase, float] = {}
    for report in reports:
        for told in report.phase_times:
            counts[told.phase] = max(counts.get(told.phase, 0), told.count)
            slowest[told.phase] = max(slowest.get(told.phase, 0.0), told.p99_seconds)
    paces = {pace.phase: pace.p99_milliseconds for pace in known}
    for phase, count in counts.items():
        now = round(slowest[phase] * 1000)
        if count >= SAMPLES and now > GROWTH * paces.get(phase, -1.0):
            paces[phase] = now
    return tuple(PhaseDuration(phase=phase, p99_milliseconds=paces[phase]) for phase in sorted(paces))


def pace_key(spec: JobSpec) -> str:
    """Hash the spec fields that affect step time. Learned phase durations become invalid when this hash changes."""
    fields = {"nodes", "ranks_per_node", "accelerator", "image", "pod_template", "training", "command"}
    text = spec.model_dump_json(include=fields)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
