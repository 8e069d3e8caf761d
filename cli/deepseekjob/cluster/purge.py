"""Deletes what a job has stored.

A job can name any path, so its spec proves nothing. `plan_purge` accepts a run only if the store itself records it as
that job's, and selects only what `ownership` assigns to the job. The results of earlier jobs, files of other origin and
nested runs stay.

`purge_run` deletes the manifests first and the claims last. An interrupted purge thus leaves no checkpoint that seems
intact, and the run still has its owner, so the command can be repeated.
"""

import json
import math
import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from ciuic_api.wire.agent_config import get_code_key, get_datasets_prefix
from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import ObjectInfo, Store, StoreRejectedError, call_with_retries
from ciuic_store.claims import Claim, ClaimLog
from ciuic_store.local_files import is_plain_path
from ciuic_store.pins import PinSet
from ciuic_store.results import read_results_record
from ciuic_store.run_archive import MAX_CONCURRENCY, RunArchive, RunSummary
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_warning

from .kube import Json
from .location import RunLocation
from .ownership import ObjectKind, Ownership, find_ownership

RUN_DIRECTORIES = frozenset(
    {
        "manifests",
        "steps",
        "chunks",
        "mirror",
        "results",
        "export",
        "diagnostics",
        "logs",
        "code",
        "pins",
        "attempts",
        "starts",
        "archive",
        "claims",
    }
)
"""The search for runs does not descend into these directories of a run."""
BATCH_OBJECTS = 500
MAX_SEARCHED_DIRECTORIES = 20_000
_NESTED_CLAIM = re.compile(r"(.+/)claims/g\d+\.[\w.-]+\.json")


class PurgeRefusedError(ClientError):
    """The run belongs to another job, is in use, or has a pinned checkpoint."""


@dataclass(frozen=True, kw_only=True)
class PurgePlan:
    location: RunLocation
    owner: Owner
    summary: RunSummary | None
    ownership: Ownership
    known_claims: Sequence[Claim]
    other_runs: tuple[str, ...]
    """The key prefixes of the runs that are nested in this one."""
    parts: dict[ObjectKind, list[ObjectInfo]]
    """The objects to delete."""
    kept: list[ObjectInfo]

    @property
    def objects(self) -> list[ObjectInfo]:
        return [entry for entries in self.parts.values() for entry in entries]

    @property
    def modified(self) -> datetime:
        return max(entry.modified for entry in self.objects)

    def find_part(self, key: str) -> ObjectKind | None:
        """Return the kind of an object, or None if it stays."""
        path = key.removeprefix(f"{self.location.prefix}/")
        if path == key or key.startswith(self.other_runs) or not is_plain_path(path.removesuffix("/")):
            return None
        return self.ownership.find_part(path)


def read_owner(store: Store, location: RunLocation, cluster_uid: str) -> Owner | None:
    """Return the newest job that the store records for a run. Raises StoreError."""
    log = ClaimLog(store, location.prefix)
    summaries = RunArchive(store, location.prefix).list_summaries()
    if owner := log.read_owner(""):
        return _find_newest_namesake(owner, log.list_claims(), summaries)
    # A job that fails before its first attempt leaves its code and its log, but no claim. Checkpoints would be those of
    # a fork.
    if len({(summary.namespace, summary.name) for summary in summaries}) > 1:
        return None
    if store.list(f"{location.prefix}/manifests/"):
        return None
    if summaries:
        last = summaries[-1]
        return Owner(uid=last.uid, cluster=cluster_uid, namespace=last.namespace, name=last.name)
    job = location.job
    if job is not None and "code" in job["spec"]:  # Its pods have never started.
        snapshot = get_code_key(location.prefix, job["spec"]["code"]["digest"])
        if [entry.key for entry in store.list(f"{location.prefix}/")] == [snapshot]:
            metadata = job["metadata"]
            return Owner(uid=metadata["uid"], cluster=cluster_uid, namespace=location.namespace, name=metadata["name"])
    return None


def _find_newest_namesake(owner: Owner, claims: Sequence[Claim], summaries: Sequence[RunSummary]) -> Owner:
    """Return a later job with the owner's name that has ended before its claim, or else the owner."""
    created = {job.uid: job.created for job in summaries if (job.namespace, job.name) == (owner.namespace, owner.name)}
    newest = max(created.keys() - {claim.uid for claim in claims}, key=created.__getitem__, default=None)
    if newest is None or created[newest] <= created.get(owner.uid, math.inf):
        return owner
    return Owner(uid=newest, cluster=owner.cluster, namespace=owner.namespace, name=owner.name)


