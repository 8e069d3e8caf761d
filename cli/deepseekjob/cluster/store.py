"""The one way for the plugin to read and write the objects of a run, whether or not its job still exists.

The user needs only Kubernetes credentials. `open_run_store` takes the first route that works:

1. Directly, if the store is a bucket, its endpoint answers this machine and the user may read its Secret. This is
   fastest.
2. Through a pod in the job's namespace. See `store_pod.py`.

Both give the same `Store`, so no caller depends on the route. The first one lends this machine's network and identity
to whoever has chosen the store. It is therefore never taken for an endpoint that only a job names, or without a Secret,
unless the user has listed the endpoint in CIUIC_TRUSTED_STORES.
"""

import re
import shlex
import socket
import threading
import urllib.parse
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN
from ciuic_api.spec.job_class import read_pinned_class
from ciuic_api.status.job import INACTIVE_STATES
from ciuic_api.wire.agent_config import STORE_KEYS
from ciuic_store.backends.base import Store, StoreError, StoreRejectedError
from ciuic_store.backends.remote import RemoteStore
from ciuic_store.local_files import is_plain_path
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.pins import PinRefusedError
from ciuic_store.run_archive import RunSummary
from ciuic_store.run_links import RunLinks
from ciuic_store.selection import ExportError
from deepseekjob.errors import ApiRejectedError, ClientError, NotFoundError
from deepseekjob.notices import report_warning

from .kube import Cluster, Json, merge_class
from .location import AWS_ENDPOINT, RunLocation, format_endpoint
from .store_pod import JOB_POD_HINT, StoreServer

CONNECT_SECONDS = 1.0


def locate_run(cluster: Cluster, name: str, checkpoint: Json | None = None) -> RunLocation:
    """Locate the run of a job, which may have been deleted. Raises ClientError.

    `checkpoint` has settings from the command line. With a path, they are used instead of the job's. Otherwise, a
    deleted job is looked up in the store of the namespace's default class, as in `find_newest_run`.
    """
    checkpoint = checkpoint or {}
    if not checkpoint.get("path") and (job := cluster.find_job(name)):
        if location := RunLocation.from_job(job):
            return replace(location, run=checkpoint.get("run") or location.run)
        if cluster.is_local:
            raise ClientError(f"run {name} has no store; its files are where its command has written them")
        raise ClientError(f"job {name} has no store, so nothing of it is kept outside its pods; set checkpoint.path")
    default = locate_deleted_run(cluster, name, checkpoint)
    if default is None:
        raise NotFoundError(
            f"there is no DeepSeekJob {name} in namespace {cluster.namespace}; `kubectl deepseek list -A` lists the"
            " jobs of all namespaces. If the job was deleted, name its store with --store"
        )
    if checkpoint or cluster.is_local:
        return default
    if newest := find_newest_run(cluster, name, default):
        return newest
    report_warning(
        f"job {name} does not exist, and {default.path} has no record of it. If it had another store, add --store"
    )
    return default


def locate_deleted_run(cluster: Cluster, name: str, checkpoint: Json) -> RunLocation | None:
    """Locate a run without its job, from the command line's settings and the namespace's default class.

    Raises ClientError. Returns None if neither names a store.
    """
    job = {"metadata": {"namespace": cluster.namespace, "name": name}, "spec": {"checkpoint": checkpoint}}
    location = RunLocation.from_job(merge_class(job, cluster.find_class()))
    return location and replace(location, job=None)


def find_newest_run(cluster: Cluster, name: str, default: RunLocation) -> RunLocation | None:
    """Locate the run of the newest deleted job with this name in a bucket or volume, and tell the user which it is.

    `default` is where the class would put the run. Raises ClientError. The notice is a warning, because a later job may
    have had another store, and because the Python client does not print hints by default.
    """
    with open_run_store(cluster, default) as store:
        found = open_links(store, default).find_newest(name)
    if found is None:
        return None
    last = found.last_job
    location = replace(default.move_to(found.prefix), found=found)
    if last.namespace != default.namespace:
        options = shlex.join(["--store", location.path, "--run", location.run])
        raise ClientError(
            f"the run of the deleted job {name}, {location.uri}, belongs to job {last.namespace:.63}/{last.name:.63}"
            f" now; to use it all the same, add {options}"
        )
    notice = f"job {name} was deleted. Using {describe_run(location, last)}."
    if last.uid != found.job.uid:
        notice += f" That is not the newest job named {name}, which was created on {format_date(found.job.created)}."
    report_warning(f"{notice} For another run, add --store or --run")
    return location


def open_links(store: Store, default: RunLocation) -> RunLinks:
    """Return the links of a namespace. `default` is any location with the path of its class."""
    return RunLinks(store, f"{default.path_prefix}/{default.namespace}".lstrip("/"), default.namespace)


def describe_run(location: RunLocation, job: RunSummary) -> str:
    """Name a run with the job that last trained it, and that job's date and last state."""
    state = job.final_state or "unfinished"
    return f"the run {location.uri} of job {job.name:.63} (created on {format_date(job.created)}, {state:.20})"


def format_date(seconds: float) -> str:
    """Format a Unix time from a store."""
    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (OverflowError, ValueError, OSError):  # A tenant has written the number.
        return "an unknown date"


