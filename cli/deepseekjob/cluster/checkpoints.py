"""Lists, pins and prunes the checkpoints of a run, whether or not its job still exists.

These operations read and write only small objects, so they run on this machine. Verifying, forking and exporting read
whole checkpoints, and run in a pod; see `store_pod.py`.
"""

import enum
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_store import selection
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.pins import Pin
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.catalog import get_traits
from ciuic_store.repository.reader import StoredObjects
from ciuic_store.retention import MIN_ABANDONED_AGE, Cause, Traits, find_best, select_deletions
from ciuic_store.selection import (
    CheckpointSelector,
    ExportError,
    find_last_attempt,
    list_current_checkpoints,
)
from deepseekjob.errors import ClientError, NotFoundError

from .job_summary import read_status
from .kube import Cluster, Json
from .location import RunLocation
from .store import open_run_store


class CheckpointState(enum.StrEnum):
    AVAILABLE = "Available"
    ABANDONED = "Abandoned"
    EARLIER_RUN = "EarlierRun"
    DAMAGED = "Damaged"


class CheckpointEntry(msgspec.Struct, kw_only=True, rename="camel", omit_defaults=True):
    checkpoint: str
    step: int
    committed: str
    state: CheckpointState
    best: bool = False
    """Whether the checkpoint has the lowest evaluation loss."""
    automatic: bool = False
    pins: tuple[str, ...] = ()
    shards: int | None = None
    size_bytes: int | None = None
    damage: str | None = None


@dataclass(frozen=True)
class Deletion:
    checkpoint: CheckpointId
    cause: Cause
    size_bytes: int | None
    """It is unknown for a checkpoint that was never committed."""


@contextmanager
def open_repository(cluster: Cluster, location: RunLocation) -> Iterator[CheckpointRepository]:
    """Yield the checkpoints of a run. Raises ClientError, also for the errors of the store that leave the block."""
    with open_run_store(cluster, location) as store:
        if location.job is None and not store.list_directories(f"{location.prefix}/"):
            names = "the name of the run" if cluster.is_local else "the name of the job, the namespace"
            raise NotFoundError(f"nothing is stored in {location.uri}; check {names}, --run and --store")
        yield CheckpointRepository(store, location.prefix, compatibility_key="")


def list_checkpoints(run: CheckpointRepository) -> tuple[list[CheckpointEntry], int]:
    """Return the committed checkpoints, newest first, and the size in bytes of all stored shards and chunks.

    Shards are checked for their size but not read.
    """
    times = run.catalog.list_commit_times()
    objects = run.reader.list_objects()
    current = list_current_checkpoints(run)
    abandoned = times.keys() - current
    pins = _read_active_pins(run).values()
    run_start = run.archive.read_run_start()
    newest_first = sorted(times, key=lambda checkpoint: (checkpoint.attempt >= run_start, checkpoint), reverse=True)
    entries = {}
    traits = {}
    for checkpoint, manifest in run.catalog.read_manifests(newest_first):
        entry = entries[checkpoint] = CheckpointEntry(
            checkpoint=str(checkpoint),
            step=checkpoint.step,
            committed=f"{times[checkpoint]:%Y-%m-%dT%H:%M:%SZ}",
            state=CheckpointState.AVAILABLE,
            pins=tuple(pin.describe() for pin in pins if pin.checkpoint == checkpoint),
        )
        if checkpoint.attempt < run_start:
            entry.state = CheckpointState.EARLIER_RUN
        elif checkpoint in abandoned:
            entry.state = CheckpointState.ABANDONED
        if isinstance(manifest, Manifest):
            traits[checkpoint] = get_traits(manifest)
            entry.shards = manifest.world_size
            entry.size_bytes = manifest.size_bytes
            entry.automatic = manifest.is_automatic
        entry.damage = _find_damage(run, manifest, objects)
        if entry.damage is not None:
            entry.state = CheckpointState.DAMAGED
    best = find_best(current, lambda checkpoint: traits.get(checkpoint, Traits(is_damaged=True)))
    if best is not None:
        entries[best].best = True
    remaining = set(run.catalog.list_checkpoints())  # One that the job has deleted in the meantime is not damaged.
    listed = [entry for checkpoint, entry in entries.items() if entry.damage is None or checkpoint in remaining]
    return listed, objects.size_bytes


def _find_damage(run: CheckpointRepository, manifest: Manifest | Exception, objects: StoredObjects) -> str | None:
    """Describe what is wrong with a result of `read_manifests`, or return None if its objects are present."""
    if isinstance(manifest, Exception):
        return str(manifest)
    try:
        run.reader.check_present(manifest, objects)
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        return str(error)
    return None


