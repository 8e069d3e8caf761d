"""The dashboard's HTTP server. It holds the user's credentials, so it answers only the browser that has its token.

The page sends the token in a header. A cookie would also be sent to every other server on the loopback address.
"""

import asyncio
import inspect
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import web

from ciuic_api.aio.tasks import spawn
from ciuic_cli.common.console import adapt_commands
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.liveness import check_operator
from deepseekjob.errors import ApiRejectedError, ClientError, NotFoundError

from . import failures, logs, queries
from .runs import Stores, StoreUnavailableError

STATIC = Path(__file__).with_name("static")
CONTENT_TYPES = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
LOOPBACK_HOSTS = ("127.0.0.1", "localhost")
ALL_NAMESPACES = "*"
SECURITY_HEADERS = {
    # Trusted Types make the browser reject any attempt to parse a string as HTML.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
    " require-trusted-types-for 'script'; trusted-types 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
NAMESPACE = f"{{namespace:{queries.NAMESPACE_PATTERN}}}"
JOB = f"/api/jobs/{NAMESPACE}/{{name:{queries.JOB_PATTERN}}}"
RUN = f"/api/runs/{NAMESPACE}/{{run:{queries.RUN_PATTERN}}}"
IDLE_CHECK_SECONDS = 10.0

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Dashboard:
    """Serves the pages and a fixed set of read-only queries."""

    def __init__(
        self, cluster: Cluster, all_namespaces: bool = False, start_route: str = "/", store: Json | None = None
    ) -> None:
        """`store` is a `checkpoint` block that says where deleted jobs are, instead of each namespace's default."""
        self._stores = Stores(store or {})
        self._cluster = cluster
        self._default_namespace = ALL_NAMESPACES if all_namespaces else cluster.namespace
        self._start_route = start_route
        self.token = secrets.token_urlsafe(32)
        self._launch_code: str | None = secrets.token_urlsafe(32)
        self.launch_path = f"/launch/{self._launch_code}"
        """This path redirects to `start_path` once. Other users can see a browser's command line, so it has no
        token."""

    @property
    def start_path(self) -> str:
        return f"/#{self._start_route}?token={self.token}"

    def build_app(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        app.on_response_prepare.append(_add_security_headers)
        app.cleanup_ctx.append(self._manage_stores)
        app.router.add_get("/", _make_file_handler(STATIC / "index.html"))
        for file in STATIC.rglob("*"):
            if file.suffix in CONTENT_TYPES:
                app.router.add_get(f"/static/{file.relative_to(STATIC).as_posix()}", _make_file_handler(file))
        app.router.add_get("/launch/{code}", self._launch)
        routes: dict[str, Callable[..., object]] = {
            "/api/session": lambda _: {"namespace": self._default_namespace, "is_local": self._cluster.is_local},
            "/api/operator": check_operator,
            "/api/jobs": partial(queries.list_jobs, all_namespaces=True),
            f"/api/jobs/{NAMESPACE}": queries.list_jobs,
            JOB: queries.describe_job,
            f"{JOB}/history": queries.get_history,
            f"{JOB}/failures/{{attempt:[0-9]{{1,9}}}}": failures.describe_failure,
            f"/api/runs/{NAMESPACE}": partial(queries.list_deleted_jobs, self._stores),
            RUN: partial(queries.describe_run, self._stores),
            f"{RUN}/history": partial(queries.get_run_history, self._stores),
            "/api/differences": partial(queries.compare_runs, self._stores),
            **logs.build_routes(self._stores, JOB, RUN),
        }
        for path, query in routes.items():
            app.router.add_get(path, self._make_query_handler(query))
        return app

    async def _manage_stores(self, _app: web.Application) -> AsyncIterator[None]:
        async def close_idle_stores() -> None:
            while True:
                await asyncio.sleep(IDLE_CHECK_SECONDS)
                await asyncio.to_thread(self._stores.close, time.monotonic())

        task = spawn(close_idle_stores(), name="idle stores", critical=False)
        yield
        task.cancel()
        await asyncio.to_thread(self._stores.close)

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        # The Host check stops DNS rebinding. Any port is accepted, because an SSH tunnel can change it.
        host = request.headers.get("Host", "")
        if host.partition(":")[0] not in LOOPBACK_HOSTS:
            return _build_error(403, "host", "The dashboard answers only at 127.0.0.1 and localhost.")
        if request.headers.get("Origin", f"http://{host}") != f"http://{host}":
            return _build_error(403, "origin", "The dashboard does not answer requests from other sites.")
        is_public = request.path == "/" or request.path.startswith(("/static/", "/launch/"))
        if not is_public and not _is_equal(request.headers.get("Authorization", ""), f"Bearer {self.token}"):
            return _build_error(401, "token", "Open the link that `kubectl deepseek dashboard` printed.")
        return await handler(request)

    async def _launch(self, request: web.Request) -> web.StreamResponse:
        if self._launch_code is None or not _is_equal(request.match_info["code"], self._launch_code):
            raise web.HTTPFound("/")
        self._launch_code = None
        raise web.HTTPFound(self.start_path)

    def _make_query_handler(self, query: Callable[..., object]) -> Handler:
        """A query declares the URL's query parameters that it takes as keyword-only parameters of type `str`."""
        parameters = inspect.signature(query).parameters.values()
        declared = [each.name for each in parameters if each.kind is each.KEYWORD_ONLY and each.annotation is str]

        async def handle(request: web.Request) -> web.StreamResponse:
            arguments = {name: request.query[name] for name in declared if name in request.query} | request.match_info
            cluster = self._cluster.with_namespace(arguments.pop("namespace", self._cluster.namespace))
            try:
                result = await asyncio.to_thread(query, cluster, **arguments)
            except NotFoundError as error:
                return _build_error(404, "notFound", str(error))
            except ApiRejectedError as error:
                return _build_error(403, "credentials" if error.code == 401 else "forbidden", str(error))
            except StoreUnavailableError as error:
                return _build_error(502, "store", str(error))
            except ClientError as error:
                return _build_error(502, "cluster", str(error))
            return web.Response(
                text=adapt_commands(msgspec.json.encode(result).decode()), content_type="application/json"
            )

        return handle


def _is_equal(given: str, secret: str) -> bool:
    return secrets.compare_digest(given.encode(errors="replace"), secret.encode())


def _build_error(status: int, kind: str, message: str) -> web.Response:
    return web.json_response({"kind": kind, "message": adapt_commands(message)}, status=status)


def _make_file_handler(file: Path) -> Handler:
    content = adapt_commands(file.read_text(encoding="utf-8")).encode()

    async def handle(_request: web.Request) -> web.StreamResponse:
        return web.Response(body=content, content_type=CONTENT_TYPES[file.suffix], charset="utf-8")

    return handle


async def _add_security_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(SECURITY_HEADERS)


async def start_server(dashboard: Dashboard, port: int) -> tuple[web.AppRunner, str]:
    """Listen on the loopback address and return the runner and the base URL.

    Port 0 selects a free port. Raises ClientError.
    """
    runner = web.AppRunner(dashboard.build_app(), access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, LOOPBACK_HOSTS[0], port).start()
    except OSError as error:
        await runner.cleanup()
        raise ClientError(f"port {port} cannot be used ({error.strerror}); choose another --port or omit it") from error
    return runner, f"http://{LOOPBACK_HOSTS[0]}:{runner.addresses[0][1]}"
