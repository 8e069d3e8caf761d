"""Describes runs in one form, whether their job exists or only their archive does, and keeps connections to their
stores.

A store may be reachable only through a temporary pod, so it is opened when a user asks for it and never by polling. The
requests that follow share the connection, which is closed after IDLE_SECONDS without one. After a failure, requests get
the same error for a time that doubles with each failure, so that they cannot start one pod after another.
"""

import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace

from ciuic_api.names import ANNOTATION_OWNER
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.masking import mask_secret_options
from ciuic_store.backends.base import Store, StoreError
from ciuic_store.redaction import redact
from ciuic_store.run_archive import RunSummary
from deepseekjob.cluster.job_summary import JobSummary, get_annotations, get_command
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import locate_deleted_run, open_run_store
from deepseekjob.errors import ClientError, NotFoundError

from .attention import is_blocked

IDLE_SECONDS = 120.0
MIN_BACKOFF_SECONDS = 10.0
MAX_COMMAND_CHARACTERS = 4000
ID_SEPARATOR = "~"
"""This character replaces the slashes of a run's directory in addresses. It is not valid in `checkpoint.run`."""
JOB_SEPARATOR = "~~"
"""In an address, this precedes the UID of one of the jobs that have used a directory. The default is the last one."""


class StoreUnavailableError(ClientError):
    """The store cannot be read, although the API server may be healthy."""


@dataclass
class _Connection:
    lock: threading.Lock = field(default_factory=threading.Lock)
    resources: ExitStack = field(default_factory=ExitStack)
    store: Store | None = None
    users: int = 0
    used_at: float = 0.0
    error: str | None = None
    """The error of the last read, if it has failed."""
    backoff_seconds: float = 0.0
    retry_at: float = 0.0

    def check_backoff(self) -> None:
        remaining = self.retry_at - time.monotonic()
        if remaining > 0:
            raise StoreUnavailableError(f"try again in {math.ceil(remaining)} s; the last try failed: {self.error}")

    @contextmanager
    def record_failure(self) -> Iterator[None]:
        try:
            yield
        except (StoreError, ClientError) as error:
            now = time.monotonic()
            if now >= self.retry_at:  # Requests that fail together count once.
                earlier = 0.0 if self.error is None else self.backoff_seconds
                self.backoff_seconds = min(max(2 * earlier, MIN_BACKOFF_SECONDS), IDLE_SECONDS)
                self.retry_at = now + self.backoff_seconds
                self.error = str(error)
            raise StoreUnavailableError(str(error)) from error


class Stores:
    """The open stores of one dashboard. All methods block and are thread-safe."""

    def __init__(self, settings: Json) -> None:
        """`settings` is the `checkpoint` block from the command line, which takes precedence over a namespace's
        default."""
        self._settings = settings
        self._connections: dict[str, _Connection] = {}
        self._lock = threading.Lock()

    def locate(self, cluster: Cluster, run_id: str) -> RunLocation | None:
        """Locate a run in the store of the cluster's namespace. Returns None if no store is known."""
        location = locate_deleted_run(cluster, run_id, self._settings)
        return location and replace(location, run=run_id.replace(ID_SEPARATOR, "/"))

    def require(self, cluster: Cluster, run_id: str) -> RunLocation:
        if location := self.locate(cluster, run_id):
            return location
        raise NotFoundError(f"namespace {cluster.namespace} has no default store; start the dashboard with --store")

    @contextmanager
    def open(self, cluster: Cluster, location: RunLocation) -> Iterator[Store]:
        """Yield the store of a run. Raises StoreUnavailableError, also for the errors of the block."""
        # A pod that serves a job's store has that job's identity and is deleted with it.
        job_uid = location.job["metadata"]["uid"] if location.job else None
        key = json.dumps([location.namespace, location.path, location.secret_name, location.s3, job_uid])
        with self._lock:
            connection = self._connections.setdefault(key, _Connection())
            connection.users += 1
        try:
            with connection.lock:
                connection.check_backoff()
                if connection.store is None:
                    with connection.record_failure():
                        connection.store = connection.resources.enter_context(open_run_store(cluster, location))
            with connection.record_failure():
                yield connection.store
            if time.monotonic() >= connection.retry_at:  # No other request has failed meanwhile.
                connection.error = None
        finally:
            with ExitStack() as closing, self._lock:
                connection.users -= 1
                connection.used_at = time.monotonic()
                # The next request reads the Secret again, which may have been corrected.
                if connection.error is not None and not connection.users:
                    closing.enter_context(connection.resources.pop_all())
                    connection.store = None

    def close(self, idle_at: float | None = None) -> None:
        """Close all stores, or only those that are idle at a time of the monotonic clock."""
        with self._lock:
            keys = [
                key
                for key, connection in self._connections.items()
                if idle_at is None or (not connection.users and idle_at - connection.used_at >= IDLE_SECONDS)
            ]
            closing = [self._connections.pop(key) for key in keys]
        for connection in closing:
            connection.resources.close()


def format_run_id(store: RunLocation, key: str) -> str:
    """Return the address of a run from its prefix or the key of its link, which are below the path of `store`."""
    return key.removeprefix(store.path_prefix).strip("/").replace("/", ID_SEPARATOR)


def describe_job_run(job: Json, summary: JobSummary) -> Json:
    spec = job.get("spec") or {}
    return {
        "namespace": summary.namespace,
        "name": summary.name,
        "uid": job["metadata"].get("uid"),
        "state": summary.state,
        "is_blocked": is_blocked(summary),
        "reason": summary.reason,
        **summary.model_dump(mode="json", include={"step", "approximate_step", "from_log"}),
        "command": _prepare_command(tuple(get_command(spec))),
        "image": summary.image or spec.get("image"),
        "owner": get_annotations(job).get(ANNOTATION_OWNER),
        "created": summary.created,
        "ranks": summary.nodes * summary.ranks_per_node,
        "accelerator": spec.get("accelerator", Accelerator.NVIDIA),
    }


def describe_archived_run(summary: RunSummary) -> Json:
    names = ("namespace", "name", "uid", "reason", "message", "image", "owner", "accelerator", "attempt")
    figures = ("step", "approximate_step", "from_log")
    return {name: getattr(summary, name) for name in (*names, *figures, "created", "updated")} | {
        "state": summary.final_state,
        "command": _prepare_command(summary.command),
        "ranks": summary.nodes * summary.ranks_per_node,
    }


def _prepare_command(command: tuple[str, ...]) -> list[str]:
    """Mask variables and what looks like a secret, because pages end up in screenshots.

    Limit the size, because it may hold a script.
    """
    words: list[str] = []
    remaining = MAX_COMMAND_CHARACTERS
    for word in map(redact, mask_secret_options(command, all_variables=True)):
        if len(word) > remaining:
            return [*words, f"{word[: max(remaining, 0)]}…"]
        words.append(word)
        remaining -= len(word) + 1
    return words
