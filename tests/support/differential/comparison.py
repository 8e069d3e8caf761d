"""Decides whether a program has ended worse under DeepSeekJob than in a plain Job."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.differential.corpus import Fault, Program, Storage
from tests.support.justified_warnings import SeenWarning, list_unjustified

MISMATCH = re.compile(
    r"(The state differs from that of checkpoint|ResumeInexact|has stopped a resume that would train)[^\"\n]*"
)
"""Finds a verdict against the restored state in a job's status or log."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    has_succeeded: bool
    restarts: int
    work: int
    """The units of work that were done, including those that were repeated."""
    results: Mapping[str, str]
    """A description of each file that the program has left, by path."""
    volume: Path = Path()
    changed_foreign_files: tuple[str, ...] = ()
    uploaded_foreign_files: tuple[str, ...] = ()
    stored: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """The objects in the store by key."""
    committed_step: int = 0
    warnings: tuple[SeenWarning, ...] = ()
    log: str = field(default="", repr=False)


def list_harms(program: Program, ours: Outcome, plain: Outcome, undisturbed: Outcome) -> list[str]:
    """Return each way in which `ours` is worse than `plain`. `undisturbed` is the plain run without a fault."""
    harms = [f"foreign file changed: {path}" for path in ours.changed_foreign_files]
    harms += [f"foreign file uploaded: {path}" for path in ours.uploaded_foreign_files]
    if failure := re.search(r"The adapter \S+ raised [^\n]{,300}", ours.log):
        harms.append(f"lost protection: {failure[0]}")
    may_differ = bool(program.warning and plain.restarts)
    if may_differ:
        status, _, warnings = ours.log.rpartition('"warnings": ')
        if program.warning not in warnings or '"outcome": "Verified"' in status:
            harms.append(f"silent difference: the job is Verified or lacks the warning {program.warning!r}")
    elif mismatch := MISMATCH.search(ours.log):
        harms.append(f"false mismatch: {mismatch[0]}")
    if not ours.has_succeeded:
        if plain.has_succeeded:
            harms.append("new failure: only the plain Job has succeeded")
        return harms

    harms += list_unjustified(program.name, ours.warnings, has_fault=plain.restarts > 0)
    if plain.has_succeeded:
        allowed_restarts = plain.restarts + program.extra_restarts if plain.restarts else 0
        # The number of restarts during an outage shows only how long the pauses between them are.
        has_outage = program.fault is Fault.OUTAGE and plain.restarts > 0
        if ours.restarts > allowed_restarts and not has_outage:
            harms.append(f"new failure: {ours.restarts} restarts instead of {plain.restarts}")
        if ours.work > plain.work:
            harms.append(f"lost work: {ours.work} units instead of {plain.work}")

    if may_differ:
        return harms

    references = [plain] if plain.has_succeeded else []
    if program.can_gain or not plain.has_succeeded:
        references.append(undisturbed)
    for path in sorted({*ours.results, *references[0].results}):
        found = ours.results.get(path, "missing")
        expected = [reference.results.get(path, "missing") for reference in references]
        if plain.restarts:
            expected += _list_known_differences(program, path, references[0])
        if found not in expected:
            harms.append(f"other result: {path} is {found} instead of {expected[0]}")
    return harms


def _list_known_differences(program: Program, path: str, reference: Outcome) -> list[str]:
    """Return what else a file may be after a restart. A pod's disk also gets exact copies of the other pods' files."""
    if program.storage is not Storage.DISKS or path in reference.results:
        return []
    name = path.partition("/")[2]
    return [result for other, result in reference.results.items() if other.partition("/")[2] == name]