@contextmanager
def open_run_store(cluster: Cluster, location: RunLocation) -> Iterator[Store]:
    """Yield the bucket or volume of a run. The run's keys start with `location.prefix`.

    Raises ClientError, also for the store's errors that leave the block. A temporary pod is awaited only on the first
    request.
    """
    cluster = cluster.with_namespace(location.namespace)
    try:
        if cluster.is_local:  # The user has written the job, and it has run with this machine's rights.
            from ciuic_store.backends.factory import open_store  # Importing boto3 is slow.

            yield open_store(location.config)
            return
        location.check()
        if store := _open_directly(cluster, location):
            yield store
        else:
            with _open_remotely(cluster, location) as store:
                yield store
    except (StoreError, ExportError, PinRefusedError) as error:
        raise ClientError(str(error)) from error
    except DamagedCheckpointError as error:
        raise ClientError(f"the checkpoint is damaged: {error}; choose another with --checkpoint") from error


@contextmanager
def _open_remotely(cluster: Cluster, location: RunLocation) -> Iterator[Store]:
    alternative = ""
    if location.config.directory is None and not _may_connect(location):
        alternative = f"If you trust this store, set {location.trust_setting} to use it from this machine"
        if not location.secret_name:
            alternative += " with its own cloud credentials"
    status = (location.job or {}).get("status", {})
    hint = JOB_POD_HINT if status.get("attempt") and status.get("state") not in INACTIVE_STATES else ""
    try:
        server = StoreServer(cluster, location)
    except ClientError as error:
        raise ClientError(_join_sentences(str(error), alternative, hint)) from error
    with closing(server), closing(RemoteStore(server.connect, location.root_uri)) as remote:
        try:
            yield remote
        except StoreRejectedError as error:
            raise ClientError(_join_sentences(str(error), server.limitation or alternative, hint)) from error


def _join_sentences(*sentences: str) -> str:
    return ". ".join(sentence.rstrip(".") for sentence in sentences if sentence)


def _may_connect(location: RunLocation) -> bool:
    """Return whether this machine may send requests to the endpoint of a bucket."""
    if location.is_trusted:
        return True
    if location.secret_name is None:
        return False
    job = location.job
    if job is None or "uid" not in job["metadata"]:  # The user or the namespace's class has named the store.
        return True
    return location.address in (AWS_ENDPOINT, format_endpoint(read_pinned_class(job).store.get("s3", {})))


def _open_directly(cluster: Cluster, location: RunLocation) -> Store | None:
    """Connect to a bucket from this machine, or return None if that is not allowed or does not work."""
    config = location.config
    keys = None
    if config.directory is not None or not _may_connect(location):
        return None
    if location.secret_name is not None:
        subject = f"the store's Secret {location.secret_name}"
        remedy = f"in namespace {location.namespace}; it needs the keys {' and '.join(STORE_KEYS[:2])}"
        try:
            keys = cluster.read_secret(location.secret_name)
        except NotFoundError as error:
            raise ClientError(f"{subject} does not exist {remedy}") from error
        except ApiRejectedError:
            return None
        if not all(map(keys.get, STORE_KEYS[:2])):  # boto3 would take this machine's credentials instead.
            raise ClientError(f"{subject} is incomplete {remedy}")
    if not _accepts_connections(location.address):
        return None
    from ciuic_store.backends.s3 import S3Store  # Importing boto3 is slow.

    try:
        store = S3Store(config, keys=keys)
        store.list_directories(f"{config.prefix}/")
    except StoreError:  # The bucket may admit only the cluster's network or the job's cloud role.
        return None
    return store


def _accepts_connections(endpoint: str) -> bool:
    connected = threading.Event()

    def connect() -> None:
        with suppress(OSError, ValueError):
            url = urllib.parse.urlsplit(endpoint)
            port = url.port or (443 if url.scheme == "https" else 80)
            socket.create_connection((url.hostname, port), CONNECT_SECONDS).close()
            connected.set()

    thread = threading.Thread(target=connect, daemon=True)  # A DNS lookup has no timeout of its own.
    thread.start()
    thread.join(CONNECT_SECONDS)
    return connected.is_set()


def build_store_settings(
    path: str | None, secret: str | None, endpoint: str | None, run: str | None = None, *, is_local: bool = False
) -> Json:
    """Return the `checkpoint` block that the --store options and --run describe. Raises ClientError."""
    if path is None and (secret or endpoint):
        raise ClientError(
            "--store-secret and --store-endpoint describe the bucket in --store; add --store s3://BUCKET/PREFIX"
        )
    if is_local and path is not None and "://" not in path:
        path = str(Path(path).expanduser().resolve())
    elif path is not None and not re.fullmatch(CHECKPOINT_URI_PATTERN, path):
        raise ClientError(f"--store is {path!r}; use s3://BUCKET/PREFIX or pvc://CLAIM/PREFIX")
    if run is not None:
        check_run_name(run)
    settings: Json = {"path": path, "run": run, "secretName": secret}
    if endpoint:
        if not endpoint.startswith(("http://", "https://")):
            raise ClientError(f"--store-endpoint is {endpoint!r}; write a URL, such as https://{endpoint}")
        settings["s3"] = {"endpoint": endpoint}
    return {name: value for name, value in settings.items() if value}


def check_run_name(run: str) -> None:
    """Raise ClientError unless `run` names a directory below a store's path."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,255}", run) or not is_plain_path(run):
        raise ClientError(f"{run!r} is not the name of a run; use a name such as team-a/moe-16b")
