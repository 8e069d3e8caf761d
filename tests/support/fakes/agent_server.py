"""A fake agent server that records reports and sends the directives that a test sets."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web
from msgspec.structs import replace

from ciuic_api.wire import messages
from ciuic_api.wire.messages import Directive, Report
from tools.processes.waiting import GUARD_SECONDS, eventually


@dataclass
class FakeAgentServer:
    port: int
    reports: dict[int, list[Report]] = field(default_factory=dict)
    """Received reports by incarnation, oldest first."""
    directives: dict[int, Directive] = field(default_factory=dict)
    """The current directive by incarnation. It is sent when it changes and in reply to each report."""
    connections: int = 0
    """The total number of accepted connections."""
    refusal: str = ""
    """If set, connections are rejected with this message."""
    headers: list[dict[str, str]] = field(default_factory=list)
    _sockets: dict[int, web.WebSocketResponse] = field(default_factory=dict)
    _runner: web.AppRunner | None = None

    @property
    def url(self) -> str:
        return f"ws://127.0.0.1:{self.port}{messages.PATH}"

    async def start(self) -> None:
        app = web.Application()
        app.router.add_get(messages.PATH, self._serve)
        self._runner = web.AppRunner(app, handle_signals=False, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self.port).start()

    async def stop(self) -> None:
        self.abort_connections()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    def abort_connections(self) -> None:
        """Abort all connections without a closing handshake."""
        for socket in self._sockets.values():
            transport = socket._req.transport if socket._req is not None else None
            if transport is not None:
                transport.abort()
        self._sockets.clear()

    async def send_directive(self, incarnation: int, directive: Directive) -> None:
        self.directives[incarnation] = directive = replace(directive, token=directive.token or "token")
        if directive.run:  # Like the operator, tell the pod where the newest pod of each slot listens.
            reports = {other.slot: self.newest(number) for number, other in sorted(self.directives.items())}
            by_slot = (reports.get(slot) for slot in range(max(reports) + 1))
            listeners = tuple(report.listener if report else None for report in by_slot)
            self.directives[incarnation] = directive = replace(directive, listeners=listeners)
        socket = self._sockets.get(incarnation)
        if socket is not None and not socket.closed:
            await socket.send_bytes(messages.encode(directive))

    def newest(self, incarnation: int) -> Report | None:
        return self.reports[incarnation][-1] if self.reports.get(incarnation) else None

    async def wait_for_report(
        self, incarnation: int, description: str, condition: Callable[[Report], object], seconds: float = GUARD_SECONDS
    ) -> Report:
        """Wait until an agent's latest report satisfies the condition and return it."""

        def find_match() -> Report | None:
            report = self.newest(incarnation)
            return report if report is not None and condition(report) else None

        try:
            result = await eventually(description, find_match, seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}; newest report: {self.newest(incarnation)}") from None
        assert result is not None
        return result

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if self.refusal:
            return web.Response(status=403, text=self.refusal)
        self.connections += 1
        self.headers.append(dict(request.headers))
        socket = web.WebSocketResponse(max_msg_size=messages.MAX_REPORT_BYTES, compress=False)
        await socket.prepare(request)
        try:
            async for message in socket:
                if message.type is not aiohttp.WSMsgType.BINARY:
                    break
                report = messages.decode_report(message.data)
                self._sockets[report.incarnation] = socket
                self.reports.setdefault(report.incarnation, []).append(report)
                directive = self.directives.get(report.incarnation)
                if directive is not None:
                    await socket.send_bytes(messages.encode(directive))
        except (ConnectionError, asyncio.IncompleteReadError):
            pass  # The agent exited, or the test aborted the connection.
        return socket
