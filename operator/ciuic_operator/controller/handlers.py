"""The kopf handlers watch DeepSeekJobs and forward each event to the job intake.

The intake in `job_cache` stores the job and wakes its task in `reconcile`, which asks `ciuic_operator.planner` what to
do.

Only `on.event` is used, because it does not modify the object. Daemons, timers and change handlers would add finalizers
or annotations, and a job with a finalizer could not be deleted while the operator is down.

kopf decodes every object that it receives, and one hostile job can take 35 MiB and 0.1 s. Its HTTP session therefore
replaces each large job with its identity. The intake then reads that job within the budget of its namespace.
"""

import asyncio
import dataclasses
import itertools
import logging
import os
from collections.abc import AsyncIterator
from typing import Any, cast

import aiohttp
import kopf
import msgspec

from ciuic_api import GROUP, PLURAL, VERSION
from ciuic_operator.connections.kube.client import JobKey
from ciuic_operator.connections.kube.transport import split_lines

from .job_cache import JobIntake

LIST_PAGE_SIZE = 10
"""Unlike pods, jobs are stored as JSON, so etcd's limit of 1.5 MiB for an object also limits a page."""
MAX_DECODED_JOB_BYTES = 256 * 1024
"""kopf receives a job up to this size in full. Decoded, it takes at most 6 MiB."""
LOGIN_RETRY_SECONDS = 1.0


class _JobIdentity(msgspec.Struct, rename="camel"):
    api_version: str
    kind: str
    metadata: JobKey


class _WatchEvent(msgspec.Struct):
    type: str
    object: _JobIdentity


class NoDiffBase(kopf.DiffBaseStorage):  # type: ignore[misc]
    """Turns off kopf's change detection, which copies every job and parses an annotation that tenants can write."""

    def build(self, **_: Any) -> dict[str, Any]:
        return {}

    def fetch(self, **_: Any) -> None:
        return None

    def store(self, **_: Any) -> None:
        return None


async def on_job_event(event: dict[str, Any], memo: kopf.Memo, **_: Any) -> None:
    """Pass a job to the intake. kopf calls this for each job that it lists, and for each event of its watch."""
    intake: JobIntake = memo.intake
    body = event["object"]
    if event["type"] == "DELETED":
        intake.on_deleted(body["metadata"]["namespace"], body["metadata"]["uid"])
    else:
        intake.on_changed(body)


def build_registry(kubeconfig: str | None) -> kopf.OperatorRegistry:
    """Register the job event handler and the login handler, which kopf calls again whenever its credentials are
    rejected."""
    read_credentials = login_with_service_account if kubeconfig is None else kopf.login_with_kubeconfig
    logins = itertools.count()

    async def login(**kwargs: Any) -> kopf.AiohttpSession | None:
        if next(logins):  # kopf cannot tell that a new session has the credentials that were just rejected.
            await asyncio.sleep(LOGIN_RETRY_SECONDS)
        connection = await asyncio.to_thread(read_credentials, **kwargs)
        return None if connection is None else await _open_session(connection)

    handlers = kopf.OperatorRegistry()
    kopf.on.event(GROUP, VERSION, PLURAL, id="job_event", registry=handlers)(on_job_event)
    kopf.on.login(id="login", registry=handlers)(login)
    return handlers


async def _open_session(connection: kopf.ConnectionInfo) -> kopf.AiohttpSession:
    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, ssl=await asyncio.to_thread(connection.as_ssl_context)),
        headers=connection.as_http_headers(),
        proxy=connection.proxy_url,
        trust_env=connection.trust_env,
        middlewares=(replace_large_jobs,),
    )
    return kopf.AiohttpSession(server=connection.server, expiration=connection.expiration, aiohttp_session=session)


async def replace_large_jobs(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Send a request. In a list or a watch of jobs, replace each large job with its identity."""
    response = await send(request)
    if response.status != 200 or request.url.name != PLURAL:
        return response
    page = b"" if "watch" in request.url.query else _reduce_page(await response.content.read())
    response.content = cast(aiohttp.StreamReader, _ReducedContent(response.content, page))
    return response


def _reduce_page(content: bytes) -> bytes:
    page = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
    items = msgspec.json.decode(page["items"], type=list[msgspec.Raw] | None) or ()
    reduced = [_reduce(item, _JobIdentity) for item in items]
    return msgspec.json.encode({**page, "items": reduced})


def _reduce(content: msgspec.Raw, kept: type[msgspec.Struct]) -> msgspec.Raw:
    """Return small JSON unchanged. Of large JSON, return only the fields of `kept`, without decoding the others."""
    if len(content) <= MAX_DECODED_JOB_BYTES:
        return content
    return msgspec.Raw(msgspec.json.encode(msgspec.json.decode(content, type=kept)))


class _ReducedContent:
    """The body of a response without large jobs. kopf calls `read` for a list and `iter_chunked` for a watch."""

    def __init__(self, content: aiohttp.StreamReader, page: bytes) -> None:
        self._content = content
        self._page = page

    async def read(self) -> bytes:
        return self._page

    async def iter_chunked(self, size: int) -> AsyncIterator[bytes]:
        async for line in split_lines(self._content.iter_chunked(size)):
            yield bytes(_reduce(msgspec.Raw(line), _WatchEvent)) + b"\n"

    def __getattr__(self, name: str) -> Any:
        return getattr(self._content, name)


def login_with_service_account(**kwargs: Any) -> kopf.ConnectionInfo | None:
    """Log kopf in with the service account, using the API server's IP address so that cluster DNS is not required."""
    connection = kopf.login_with_service_account(**kwargs)
    if connection is None:
        return None
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = os.environ["KUBERNETES_SERVICE_PORT"]
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return dataclasses.replace(connection, server=f"https://{address}")


def build_settings() -> kopf.OperatorSettings:
    config = kopf.OperatorSettings()
    config.peering.standalone = True
    config.posting.enabled = False
    config.scanning.disabled = True
    config.watching.server_timeout = 290
    config.watching.connect_timeout = 10
    config.watching.reconnect_backoff = 1
    config.watching.chunk_size = LIST_PAGE_SIZE
    config.queueing.idle_timeout = 0.1  # An idle worker keeps the last body of its job in memory.
    config.persistence.diffbase_storage = NoDiffBase()
    config.networking.request_timeout = 30
    config.networking.connect_timeout = 5
    # kopf would stop the operator after the last retry, for example during an API server outage.
    config.networking.error_backoffs = itertools.repeat(2.0)
    config.process.ultimate_exiting_timeout = 25
    logging.getLogger("kopf").setLevel(logging.WARNING)
    return config
