"""Finds the runs of a job's name after the job was deleted. All calls block and raise StoreError.

A job whose run is not `<class path>/<namespace>/<name>` leaves a link beside that directory:

<class path>/<namespace>/_links/<name>/<job UID>    the key prefix of the run, as text

Tenants can write links, so a link is only a hint. It cannot name a bucket, an endpoint or a Secret, and it counts only
if the run's own archive records a job with the link's namespace, name and UID. A link to a run of another tenant, or to
a purged one, therefore leads nowhere.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

from ciuic_api.wire.agent_config import LINKS_DIRECTORY
from ciuic_store.backends.base import ObjectInfo, ObjectNotFoundError, Store, StoreRejectedError
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.local_files import is_plain_path
from ciuic_store.run_archive import MAX_CONCURRENCY, RunArchive, RunSummary

MAX_LINK_BYTES = 2048


@dataclass(frozen=True)
class FoundRun:
    key: str
    """The key of the link, or the prefix of a run in the default directory."""
    prefix: str
    job: RunSummary
    """The job that was looked for."""
    last_job: RunSummary
    """The job that last trained the run. A reader gets its files."""


class RunLinks:
    """The links of one namespace. `directory` is the key prefix `<class path>/<namespace>`."""

    def __init__(self, store: Store, directory: str, namespace: str) -> None:
        self._store = store
        self._directory = directory
        self._namespace = namespace
        self._root = f"{directory}/{LINKS_DIRECTORY}/"

    def find_newest(self, name: str) -> FoundRun | None:
        """Return the run of the newest job with this name, whether it is linked or in the default directory.

        A linked run that cannot be read is an error, because it may be the newest one.
        """
        prefix = f"{self._directory}/{name}"
        jobs = RunArchive(self._store, prefix).list_summaries()
        runs = [
            FoundRun(prefix, prefix, job, jobs[-1])
            for job in jobs
            if (job.namespace, job.name) == (self._namespace, name)
        ]
        runs += filter(None, run_concurrently(self._follow, self._list_links(f"{name}/"), MAX_CONCURRENCY))
        return max(runs, key=lambda run: (run.job.created, run.job.updated), default=None)

    def list_linked(self, name: str | None = None) -> list[FoundRun]:
        """Return the linked runs that can be read, of one name or of all."""

        def follow(link: ObjectInfo) -> FoundRun | None:
            with suppress(StoreRejectedError):
                return self._follow(link)
            return None

        links = self._list_links("" if name is None else f"{name}/")
        return list(filter(None, run_concurrently(follow, links, MAX_CONCURRENCY)))

    def delete(self, name: str, uids: Collection[str]) -> None:
        """Delete the links of the jobs that have this name and one of these UIDs."""
        for link in self._list_links(f"{name}/"):
            if link.key.removeprefix(f"{self._root}{name}/") in uids:
                self._store.delete(link.key)

    def _list_links(self, directory: str) -> list[ObjectInfo]:
        """Return the objects that may be links."""
        entries = self._store.list(self._root + directory)
        return [entry for entry in entries if entry.size_bytes <= MAX_LINK_BYTES and is_plain_path(entry.key)]

    def _follow(self, link: ObjectInfo) -> FoundRun | None:
        name, _, uid = link.key.removeprefix(self._root).partition("/")
        try:
            prefix = self._store.get(link.key)[0].decode()
        except (ObjectNotFoundError, UnicodeDecodeError):
            return None
        if not prefix.isprintable() or not is_plain_path(prefix):
            return None
        try:
            jobs = RunArchive(self._store, prefix).list_summaries()
        except StoreRejectedError as error:
            raise StoreRejectedError(
                f"{self._store.get_uri(link.key)} links to a run that cannot be read ({error}); name the run with"
                " --store and --store-secret, or delete the link"
            ) from error
        for job in jobs:
            if (job.namespace, job.name, job.uid) == (self._namespace, name, uid):
                return FoundRun(link.key, prefix, job, jobs[-1])
        return None