def plan_purge(
    store: Store,
    location: RunLocation,
    name: str,
    uid: str | None,
    cluster_uid: str,
    jobs: Sequence[Json],
    *,
    earlier_jobs: bool = False,
) -> PurgePlan:
    """Select the objects of the job `name`, whose UID is None if it was deleted.

    Raises PurgeRefusedError or StoreError. `jobs` are all jobs of the namespace. A job elsewhere that uses the run has
    replaced this one as its owner. `earlier_jobs` adds the objects of the namespace's earlier jobs below the same
    prefix.
    """
    claims = ClaimLog(
        store, location.prefix
    ).list_claims()  # This comes first, so that any later claim stops the purge.
    uri = location.uri
    owner = read_owner(store, location, cluster_uid)
    if owner is None:
        raise PurgeRefusedError(
            f"the store does not record {uri} as the run of job {name}; check the name, --run and --store"
        )
    if owner.cluster != cluster_uid:
        raise PurgeRefusedError(
            f"{uri} belongs to job {owner.namespace}/{owner.name} in another cluster; purge it there"
        )
    if (owner.namespace, owner.name) != (location.namespace, name):
        raise PurgeRefusedError(f"{uri} belongs to job {owner.namespace}/{owner.name}; purge it with that name")
    if uid not in (None, owner.uid):
        raise PurgeRefusedError(
            f"{uri} belongs to another job that is also named {name}; `delete` without --purge removes only the job"
        )
    _require_unused(location, owner, [job for job in jobs if job["metadata"]["uid"] != uid])
    plan = _select_objects(store, location, owner, claims, jobs, earlier_jobs=earlier_jobs)
    for pin in PinSet(store, location.prefix).read().values():
        if pin.kind is None and pin.is_active(datetime.now(UTC)) and plan.ownership.has_attempt(pin.checkpoint.attempt):
            raise PurgeRefusedError(
                f"checkpoint {pin.checkpoint} of {uri} is {pin.describe()};"
                " `kubectl deepseek checkpoints unpin` removes the pin"
            )
    return plan


def _list_namespace_jobs(owner: Owner, owners: Sequence[Owner], summaries: Sequence[RunSummary]) -> set[str]:
    """Return the UIDs of the jobs that have used a prefix since the owner's namespace has had it."""
    claimants = {other.uid for other in owners}
    uids = {job.uid for job in summaries if job.namespace == owner.namespace and job.uid not in claimants}
    for other in reversed(owners):
        if (other.cluster, other.namespace) != (owner.cluster, owner.namespace):
            break
        uids.add(other.uid)
    return uids


def _select_objects(
    store: Store,
    location: RunLocation,
    owner: Owner,
    claims: Sequence[Claim],
    jobs: Sequence[Json],
    *,
    earlier_jobs: bool,
) -> PurgePlan:
    """Divide the objects below a prefix into those to delete and those that stay."""
    uri = location.uri
    root = f"{location.prefix}/"
    log = ClaimLog(store, location.prefix)
    owners = log.list_owners()
    summaries = RunArchive(store, location.prefix).list_summaries()
    uids = {owner.uid}
    if earlier_jobs:
        uids |= _list_namespace_jobs(owner, list(owners.values()), summaries)
    listed = {entry.key.removeprefix(root): entry for entry in store.list(root) if entry.key.startswith(root)}
    nested = {root + match[1] for path in listed if (match := _NESTED_CLAIM.fullmatch(path))}
    nested |= {f"{other.prefix}/" for _, other in _list_locations(jobs) if other.uri.startswith(f"{uri}/")}
    plan = PurgePlan(
        location=location,
        owner=owner,
        summary=next((job for job in summaries if job.uid == owner.uid), None),
        ownership=find_ownership(uids, listed, claims, owners, summaries, read_results_record(store, location.prefix)),
        known_claims=claims,
        other_runs=tuple(nested - {root}),
        parts={part: [] for part in ObjectKind},
        kept=[],
    )
    for entry in listed.values():
        if part := plan.find_part(entry.key):
            plan.parts[part].append(entry)
        else:
            plan.kept.append(entry)
    return plan


