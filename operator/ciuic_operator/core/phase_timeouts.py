"""How long a rank may stay in one place, by phase: given, learned from this job, or a careful default. Pure.

An evaluation, a checkpoint, a compilation or a wait for data each have a limit of their own, so that none of them is
ever taken for a hang. Called by the planner.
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
"""The least for data, however quickly it came before: servers of files fail over, and S3 comes back, in less than this, and a
restart brings neither back sooner."""
SCRIPT_SECONDS = 600.0
"""The least for a script, whatever phase it names: one rank may evaluate or save for all without a word, on storage that is
away for a moment."""
FACTOR = 4.0
SAMPLES = 20
"""Stays of one rank in a phase from which on their 99th percentile says something."""
GROWTH = 1.1
"""A pace is written down again when it has grown by this much: the status does not follow every tenth of a second."""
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
    chosen = given.get_seconds(phase)
    if chosen is not None:
        return float(chosen)
    for pace in paces:
        if pace.phase == phase:
            least = SCRIPT_SECONDS if scripted else STORAGE_AWAY_SECONDS if phase == Phase.DATA else LEAST_SECONDS
            return max(least, FACTOR * pace.p99_milliseconds / 1000)
    return DEFAULTS.get(phase, max(DEFAULTS.values()))


def learned(known: tuple[PhaseDuration, ...], reports: Iterable[Report]) -> tuple[PhaseDuration, ...]:
    """The slowest slot counts, and the slowest that was ever seen: a limit only grows while the job stays the same."""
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
    """Changes with what changes how long a step takes; what was learned before says nothing then."""
    fields = {"nodes", "ranks_per_node", "accelerator", "image", "pod_template", "training", "command"}
    text = spec.model_dump_json(include=fields)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
