"""A fake agent that follows the protocol without starting ranks."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import aiohttp

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.wire import agent_config, messages
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import AgentFailure, AgentState, Directive, GpuFault, RankState, Report
from ciuic_api.wire.preflight import Preflight

PERIOD_SECONDS = 0.2


@dataclass
class FakeAgent:
    """A fake agent for one pod, configured with the pod's CIUIC_AGENT_CONFIG and token."""

    config: AgentConfig
    token: str
    slot: int
    read_ca_bundle: Callable[[], str]
    """Returns the CA bundle of the pod, which is read for each connection."""
    directives: list[Directive] = field(default_factory=list)
    """The directives received so far, without consecutive duplicates."""
    refusals: list[str] = field(default_factory=list)
    closes: list[tuple[int | None, str]] = field(default_factory=list)
    state: AgentState = AgentState.QUIESCED
    attempt: int = 0
    step: int = 0
    exit_code: int | None = None
    failure: AgentFailure | None = None
    gpu_faults: tuple[GpuFault, ...] = ()
    sequence: int = 0
    task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            with suppress(asyncio.CancelledError):
                await self.task

    def lose_rank(self, exit_code: int = -9) -> None:
        self.state = AgentState.EXITED
        self.exit_code = exit_code
        self.failure = AgentFailure(reason="RankExit", message="killed", rank=self.slot, exit_code=exit_code)

    def report(self) -> Report:
        self.sequence += 1
        idle = self.state is AgentState.QUIESCED
        rank = RankState(rank=self.slot, phase=Phase.STEP, step=self.step, exit_code=self.exit_code)
        return Report(
            boot=f"boot-{id(self)}",
            sequence=self.sequence,
            incarnation=self.config.incarnation,
            attempt=self.attempt,
            state=self.state,
            ranks=() if idle else (rank,),
            failure=self.failure,
            gpu_faults=self.gpu_faults,
            preflight=Preflight(),
            rendezvous="127.0.0.1:29500" if self.slot == 0 else None,
            uploads_done=self.state is AgentState.EXITED,
        )

    def apply_directive(self, directive: Directive) -> None:
        if not self.directives or self.directives[-1] != directive:
            self.directives.append(directive)
        self.slot = directive.slot
        if directive.attempt > self.attempt:
            self.attempt = directive.attempt
            self.state = AgentState.QUIESCED
            self.exit_code = self.failure = None
        if directive.attempt == self.attempt and directive.run and self.state is AgentState.QUIESCED:
            self.state = AgentState.RUNNING
        if directive.attempt == self.attempt and directive.stop and self.state is AgentState.RUNNING:
            self.state = AgentState.EXITED
            self.exit_code = STOPPED_EXIT_CODE

    async def _run(self) -> None:
        headers = {
            "Authorization": f"Bearer {self.token}",
            messages.HEADER_NAMESPACE: self.config.namespace,
            messages.HEADER_JOB: self.config.job,
            messages.HEADER_JOB_UID: self.config.job_uid,
        }
        async with aiohttp.ClientSession() as session:
            while True:
                context = agent_config.create_tls_context(self.read_ca_bundle())
                try:
                    async with session.ws_connect(self.config.server_url, headers=headers, ssl=context) as socket:
                        await self._exchange_messages(socket)
                except aiohttp.WSServerHandshakeError as refusal:
                    self.refusals.append(f"{refusal.status}")
                except (aiohttp.ClientError, ConnectionError):
                    pass  # Some tests stop the operator on purpose.
                await asyncio.sleep(PERIOD_SECONDS)

    async def _exchange_messages(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while not socket.closed:
            await socket.send_bytes(messages.encode(self.report()))
            with suppress(TimeoutError):
                message = await socket.receive(timeout=PERIOD_SECONDS)
                if message.type is aiohttp.WSMsgType.BINARY:
                    self.apply_directive(messages.decode_directive(message.data))
                    await asyncio.sleep(PERIOD_SECONDS / 4)
                elif message.type is aiohttp.WSMsgType.CLOSE:
                    self.closes.append((message.data, message.extra or ""))
                    return
                else:
                    return
