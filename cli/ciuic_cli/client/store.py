"""The one way for the plugin to read and write the objects of a run, whether or not its job still exists.

The user needs only Kubernetes credentials. `open_run_store` takes the first route that works:

1. Directly, if the store is a bucket, its endpoint answers this machine and the user may read its Secret. This is fastest, and it
   also works when the cluster is full.
2. Through a temporary pod, which has the run's volume, and the job's network and identity if the job exists.
   See `ciuic_store.backends.remote`.

Both give the same `Store`, so no caller depends on the route.
"""

import socket
import threading
import urllib.parse
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace

from ciuic_api.spec.job_class import apply_class, pin_class
from ciuic_cli.common.errors import ApiRejectedError, CliError, NotFoundError
from ciuic_store.backends.base import Store, StoreError
from ciuic_store.backends.remote import RemoteStore
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.pins import PinRefusedError

from .kube import Cluster, Json
from .location import RunLocation
from .store_pod import StoreServer

CONNECT_SECONDS = 1.0
AWS_ENDPOINT = "https://s3.amazonaws.com"


def locate_run(cluster: Cluster, name: str, checkpoint: Json | None = None) -> RunLocation:
    """Locate the run of a job, which may have been deleted. Raises CliError.

    `checkpoint` has settings from the command line. With a path, they are used instead of the job's. Otherwise, a deleted job
    is looked up in the store of the namespace's default class.
    """
    checkpoint = checkpoint or {}
    if not checkpoint.get("path"):
        with suppress(NotFoundError):
            if location := RunLocation.from_job(cluster.get_job(name)):
                return replace(location, run=checkpoint.get("run") or location.run)
            raise CliError(f"job {name} has no store, so nothing of it is kept outside its pods; set checkpoint.path")
    if location := locate_deleted_run(cluster, name, checkpoint):
        return location
    raise NotFoundError(
        f"there is no DeepSeekJob {name} in namespace {cluster.namespace}; `kubectl deepseek list -A` lists the jobs of"
        " all namespaces. If the job was deleted, name its store with --store"
    )


def locate_deleted_run(cluster: Cluster, name: str, checkpoint: Json) -> RunLocation | None:
    """Locate a run without its job, from the command line's settings and the namespace's default class. Raises CliError.

    Returns None if neither names a store.
    """
    job = {"metadata": {"namespace": cluster.namespace, "name": name}, "spec": {"checkpoint": checkpoint}}
    location = RunLocation.from_job(apply_class(pin_class(job, cluster.find_class())))
    return location and replace(location, job=None)


@contextmanager
def open_run_store(cluster: Cluster, location: RunLocation) -> Iterator[Store]:
    """Yield the bucket or volume of a run. The run's keys start with `location.prefix`.

    Raises CliError, also for the store's errors that leave the block. A temporary pod is awaited only on the first request.
    """
    cluster = cluster.with_namespace(location.namespace)
    try:
        if store := _open_directly(cluster, location):
            yield store
            return
        server = StoreServer(cluster, location)
        try:
            with closing(RemoteStore(server.connect, location.root_uri)) as remote:
                yield remote
        finally:
            server.delete()
    except (StoreError, ExportError, PinRefusedError) as error:
        raise CliError(str(error)) from error
    except DamagedCheckpointError as error:
        raise CliError(f"the checkpoint is damaged: {error}; choose another with --checkpoint") from error


def _open_directly(cluster: Cluster, location: RunLocation) -> Store | None:
    config = location.config
    if config.directory is not None:
        return None
    try:
        keys = cluster.read_secret(location.secret_name) if location.secret_name else None
    except NotFoundError as error:
        raise CliError(
            f"the store's Secret {location.secret_name} does not exist in namespace {location.namespace}; create it with the"
            " keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from error
    except ApiRejectedError:
        return None
    if not _accepts_connections(config.endpoint or AWS_ENDPOINT):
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