def remove_pins(run: CheckpointRepository, requested: CheckpointSelector, *, remove_all: bool) -> list[Pin]:
    """Remove and return the pin of a checkpoint or a step.

    Raises ClientError if it has none, or several without `remove_all`.
    """
    active = _read_active_pins(run)
    pins = {key: pin for key, pin in active.items() if requested in (pin.checkpoint, pin.checkpoint.step)}
    if not pins:
        pinned = ", ".join(map(str, sorted({pin.checkpoint for pin in active.values()}))) or "none"
        raise ClientError(f"checkpoint {requested} is not pinned; the pinned checkpoints are: {pinned}")
    if len(pins) > 1 and not remove_all:
        descriptions = "; ".join(f"{pin.checkpoint}, {pin.describe()}" for pin in pins.values())
        raise ClientError(f"there are {len(pins)} pins: {descriptions}. Add --all to remove them")
    for key in pins:
        run.pins.remove(key)
    return list(pins.values())


def _read_active_pins(run: CheckpointRepository) -> dict[str, Pin]:
    return {key: pin for key, pin in run.pins.read().items() if pin.is_active(datetime.now(UTC))}


def find_last_job(cluster: Cluster, location: RunLocation) -> Json | None:
    """Return the namespace's job that has used a run last, under whichever name the run was located.

    Raises ClientError.
    """
    jobs = []
    for job in cluster.list_jobs():
        other = RunLocation.from_job(job)
        if other is not None and other.uri == location.uri:
            jobs.append(job)
    return max(jobs, key=lambda job: read_status(job).attempt, default=None)


def prune_checkpoints(
    run: CheckpointRepository,
    keep: RetentionPolicy,
    status: JobStatus | None,
    *,
    abandoned: bool,
    delete: bool,
    earlier_runs: bool = False,
) -> Iterator[Deletion]:
    """Yield the checkpoints that `keep` does not retain. With `delete`, each has been deleted when it is yielded.

    `status` is that of the run's job, if it exists. `abandoned` includes recent abandoned checkpoints, and
    `earlier_runs` those of the runs before the current one. Raises ClientError.
    """
    owner = run.claims.read_owner("")
    now = datetime.now(UTC)

    def is_unchanged() -> bool:
        """Check that no new attempt has begun, which could restore any checkpoint."""
        is_known = owner is None or status is None or owner.attempt <= status.attempt
        if not is_known or run.claims.read_owner("") != owner:
            raise ClientError("a job has started or restarted in this run since the command began; run it again")
        return True

    abandoned_before = now if abandoned else now - MIN_ABANDONED_AGE
    inventory = run.retention.take_inventory(find_last_attempt(run), (), abandoned_before)
    committed = dict(inventory.committed)
    protected = set(inventory.protected)
    objects = run.reader.list_objects()
    for checkpoint, manifest in run.catalog.read_manifests(list(committed)):
        if _find_damage(run, manifest, objects) is not None:  # It must not take the place of an intact one.
            committed[checkpoint] = committed[checkpoint]._replace(is_damaged=True)
    if status is not None:
        # The job may have fallen back to an older checkpoint, which the store shows only after its next commit.
        for in_use in (status.restored, status.last_committed):
            if in_use is not None:
                protected.add(CheckpointId(in_use.step, in_use.attempt))
    inventory = replace(inventory, committed=committed, protected=protected)
    if earlier_runs:
        earlier = {checkpoint for checkpoint in committed if checkpoint.attempt < inventory.run_start}
        inventory = replace(inventory, run_start=0, old={*inventory.old, *earlier})
    causes = select_deletions(inventory, keep)
    sizes = {checkpoint: traits.size_bytes for checkpoint, traits in committed.items()}
    selected: Iterable[CheckpointId] = causes
    if delete:
        selected = run.retention.delete_checkpoints(causes, is_unchanged)
    for checkpoint in selected:
        yield Deletion(checkpoint, causes[checkpoint], sizes.get(checkpoint))
    if delete:
        run.leftovers.abort_stale_uploads(inventory, now, is_unchanged)


def parse_checkpoint(text: str | None) -> CheckpointSelector:
    """Parse the value of --checkpoint, which selects the newest checkpoint by default. Raises ClientError."""
    try:
        return selection.parse_checkpoint(text or selection.LATEST)
    except ExportError as error:
        raise ClientError(str(error)) from error
