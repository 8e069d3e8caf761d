"""This WebSocket server receives reports from agents and sends directives to them.

It stores only the latest report and directive of each pod. Both contain the complete state, so lost, repeated or late
messages are harmless, and agents restore the server's state after an operator restart.

A connection is not read while its namespace sends more bytes than its limit allows.
"""

import asyncio
import logging
import math
import re
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus

import aiohttp
import msgspec
from aiohttp import web

from ciuic_api.aio.listener import Connection, Limits, Listener
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import spawn
from ciuic_api.wire import messages, pacing
from ciuic_api.wire.limits import UnknownMessageError
from ciuic_api.wire.messages import Directive, Report
from ciuic_operator.connections.tenant_limits import PodLimit, RateLimit, TenantLimits
from ciuic_operator.model.contact import Contact
from ciuic_operator.model.world import Agent

from .auth import Claim, Peer, Refused, Replaced

log = logging.getLogger(__name__)

CLOSE_SECONDS = 2.0
MAX_LOGGED_REJECTIONS = 4096
ROUTINE_REJECTIONS = frozenset({"gone-job", "gone-pod", "replaced-pod"})
"""These rejections occur in normal operation, because an agent keeps reconnecting until its pod has terminated."""
ROUTINE_REPORTS_PER_SECOND = 2000
"""Agents are asked to slow down their routine reports, as far as they may, to keep the total below this rate."""
QUIET_STEP_SECONDS = 5.0
AGENTS_PER_QUIET_STEP = 1500
"""The time between keepalives grows by one step for this many agents."""
SPEED_CHECK_SECONDS = 3.0
"""A quiet job is planned this long after a rank's speed has changed, so that noisy measurements cause few passes."""
MIN_COUNTED_BYTES = 2048
"""For the rate limit, a smaller frame counts as this size."""
REPAIR_FACTOR = 32
"""A report that exceeds the limits of its fields takes this many times as long to decode, and counts accordingly."""
FRAME_HEADER_BYTES = 14
FREE_RECONNECT_SECONDS = 5.0
"""A pod that connects more often than this uses up the rate of its source address, like an anonymous client."""
NAMESPACE_BUDGET_BYTES = 256 * 1024**2
"""The memory that the latest reports of one namespace may use in total."""

NOT_LEADER = "the operator cannot renew its Lease; reconnect later"

CLOSE_MALFORMED = 4000
CLOSE_REPLACED_CONNECTION = 4001
CLOSE_REFUSED = 4003
"""These application-defined WebSocket close codes are sent with a readable reason."""
_REPORT_TYPES = (aiohttp.WSMsgType.BINARY, aiohttp.WSMsgType.TEXT)
_OPEN_TYPES = (*_REPORT_TYPES, aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG)


@dataclass(slots=True)
class _ReceivedReport:
    """This holds the latest report from one pod's agent and when it arrived."""

    peer: Peer
    contact: Contact
    memory_bytes: int


@dataclass(eq=False, slots=True)
class _Connection:
    peer: Peer
    socket: web.WebSocketResponse
    send_requested: asyncio.Event = field(default_factory=asyncio.Event)
    """Setting this event sends a changed directive to the agent."""
    paused_handler: asyncio.Task[object] | None = None
    """The task that reads this connection, while it waits for its namespace's rate limit."""


@dataclass(frozen=True)
class _PublishedDirective:
    planned: Directive
    intervals: tuple[float, float]
    encoded: bytes


