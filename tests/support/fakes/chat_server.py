"""A fake chat webhook server that records requests and sends scripted replies."""

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web


@dataclass(frozen=True)
class Reply:
    status: int = 200
    body: str = '{"errcode":0,"errmsg":"ok","code":0,"ok":true}'
    headers: dict[str, str] = field(default_factory=dict)
    hangs: bool = False
    chunked: bool = False
    unfinished: bool = False
    """Whether a chunked response is left unfinished."""


@dataclass(frozen=True)
class ReceivedRequest:
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    raw: bytes
    at_seconds: float
    """The arrival time on the monotonic clock."""

    @property
    def body(self) -> Any:
        return json.loads(self.raw)


@dataclass
class ChatServer:
    url: str = ""
    """The server's base URL."""
    replies: list[Reply] = field(default_factory=list)
    """These replies are sent in order. Later requests succeed."""
    requests: list[ReceivedRequest] = field(default_factory=list)
    _hanging: asyncio.Event = field(default_factory=asyncio.Event)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        at = time.monotonic()
        raw = await request.read()
        self.requests.append(ReceivedRequest(request.path, dict(request.query), dict(request.headers), raw, at))
        reply = self.replies.pop(0) if self.replies else Reply()
        if reply.hangs:
            await self._hanging.wait()
        if reply.chunked:
            streamed = web.StreamResponse(status=reply.status, headers=reply.headers)
            await streamed.prepare(request)
            for start in range(0, len(reply.body), 12):
                await streamed.write(reply.body[start : start + 12].encode())
                await asyncio.sleep(0.02)
            if reply.unfinished:
                await self._hanging.wait()
            return streamed
        return web.Response(status=reply.status, text=reply.body, headers=reply.headers)

    def release(self) -> None:
        self._hanging.set()


@asynccontextmanager
async def chat_server(*replies: Reply, host: str = "127.0.0.1", port: int = 0) -> AsyncIterator[ChatServer]:
    server = ChatServer(replies=list(replies))
    app = web.Application()
    app.router.add_post("/{path:.*}", server.answer)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port).start()
        server.url = f"http://{host}:{runner.addresses[0][1]}"
        yield server
    finally:
        server.release()
        await runner.cleanup()


@contextmanager
def chat_server_in_thread(*replies: Reply, host: str = "127.0.0.1") -> Iterator[ChatServer]:
    """Run the chat server in a thread for synchronous tests. The operator must be able to reach `host`."""
    servers: list[ChatServer] = []
    ready = threading.Event()
    loop = asyncio.new_event_loop()
    finished = asyncio.Event()

    async def serve() -> None:
        async with chat_server(*replies, host=host) as server:
            servers.append(server)
            ready.set()
            await finished.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),), daemon=True)
    thread.start()
    assert ready.wait(10), f"no chat server at {host}"
    try:
        yield servers[0]
    finally:
        loop.call_soon_threadsafe(finished.set)
        thread.join(10)
        loop.close()
