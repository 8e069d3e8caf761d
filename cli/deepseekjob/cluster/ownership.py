"""Tells which objects below a run's prefix belong to which jobs. `ciuic_store.repository.layout` has the keys.

The name of a directory proves nothing, because the prefix may be a folder with other files. An object belongs to a job
if its key has the job's UID, or an attempt number that the claims assign to the job.
"""

import enum
import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from ciuic_api.training.spec import EXPORT_DIRECTORY, EXPORT_PROVENANCE
from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import ObjectInfo
from ciuic_store.claims import Claim
from ciuic_store.repository.layout import RESULTS_DIRECTORY, RESULTS_LISTING, RESULTS_RECORD
from ciuic_store.results import ResultsRecord
from ciuic_store.run_archive import RunSummary

from .results import LAST_EXPORT_FILES


class ObjectKind(enum.Enum):
    """The kinds of objects in the order of their deletion. Those that show who owns the others come last."""

    MANIFESTS = enum.auto()
    CHECKPOINT_DATA = enum.auto()
    RESULTS_LISTING = enum.auto()
    RESULTS = enum.auto()
    MODEL = enum.auto()
    CODE = enum.auto()
    RECORDS = enum.auto()
    STARTS = enum.auto()
    SUMMARIES = enum.auto()
    CLAIMS = enum.auto()


_UID = r"(?P<uid>[\w-]+)"
_ATTEMPT = r"(?P<attempt>\d{1,18})"
_CHECKPOINT_KEYS = {
    rf"manifests/\d+\.a{_ATTEMPT}\.{_UID}\.json": ObjectKind.MANIFESTS,
    rf"steps/\d+\.a{_ATTEMPT}\.{_UID}/.*": ObjectKind.CHECKPOINT_DATA,
    rf"chunks/\d+/\d+\.a{_ATTEMPT}\.{_UID}\.[\w-]+": ObjectKind.CHECKPOINT_DATA,
    rf"attempts/{_ATTEMPT}\.{_UID}\.json": ObjectKind.RECORDS,
    rf"mirror/{_ATTEMPT}\.{_UID}/.*": ObjectKind.RECORDS,
}
"""A fork copies these with another UID than that of the job which continues it."""
_JOB_KEYS = {
    rf"archive/log/{_UID}/.*": ObjectKind.RECORDS,
    rf"archive/history/{_UID}\.json\.gz": ObjectKind.RECORDS,
    rf"archive/jobs/{_UID}\.json": ObjectKind.SUMMARIES,
}
_ATTEMPT_KEYS = {
    rf"diagnostics/a{_ATTEMPT}/.*": ObjectKind.RECORDS,
    rf"logs/attempt-{_ATTEMPT}/.*": ObjectKind.RECORDS,
    rf"pins/\d+\.a{_ATTEMPT}\.\w+\.json": ObjectKind.RECORDS,
    rf"starts/{_ATTEMPT}": ObjectKind.STARTS,
}
_SHARED_KEYS = {
    r"code/[0-9a-f]{64}\.(tar\.gz|\w+\.requirements\.txt)": ObjectKind.CODE,
    r"code/[0-9a-f]+\.listing\.json": ObjectKind.RECORDS,
    r"fingerprint\.json|archive/(failed|dropped)\.json|diagnostics/profiles/[^/]*": ObjectKind.RECORDS,
}
"""All jobs below a prefix use these."""


@dataclass(frozen=True, kw_only=True)
class Ownership:
    """The objects of the newest jobs in a prefix.

    No remaining job is newer, so no other checkpoint refers to their chunks.
    """

    uids: Set[str]
    other_uids: Set[str]
    attempts: range
    copied_attempts: range
    """The attempts of a checkpoint that was copied here, and that one of the jobs has continued."""
    has_shared_objects: bool
    named: Mapping[str, ObjectKind]
    """The paths of the claims, the results and the exported model."""

    def has_attempt(self, attempt: int) -> bool:
        return attempt in self.attempts or attempt in self.copied_attempts

    def find_part(self, path: str) -> ObjectKind | None:
        """Return the kind of an object, or None if the jobs do not own it. `path` is relative to the prefix."""
        for pattern, part in _CHECKPOINT_KEYS.items():
            match = re.fullmatch(pattern, path)
            if match and (match["uid"] in self.uids or int(match["attempt"]) in self.copied_attempts):
                return part
        for pattern, part in _JOB_KEYS.items():
            match = re.fullmatch(pattern, path, re.DOTALL)
            if match and match["uid"] in self.uids:
                return part
        for pattern, part in _ATTEMPT_KEYS.items():
            match = re.fullmatch(pattern, path)
            if match and self.has_attempt(int(match["attempt"])):
                return part
        for pattern, part in _SHARED_KEYS.items():
            if self.has_shared_objects and re.fullmatch(pattern, path):
                return part
        return self.named.get(path)