def compute_intervals(agents: int) -> tuple[float, float]:
    """Return the seconds between routine reports and between keepalives. Steps keep directives from changing often."""
    routine_seconds = max(messages.REPORT_INTERVAL_SECONDS, math.ceil(agents / ROUTINE_REPORTS_PER_SECOND))
    quiet_seconds = QUIET_STEP_SECONDS * (1 + agents // AGENTS_PER_QUIET_STEP)
    return min(routine_seconds, messages.MAX_REPORT_INTERVAL_SECONDS), min(quiet_seconds, pacing.MAX_QUIET_SECONDS)


def _estimate_memory_bytes(data: bytes) -> int:
    """Estimate the size of a JSON message after decoding, when each value and each object has a fixed overhead."""
    return len(data) + 32 * data.count(b",") + 96 * data.count(b"{")


def _read_claim(request: web.BaseRequest) -> Claim:
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    attempt = request.headers.get(messages.HEADER_ATTEMPT, "")
    return Claim(
        namespace=request.headers.get(messages.HEADER_NAMESPACE, ""),
        job=request.headers.get(messages.HEADER_JOB, ""),
        job_uid=request.headers.get(messages.HEADER_JOB_UID, ""),
        token=token.strip() if scheme.lower() == "bearer" else "",
        remote=request.remote or "unknown",
        attempt=int(attempt) if re.fullmatch(r"[0-9]{1,18}", attempt) else 0,
    )


def _build_frame_error(error: object, peer: Peer) -> Refused:
    """Describe why the WebSocket library rejected a frame and closed the connection."""
    if isinstance(error, aiohttp.WebSocketError) and error.code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG:
        return Refused(400, "oversize", f"the report exceeds {messages.MAX_REPORT_BYTES} bytes", str(peer))
    return Refused(400, "malformed", f"invalid WebSocket frame: {error}", str(peer))


@dataclass(kw_only=True, eq=False, repr=False)
class AgentServer:
    """Holds the connection, the latest report and the latest directive of each agent."""

    admit: Callable[[Claim], Awaitable[Peer]]
    """This callback verifies the identity of a new connection, or raises Refused."""
    check: Callable[[Peer], None]
    """This callback raises Refused if an agent's pod has been deleted or replaced."""
    is_leader: Callable[[], bool]
    """This callback returns whether the operator is the leader. Only the leader sends directives."""
    on_change: Callable[[str, bool], None]
    """This callback receives the UID of a job that needs a reconcile, and whether that is urgent."""
    on_rejection: Callable[[str], None]
    """This callback receives the reason code of each rejected connection or report, for metrics."""
    limits: TenantLimits
    on_metrics: Callable[[str, Report], None] = lambda job_uid, report: None
    """This callback receives a job's UID and each report that has training metrics, which only one pod sends."""
    on_drop: Callable[[str], None] = lambda limit: None
    on_exit: Callable[[Claim], Awaitable[bool]] | None = None
    """This callback records that an agent exits, and returns whether its pod has sidecars. It raises Refused."""

    def __post_init__(self) -> None:
        self._reports: dict[str, dict[str, _ReceivedReport]] = {}
        self._namespace_bytes: Counter[str] = Counter()
        self._directives: dict[str, dict[str, _PublishedDirective]] = {}
        self._connections: dict[str, _Connection] = {}
        self._rejections = OnceLogger(log, MAX_LOGGED_REJECTIONS)
        self._closing: set[asyncio.Task[bool]] = set()
        self._connected_at: dict[str, float] = {}
        self._speed_checks: set[str] = set()
        self._listener = Listener(
            {("GET", messages.PATH): self._serve, ("DELETE", messages.PATH): self._serve}, Limits(), self.on_drop
        )
        self._is_paused = False
        self.started_at: float | None = None

    # ---- reports and directives

    def agents(self, job_uid: str) -> dict[str, Agent]:
        """Return the latest report and connection state of each of the job's agents, keyed by pod UID."""
        now = time.monotonic()
        return {
            uid: received.contact.describe(uid, now, connected=uid in self._connections)
            for uid, received in self._reports.get(job_uid, {}).items()
        }

    def publish(self, job_uid: str, directives: Mapping[str, Directive]) -> None:
        """Replace all of a job's directives, keyed by pod UID, and send the changed ones to their agents immediately.

        The executor calls this in each pass, after it has persisted the status. An agent that is not connected gets its
        directive in reply to its next report.
        """
        before = self._directives.get(job_uid, {})
        after: dict[str, _PublishedDirective] = {}
        intervals = compute_intervals(self.connected)
        now = time.monotonic()
        for uid, received in self._reports.get(job_uid, {}).items():
            if uid not in directives or not directives[uid].idle_limit_seconds:
                received.contact.end_quiet(now)
        for uid, directive in directives.items():
            previous = before.get(uid)
            if previous is not None and previous.planned == directive and previous.intervals == intervals:
                after[uid] = previous
                continue
            routine_seconds, quiet_seconds = intervals
            if not directive.idle_limit_seconds:
                quiet_seconds = 0.0
            paced = msgspec.structs.replace(
                directive, routine_interval_seconds=routine_seconds, quiet_seconds=quiet_seconds
            )
            after[uid] = _PublishedDirective(directive, intervals, messages.encode(paced))
            if uid in self._connections:
                self._connections[uid].send_requested.set()
        self._directives[job_uid] = after

    def forget_job(self, job_uid: str) -> None:
        self._directives.pop(job_uid, None)
        for uid in list(self._reports.get(job_uid, {})):
            self._drop_report(job_uid, uid)
            self._disconnect(uid, "the job no longer exists")

    def forget_pod(self, job_uid: str, pod_uid: str) -> None:
        self._drop_report(job_uid, pod_uid)
        self._directives.get(job_uid, {}).pop(pod_uid, None)
        self._connected_at.pop(pod_uid, None)
        self._disconnect(pod_uid, "the pod no longer exists")

    def _drop_report(self, job_uid: str, pod_uid: str) -> None:
        """Delete a pod's report and return its memory to the namespace's budget."""
        received = self._reports.get(job_uid, {}).pop(pod_uid, None)
        if received is None:
            return
        self._namespace_bytes -= Counter({received.peer.namespace: received.memory_bytes})
        if not self._reports[job_uid]:
            del self._reports[job_uid]

    def _reserve_memory(self, peer: Peer, additional_bytes: int) -> None:
        """Charge memory to the peer's namespace, or raise Refused if that would exceed the budget."""
        if self._namespace_bytes[peer.namespace] + additional_bytes > NAMESPACE_BUDGET_BYTES:
            message = f"reports from namespace {peer.namespace} exceed {NAMESPACE_BUDGET_BYTES // 1024**2} MiB"
            raise Refused(429, "over-budget", message, str(peer))
        self._namespace_bytes[peer.namespace] += additional_bytes

    @property
    def connected(self) -> int:
        return len(self._connections)

    def uptime_seconds(self) -> float:
        return 0.0 if self.started_at is None else time.monotonic() - self.started_at

    # ---- the server

    async def start(self, port: int, context: ssl.SSLContext | None, host: str | None = None) -> int:
        """Start accepting agent connections and return the port. Port 0 selects a free port."""
        bound_port = self._listener.start(port, host, context)
        self.started_at = time.monotonic()
        return bound_port

    def set_paused(self, is_paused: bool) -> None:
        """While paused, agents are disconnected and refused.

        Afterward, the server is in the same state as after a restart.
        """
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            self.started_at = None if is_paused else time.monotonic()
        if is_paused:
            for pod_uid in list(self._connections):
                self._disconnect(pod_uid, NOT_LEADER)
            for job_uid in [*self._reports, *self._directives]:
                self.forget_job(job_uid)

    async def stop(self) -> None:
        for connection in list(self._connections.values()):
            self._close(connection, aiohttp.WSCloseCode.GOING_AWAY, "the operator is shutting down; reconnect later")
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLOSE_SECONDS + 1)
        await self._listener.stop(CLOSE_SECONDS)

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """Authenticate an agent, and serve its WebSocket until it closes.

        With DELETE, an agent announces its exit instead. The listener calls this for each request. The directives in
        reply come from `publish`.
        """
        if self._is_paused:
            return web.Response(status=503, text=NOT_LEADER)
        claim = _read_claim(request)
        try:
            if request.method == "DELETE" and self.on_exit is not None:
                has_sidecars = await self.on_exit(claim)
                return web.Response(status=HTTPStatus.ACCEPTED if has_sidecars else HTTPStatus.NO_CONTENT)
            peer = await self.admit(claim)
        except Refused as refusal:
            self._record_rejection(refusal)
            headers = {messages.HEADER_REPLACED: "true"} if isinstance(refusal, Replaced) else {}
            return web.Response(status=refusal.status, text=str(refusal), headers=headers)

        socket = web.WebSocketResponse(
            timeout=CLOSE_SECONDS, max_msg_size=messages.MAX_REPORT_BYTES, compress=False, autoping=False
        )
        if not socket.can_prepare(request).ok:
            return web.Response(status=400, text="this endpoint requires a WebSocket connection")
        stream = Connection.of(request)
        now = time.monotonic()
        is_rare = now - self._connected_at.get(peer.pod_uid, -math.inf) >= FREE_RECONNECT_SECONDS
        if not stream.trust(peer.namespace, refunds_rate=is_rare):
            return web.Response(status=429, text=f"namespace {peer.namespace} has too many connections")
        self._connected_at[peer.pod_uid] = now
        await socket.prepare(request)

        connection = _Connection(peer, socket)
        self._register_connection(connection)
        sender = spawn(self._send_changes(connection), name=f"directives to {peer}")
        try:
            await self._receive_reports(connection, stream)
        finally:
            sender.cancel()
            self._unregister_connection(connection)
        return socket

    def _register_connection(self, connection: _Connection) -> None:
        """Register a pod's new connection and close its previous one, which is usually already dead."""
        uid = connection.peer.pod_uid
        previous = self._connections.get(uid)
        self._connections[uid] = connection
        if previous is not None:
            self._close(previous, CLOSE_REPLACED_CONNECTION, "replaced by a newer connection from the same pod")
        # The planner sees an agent only after its first report.
        if self._find_report(connection.peer) is not None:
            self.on_change(connection.peer.job_uid, False)

    def _unregister_connection(self, connection: _Connection) -> None:
        """Record that a connection has ended, unless a newer one has replaced it."""
        peer = connection.peer
        if self._connections.get(peer.pod_uid) is not connection:
            return
        del self._connections[peer.pod_uid]
        if (received := self._find_report(peer)) is not None:
            received.contact.record_disconnect(time.monotonic())
        self.on_change(peer.job_uid, False)

    async def _receive_reports(self, connection: _Connection, stream: Connection) -> None:
        """Read messages within the rate limits until the connection ends.

        Each report is answered with the latest directive.
        """
        socket = connection.socket
        peer = connection.peer
        rate = self.limits[peer.namespace].report_bytes
        own_rate = PodLimit(rate)
        while True:
            message = await socket.receive()
            if message.type is aiohttp.WSMsgType.ERROR:
                self._record_rejection(_build_frame_error(message.data, peer))
            if message.type not in _OPEN_TYPES:
                return
            if own_rate.delay_seconds() or rate.must_wait:
                connection.paused_handler = asyncio.current_task()
                await own_rate.wait()
                await rate.wait()
                connection.paused_handler = None
            if self._connections.get(peer.pod_uid) is not connection:
                return
            data = message.data.encode() if isinstance(message.data, str) else message.data
            stream.release_bytes(len(data) + FRAME_HEADER_BYTES)
            for bucket in (rate, own_rate):
                bucket.consume(max(len(data), MIN_COUNTED_BYTES))
            if message.type in _REPORT_TYPES:
                if refusal := self._handle_report(peer, data, rate):
                    await self._reject(connection, refusal)
                    return
                await self._send_directive(connection)
            elif message.type is aiohttp.WSMsgType.PING:  # The library would answer any number of them for free.
                await socket.pong(data)
            if stream.buffered_bytes:
                await asyncio.sleep(0)  # `receive` does not yield while messages are queued.

    def _handle_report(self, peer: Peer, data: bytes, rate: RateLimit) -> Refused | None:
        """Decode and store a report. Return a refusal if the connection must be closed."""
        try:
            report = messages.decode_report(data, on_repair=lambda: rate.consume(REPAIR_FACTOR * len(data)))
            self._store_report(peer, report, _estimate_memory_bytes(data))
        except UnknownMessageError as error:
            self._record_rejection(Refused(400, "unknown-message", f"skipped a message: {error}", str(peer)))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return Refused(400, "malformed", f"invalid report: {error}", str(peer))
        except Refused as refusal:
            return refusal
        return None

    def _store_report(self, peer: Peer, report: Report, memory_bytes: int) -> None:
        """Keep a report as its pod's latest, and wake the job's reconcile loop if it has news. Raises Refused."""
        self.check(peer)
        # Agents report their original incarnation, which is in the pod name. The label changes when a spare is
        # promoted.
        if not peer.pod_name.endswith(f"-{report.incarnation}"):
            message = f"the report has incarnation {report.incarnation}, which does not match pod {peer}"
            raise Refused(403, "wrong-incarnation", message, str(peer))

        now = time.monotonic()
        before = None
        received = self._find_report(peer)
        if received is None:
            received = _ReceivedReport(peer, Contact.begin(report, now), memory_bytes=0)
        else:
            before = received.contact.report
            if before.boot == report.boot and report.sequence <= before.sequence:
                return
        self._reserve_memory(peer, memory_bytes - received.memory_bytes)
        received.memory_bytes = memory_bytes
        self._reports.setdefault(peer.job_uid, {})[peer.pod_uid] = received
        published = self._find_directive(peer)
        idle_limit_seconds = published.planned.idle_limit_seconds if published is not None else 0.0
        received.contact.record(report, now, may_be_quiet=idle_limit_seconds > 0)

        if report.metrics is not None or report.logged_losses:
            self.on_metrics(peer.job_uid, report)
        if before is None or pacing.needs_pass(before, report, idle_limit_seconds):
            self.on_change(peer.job_uid, not report.is_routine)
        elif idle_limit_seconds and peer.job_uid not in self._speed_checks and pacing.has_speed_changed(before, report):
            self._speed_checks.add(peer.job_uid)
            asyncio.get_running_loop().call_later(SPEED_CHECK_SECONDS, self._check_speed, peer.job_uid)

    def _find_report(self, peer: Peer) -> _ReceivedReport | None:
        return self._reports.get(peer.job_uid, {}).get(peer.pod_uid)

    def _find_directive(self, peer: Peer) -> _PublishedDirective | None:
        return self._directives.get(peer.job_uid, {}).get(peer.pod_uid)

    def _check_speed(self, job_uid: str) -> None:
        self._speed_checks.remove(job_uid)
        self.on_change(job_uid, False)

    async def _send_changes(self, connection: _Connection) -> None:
        while True:
            await connection.send_requested.wait()
            connection.send_requested.clear()
            await self._send_directive(connection)

    async def _send_directive(self, connection: _Connection) -> None:
        """Send the latest directive to an agent, if it has one."""
        peer = connection.peer
        current = self._find_directive(peer)
        if current is None or not self.is_leader():
            return
        try:
            await connection.socket.send_bytes(current.encoded)
        except (ConnectionError, aiohttp.ClientError) as error:
            log.debug("directive to %s was not sent: %s", peer, error)

    async def _reject(self, connection: _Connection, refusal: Refused) -> None:
        self._record_rejection(refusal)
        code = CLOSE_MALFORMED if refusal.status == 400 else CLOSE_REFUSED
        await connection.socket.close(code=code, message=str(refusal).encode()[:120])

    def _disconnect(self, pod_uid: str, reason: str) -> None:
        connection = self._connections.pop(pod_uid, None)
        if connection is not None:
            self._close(connection, CLOSE_REFUSED, reason)

    def _close(self, connection: _Connection, code: int, reason: str) -> None:
        """Close a connection in the background, because a dead client never completes the closing handshake."""
        if connection.paused_handler is not None:
            connection.paused_handler.cancel()  # Otherwise a pod could pile up unread reports by reconnecting.
            return
        closing = connection.socket.close(code=code, message=reason.encode()[:120])
        task = spawn(closing, name=f"closing the connection of {connection.peer}", critical=False)
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def _record_rejection(self, refusal: Refused) -> None:
        """Count a rejected connection or report, and log it once per client and reason."""
        self.on_rejection(refusal.code)
        level = logging.INFO if refusal.code in ROUTINE_REJECTIONS else logging.WARNING
        message = f"rejected agent {refusal.peer} ({refusal.code}): {refusal!s:.500}"
        self._rejections.log(message, level=level, key=(refusal.peer, refusal.code))