def _require_unused(location: RunLocation, owner: Owner, others: Sequence[Json]) -> None:
    """Raise PurgeRefusedError if one of the jobs owns the run, trains in it or names it as a source."""
    mention = re.compile(rf"{re.escape(location.uri)}(?![\w.-]|/datasets\b)")
    users = [job for job, other in _list_locations(others) if other.uri == location.uri]
    users += [job for job in others if job["metadata"]["uid"] == owner.uid]
    users += [job for job in others if mention.search(json.dumps(job["spec"], ensure_ascii=False))]
    if users:
        raise PurgeRefusedError(f"job {users[0]['metadata']['name']} uses {location.uri}; delete that job first")


def _list_locations(jobs: Sequence[Json]) -> list[tuple[Json, RunLocation]]:
    return [(job, location) for job in jobs if (location := RunLocation.from_job(job))]


def list_owned_runs(store: Store, base: RunLocation, cluster_uid: str) -> list[tuple[RunLocation, Owner]]:
    """Return the runs of a namespace's jobs in a store, with their owners. Raises StoreError.

    `base` is the namespace's directory, which has the runs with default names. A run with a chosen name, such as
    `team/baseline`, can be at any depth, so the whole store is searched level by level, up to a limit.
    """
    datasets = get_datasets_prefix(base.path, base.namespace).rpartition("/")[2]

    def inspect(location: RunLocation) -> tuple[Owner | None, list[str]]:
        """Return the owner of a directory if it is a run, and its subdirectories that may have runs."""
        owner = None
        try:
            names = set(store.list_directories(f"{location.prefix}/".lstrip("/"))) - {datasets}
            if location.run and not names.isdisjoint(RUN_DIRECTORIES):
                owner = read_owner(store, location, cluster_uid)
        except StoreRejectedError:  # The keys may cover only the namespace's directory.
            if location is base:
                raise
            return None, []
        if owner is not None:
            names -= RUN_DIRECTORIES
        return owner, [f"{location.run}/{name}".lstrip("/") for name in sorted(names) if is_plain_path(name)]

    runs = []
    pending = [base, replace(base, run="")]
    remaining = MAX_SEARCHED_DIRECTORIES
    with ThreadPoolExecutor(MAX_CONCURRENCY, "owners") as pool:
        while pending and remaining:
            level = pending[:remaining]
            pending = pending[remaining:]
            remaining -= len(level)
            for location, (owner, children) in zip(level, pool.map(inspect, level), strict=True):
                if owner is not None and (owner.cluster, owner.namespace) == (cluster_uid, base.namespace):
                    runs.append((location, owner))
                pending += [replace(base, run=child) for child in children if child != base.run]
    if pending:
        report_warning(
            f"{base.path} has more than {MAX_SEARCHED_DIRECTORIES:,} directories, so some were not searched;"
            " purge a run that is not listed by its job's name, with --run"
        )
    return runs


def purge_run(store: Store, plan: PurgePlan, report_objects: Callable[[int], object]) -> None:
    """Delete the objects of a plan. Raises StoreError, or PurgeRefusedError if a job claims the run in the meantime."""
    root = f"{plan.location.prefix}/"
    claims = ClaimLog(store, plan.location.prefix)
    planned = {claim.key for claim in plan.known_claims}

    def delete(key: str) -> None:
        call_with_retries(partial(store.delete, key))

    for part, entries in plan.parts.items():
        keys = [entry.key for entry in entries]
        concurrency = MAX_CONCURRENCY
        if part is ObjectKind.CLAIMS:  # The newest claim names the owner, so it is the last to go.
            order = {claim.key: index for index, claim in enumerate(claims.list_claims())}
            keys = sorted(keys, key=lambda key: order.get(key, -1))
            concurrency = 1
        for start in range(0, len(keys), BATCH_OBJECTS):
            if any(claim.key not in planned for claim in call_with_retries(claims.list_claims)):
                raise PurgeRefusedError(f"a job has started in {plan.location.uri} during the purge, which was stopped")
            with ThreadPoolExecutor(concurrency, "purge") as pool:
                report_objects(len(list(pool.map(delete, keys[start : start + BATCH_OBJECTS]))))
        if part is ObjectKind.CHECKPOINT_DATA:
            for upload in store.list_incomplete_uploads(root):
                if plan.find_part(upload.key):
                    store.abort(upload)