def find_ownership(
    uids: Set[str],
    objects: Mapping[str, ObjectInfo],
    claims: Sequence[Claim],
    owners: Mapping[int, Owner],
    summaries: Sequence[RunSummary],
    results: ResultsRecord,
) -> Ownership:
    """Return what the jobs `uids` own.

    `objects` are indexed by their relative path, and `owners` by their generation.
    """
    own_claims = [claim for claim in claims if claim.generation in owners and owners[claim.generation].uid in uids]
    other_owners = [owner for owner in owners.values() if owner.uid not in uids]
    other_uids = {owner.uid for owner in other_owners} | {job.uid for job in summaries if job.uid not in uids}
    starts = [int(match[1]) for path in objects if (match := re.fullmatch(f"starts/{_ATTEMPT}", path))]

    attempts = copied_attempts = range(0)
    has_earlier_run = False
    if claimed := [claim.attempt for claim in own_claims if claim.attempt]:
        last_foreign = max((owner.attempt for owner in other_owners), default=0)
        # An attempt can fail before its claim, but the start of a run is recorded with its own number.
        first = min(claimed + [start for start in starts if start > last_foreign])
        last = max(claimed + [job.attempt for job in summaries if job.uid in uids])
        attempts = range(first, last + 1)
        has_earlier_run = first in starts
        if not other_owners and not has_earlier_run:
            copied_attempts = range(first)

    named = {f"claims/{claim.key.rpartition('/')[2]}": ObjectKind.CLAIMS for claim in own_claims}
    if results.job_uid in uids:
        named |= {f"{RESULTS_DIRECTORY}/{name}": ObjectKind.RESULTS for name in results.names}
        named[f"{RESULTS_DIRECTORY}/{RESULTS_LISTING}"] = ObjectKind.RESULTS_LISTING
        named[RESULTS_RECORD] = ObjectKind.RECORDS
    if _owns_model(uids, summaries):
        named |= _list_model_files(objects)
    return Ownership(
        uids=uids,
        other_uids=other_uids,
        attempts=attempts,
        copied_attempts=copied_attempts,
        has_shared_objects=not other_uids and not has_earlier_run,
        named=named,
    )


def _owns_model(uids: Set[str], summaries: Sequence[RunSummary]) -> bool:
    """Return whether the export is that of the jobs.

    A job replaces the export of an earlier one only when it completes.
    """
    exporters = [job for job in summaries if _exports_to_run(job)]
    own = [job for job in exporters if job.uid in uids]
    return any(job.state == "Complete" or own == exporters for job in own)


def _exports_to_run(job: RunSummary) -> bool:
    match job.spec:
        case {"training": {"export": dict(export)}}:
            return "path" not in export and export.get("format") != "Disabled"
        case {"training": {"model": {"pretrained": _}}}:
            return True
    return False


def _list_model_files(objects: Mapping[str, ObjectInfo]) -> dict[str, ObjectKind]:
    """Return the files of an export. The trainer marks only an empty directory, but a user may add files afterward."""
    root = f"{EXPORT_DIRECTORY}/"
    if root + EXPORT_PROVENANCE not in objects:
        return {}
    files = [path for path in objects if path.startswith(root)]
    if ends := [objects[root + name].modified for name in LAST_EXPORT_FILES if root + name in objects]:
        files = [path for path in files if objects[path].modified <= max(ends)]
    return dict.fromkeys(files, ObjectKind.MODEL) | {root + EXPORT_PROVENANCE: ObjectKind.RECORDS}
