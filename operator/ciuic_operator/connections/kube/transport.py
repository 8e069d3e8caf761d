"""The transport sends HTTP requests to the API server and returns raw bytes.

It uses the official client only for configuration, authentication and connection pooling. The client's models take a
millisecond to decode one pod, and they reject objects from newer API servers.
"""

import io
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Sequence
from typing import Any

import aiohttp
import msgspec
from kubernetes.aio import config as kubernetes_config
from kubernetes.aio.client.api_client import ApiClient
from kubernetes.aio.client.configuration import Configuration

from ciuic_operator.connections.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Gone,
    Invalid,
    KubeError,
    NotFound,
    OperatorError,
    RequestTimeout,
    ResponseTooLarge,
    Unavailable,
    WatchTimeout,
)

from .flow_control import FairSemaphore

CONNECT_SECONDS = 5.0
CALL_SECONDS = 35.0
"""This allows for an admission webhook, which may take 30 s. The API server cancels a request whose client gives up."""
MAX_CONNECTIONS = 100
MAX_CONCURRENT_REQUESTS = 64
"""At most this many API requests run concurrently. The remaining connections are reserved for watches."""
READ_BUFFER_BYTES = 64 * 1024
"""The client's default of 2 MiB lets each connection buffer several times that much of a large response."""
MAX_OBJECT_BYTES = 32 * 1024**2
"""No single object is larger: the API server accepts 3 MiB, and JSON escapes a character as at most six bytes."""
ERRORS_BY_STATUS = {400: Invalid, 401: Forbidden, 403: Forbidden, 404: NotFound, 409: Conflict, 410: Gone, 422: Invalid}
Query = Sequence[tuple[str, str]]


class _Status(msgspec.Struct, frozen=True):
    """The API server returns this Status object when a request fails."""

    message: str = ""
    reason: str = ""


_decode_status = msgspec.json.Decoder(_Status).decode


class Transport:
    def __init__(self, client: ApiClient) -> None:
        self._client = client
        self._permits = FairSemaphore(MAX_CONCURRENT_REQUESTS)

    @classmethod
    async def connect(cls, kubeconfig: str | None) -> "Transport":
        """Configure API access from a kubeconfig file, or from the pod's service account if it is None.

        No request is sent.
        """
        configuration = Configuration()
        configuration.connection_pool_maxsize = MAX_CONNECTIONS
        configuration.client_session_kwargs = {"read_bufsize": READ_BUFFER_BYTES}
        try:
            if kubeconfig is None:
                kubernetes_config.load_incluster_config(client_configuration=configuration)
                # Proxy environment variables are meant for alert receivers. The proxy may not reach the API server.
                configuration.client_session_kwargs["trust_env"] = False
            else:
                await kubernetes_config.load_kube_config(
                    config_file=kubeconfig, client_configuration=configuration, persist_config=False
                )
        except kubernetes_config.ConfigException as error:
            detail = str(error).rstrip(".")
            raise OperatorError(
                f"cannot configure API server access: {detail}; run the operator in a pod or set KUBECONFIG"
            ) from error
        return cls(ApiClient(configuration))

    async def close(self) -> None:
        await self._client.close()

    async def call(
        self,
        method: str,
        path: str,
        query: Query = (),
        body: Any = None,
        content_type: str = "application/json",
        accept: str = "application/json",
        seconds: float = CALL_SECONDS,
        allow: Callable[[], None] = lambda: None,
        max_bytes: int = MAX_OBJECT_BYTES,
    ) -> bytes:
        """Send an API request and return the response body. Raises KubeError if it fails.

        The timeout `seconds` excludes time in the queue. `allow` is called just before sending and may raise to cancel
        the request.
        """
        timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS)
        async with self._permits.acquire(_parse_namespace(path)):
            allow()
            try:
                response = await self._send(method, path, query, body, content_type, accept, timeout)
                async with response:
                    content = await _read_limited(response, max_bytes)
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                if type(error) is TimeoutError:  # This is the total timeout. Connection timeouts are subclasses.
                    raise RequestTimeout(f"{method} {path}: no response within {seconds:.0f} s") from error
                raise _build_connection_error(method, path, error) from error
        if response.status >= 300:
            raise _build_response_error(method, path, response, content)
        return content

    async def lines(self, path: str, query: Query, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        """Yield the lines of a watch stream until the server closes it. Raises WatchTimeout if it is idle for too long.

        Close it with contextlib.aclosing: an abandoned stream holds its connection.
        """
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_SECONDS, sock_read=idle_timeout_seconds)
        try:
            response = await self._send("GET", path, query, None, "application/json", "application/json", timeout)
            async with response:
                if response.status >= 300:
                    raise _build_response_error("WATCH", path, response, await response.read())
                async for line in split_lines(response.content.iter_any()):
                    yield line
        except aiohttp.SocketTimeoutError as error:
            raise WatchTimeout(f"WATCH {path}: no data received for {idle_timeout_seconds:.0f} s") from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _build_connection_error("WATCH", path, error) from error

    async def _send(
        self,
        method: str,
        path: str,
        query: Query,
        body: Any,
        content_type: str,
        accept: str,
        timeout: aiohttp.ClientTimeout,
    ) -> aiohttp.ClientResponse:
        method, url, headers, body, _ = await self._client.param_serialize(
            method,
            path,
            query_params=list(query),
            header_params={"Accept": accept, "Content-Type": content_type},
            body=body,
            auth_settings=["BearerToken"],
        )
        sent = await self._client.call_api(method, url, headers, body, _request_timeout=timeout)
        response: aiohttp.ClientResponse = sent.response
        return response


async def _read_limited(response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
    """Read a response body. Raises ResponseTooLarge and closes the connection as soon as it exceeds `max_bytes`."""
    content = io.BytesIO()  # Unlike joining chunks, this never holds the body twice.
    async for chunk in response.content.iter_any():
        if content.tell() + len(chunk) > max_bytes:
            response.close()
            raise ResponseTooLarge(f"{response.method} {response.url.path}: the response exceeds {max_bytes} bytes")
        content.write(chunk)
    return content.getvalue()


async def split_lines(chunks: AsyncIterable[bytes]) -> AsyncGenerator[bytes]:
    """Yield each complete line in linear time. aiohttp's own iterator fails on lines that are longer than its
    buffer."""
    parts: list[bytes] = []
    async for chunk in chunks:
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            line = b"".join((*parts, end))
            parts = []
            yield line
        parts.append(rest)


def _parse_namespace(path: str) -> str:
    """Return the namespace in an API path, or an empty string for a cluster-scoped path."""
    return path.partition("/namespaces/")[2].partition("/")[0]


def _build_connection_error(method: str, path: str, error: Exception) -> Unavailable:
    return Unavailable(f"{method} {path}: {type(error).__name__} {error}".rstrip())


def _build_response_error(method: str, path: str, response: aiohttp.ClientResponse, content: bytes) -> KubeError:
    try:
        status = _decode_status(content)
    except msgspec.DecodeError:
        status = _Status(message=content[:200].decode(errors="replace"))
    server_message = status.message or response.reason or ""
    message = f"{method} {path}: {response.status} {server_message}"
    if response.status == 429 or response.status >= 500:
        after = response.headers.get("Retry-After", "")
        return Unavailable(message, server_message, float(after) if after.isdecimal() else 0.0)
    if response.status == 409 and status.reason == "AlreadyExists":
        return AlreadyExists(message, server_message)
    return ERRORS_BY_STATUS.get(response.status, KubeError)(message, server_message)
