"""Asks the store about a run before it starts, because another machine may have begun or continued it.

The answer only selects what the job asks for. The agent's claim decides who owns the run.
"""

import threading
from concurrent.futures import Future

from ciuic_api.status.job import State
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.factory import open_store
from ciuic_store.claims import ClaimLog
from ciuic_store.run_archive import RunArchive
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ClientError

from .continuation import StoredRun

READ_SECONDS = 30.0


def read_stored_run(location: RunLocation) -> StoredRun | None:
    """Return None if no job has claimed the run. Raises ClientError, at the latest after `READ_SECONDS`."""
    result = Future[StoredRun | None]()

    def read() -> None:
        try:
            result.set_result(_read(location))
        except Exception as error:  # noqa: BLE001 - the caller's thread raises it
            result.set_exception(error)

    threading.Thread(target=read, daemon=True).start()
    try:
        return result.result(READ_SECONDS)
    except (StoreError, TimeoutError) as error:
        cause = str(error) or f"no answer within {READ_SECONDS:.0f} seconds"
        raise ClientError(
            f"the store {location.path} cannot be read: {cause}. Check its address and your credentials, or use"
            " --store DIRECTORY to keep the checkpoints on a disk"
        ) from error


def create_private_run(location: RunLocation) -> None:
    """Keep other users out of a new run on a disk, because it gets copies of private files. Raises ClientError."""
    try:
        DirectoryStore(location.config).create_private_run()
    except StoreError as error:
        raise ClientError(
            f"the store {location.path} cannot be written: {error.__cause__ or error}; name another one with --store"
            " DIRECTORY"
        ) from error


def _read(location: RunLocation) -> StoredRun | None:
    store = open_store(location.config)
    owner = ClaimLog(store, location.prefix).read_owner("")
    if owner is None:
        return None
    summaries = RunArchive(store, location.prefix).list_summaries()
    summary = next((summary for summary in summaries if summary.uid == owner.uid), None)
    return StoredRun(
        owner=owner,
        has_checkpoints=bool(store.list(f"{location.prefix}/manifests/")),
        is_complete=summary is not None and summary.state == State.COMPLETE,
        spec=summary.spec if summary else {},
    )
