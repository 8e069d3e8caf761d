"""Measure the cost of many agents on one operator and update docs/benchmarks.md.

Usage: `make bench NAME=scale [ARGS=agents]` (default 10,000). Fake agents connect over TLS on loopback to the
real agent server, authenticator, reconcile loops and planner. There is no API server.
"""

import asyncio
import multiprocessing
import os
import random
import re
import ssl
import statistics
import struct
import sys
import time
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar, cast
from unittest.mock import Mock

import msgspec
import uvloop

from ciuic_agent.operator_client import compute_report_interval
from ciuic_api.names import LABEL_WATCHDOG
from ciuic_api.status.job import JobStatus
from ciuic_api.wire import messages
from ciuic_operator import planner
from ciuic_operator.controller.accepted_specs import AcceptedSpecs
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.observe import Observation, Observer
from ciuic_operator.controller.reconcile import Reconciler
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import World
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.process import tune_garbage_collector
from ciuic_operator.runtime.agent_server import certificates
from ciuic_operator.runtime.agent_server.auth import POD_UID, Authenticator, Extra
from ciuic_operator.runtime.agent_server.server import AgentServer
from ciuic_operator.runtime.kube.informer import Store
from ciuic_operator.runtime.kube.objects import POD_INDEXES, PodRecord
from ciuic_operator.runtime.tenant_limits import TenantLimits
from tests.support import benchmark_report, builders
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.kube_objects import job_body, pod_token

T = TypeVar("T")
PODS = 10
"""The number of pods per job."""
CLIENTS = 2
"""The number of processes that run fake agents."""
MAX_CONCURRENT_CONNECTS = 32
RESYNC_SECONDS = 5.0
"""The interval between reconciles of a healthy job."""
MEASURED_SECONDS = 30.0
FAILURES = 100
"""The number of failures injected during the measurement, each in a different job."""
PING, PING_SECONDS = b"\x89\x80\0\0\0\0", 10.0
"""Like a real agent, a simulated one sends this empty WebSocket frame while it sends nothing else."""
TARGET_CORES, TARGET_P99_SECONDS = 0.4, 0.5
"""The targets for 10,000 agents: the operator's CPU usage, and the time from a failure report to the restart directive."""
ROUTINE_INTERVAL = re.compile(rb'"routine_interval_seconds":([\d.]+)')


def name_of(number: int) -> tuple[str, str]:
    """Return the job name and pod name of an agent."""
    job, slot = f"job{number // PODS}", number % PODS
    return job, f"{job}-{slot}-{slot}"


# ---- the agents


def frame(report: messages.Report, sequence: int) -> bytes:
    """Encode a report as a client WebSocket frame with an all-zero mask."""
    text = messages.encode(msgspec.structs.replace(report, sequence=sequence))
    return struct.pack("!BBH4x", 0x82, 0x80 | 126, len(text)) + text


@dataclass(eq=False)
class FakeAgent(asyncio.Protocol):
    number: int
    answers: list[float]
    """Seconds from each report to the directive that answers it."""
    recoveries: list[float]
    """Seconds from the report of a failure to the directive of the next attempt."""
    transport: Any = field(init=False)
    upgraded: asyncio.Event = field(default_factory=asyncio.Event)
    sequence: int = 0
    sent_at: float = 0.0
    answer_seconds: float = 0.0
    routine_interval_seconds: float = messages.REPORT_INTERVAL_SECONDS
    failed_at: float = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        job, pod = name_of(self.number)
        headers = {
            "Host": "127.0.0.1",
            "Upgrade": "websocket",
            "Connection": "Upgrade",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
            "Authorization": f"Bearer {pod_token(pod, signature=pod)}",
            messages.HEADER_NAMESPACE: "team",
            messages.HEADER_JOB: job,
            messages.HEADER_JOB_UID: job,
        }
        lines = [f"GET {messages.PATH} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        self.transport.write("\r\n".join([*lines, "", ""]).encode())

    def data_received(self, data: bytes) -> None:
        now = time.monotonic()
        if match := ROUTINE_INTERVAL.search(data):
            self.routine_interval_seconds = float(match[1])
        if not self.upgraded.is_set():
            assert data.startswith(b"HTTP/1.1 101"), data[:200]
            self.upgraded.set()
        elif self.failed_at and b'"attempt":2,"run":false' in data:
            self.recoveries.append(now - self.failed_at)
            self.failed_at = 0.0
        elif self.sent_at:
            self.answer_seconds = now - self.sent_at
            self.answers.append(self.answer_seconds)
            self.sent_at = 0.0

    async def report(self) -> None:
        """Send heartbeats at the same intervals as a real agent."""
        await asyncio.sleep(random.random() * messages.REPORT_INTERVAL_SECONDS)
        slot = self.number % PODS
        report = builders.training_report(slot)
        while True:
            if not self.failed_at:
                self.sequence += 1
                expects_answer = slot == 0 or self.routine_interval_seconds < messages.MAX_REPORT_INTERVAL_SECONDS
                self.sent_at = time.monotonic() if expects_answer else 0.0
                self.transport.write(frame(report, self.sequence))
            pause = compute_report_interval(report, self.routine_interval_seconds, self.answer_seconds)
            await asyncio.sleep(pause)
            if self.sent_at:
                await asyncio.sleep(messages.MAX_REPORT_INTERVAL_SECONDS - pause)

    def fail(self) -> None:
        self.sequence += 1
        self.failed_at, self.sent_at = time.monotonic(), 0.0
        self.transport.write(frame(builders.exited_report(self.number % PODS, -9), self.sequence))


async def run_agents(numbers: range, port: int, authority: bytes, pipe: Connection) -> None:
    """Connect the agents, wait for the start signal on the pipe, and send back the measured latencies."""
    context = ssl.create_default_context(cadata=authority.decode())
    answers: list[float] = []
    recoveries: list[float] = []
    agents = [FakeAgent(number, answers, recoveries) for number in numbers]
    free = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)
    loop = asyncio.get_running_loop()

    async def connect(agent: FakeAgent) -> None:
        async with free:
            await loop.create_connection(lambda: agent, "127.0.0.1", port, ssl=context, ssl_handshake_timeout=300)
            await agent.upgraded.wait()

    connections = asyncio.gather(*(connect(agent) for agent in agents))
    while not connections.done():
        await asyncio.wait([connections], timeout=PING_SECONDS)
        for agent in agents:
            if agent.upgraded.is_set():
                agent.transport.write(PING)
    connections.result()
    await asyncio.sleep(1)  # The answers to the last pings are not part of the measurement.
    reports = [asyncio.create_task(agent.report()) for agent in agents]
    pipe.send("connected")
    await asyncio.to_thread(pipe.recv)
    answers.clear()
    reports_before = sum(agent.sequence for agent in agents)
    # The last pods of different jobs: each fails once.
    failing = [agent for agent in agents if agent.number % PODS == PODS - 1][: FAILURES // CLIENTS]
    for agent in failing:
        agent.fail()
        await asyncio.sleep(MEASURED_SECONDS / len(failing))
    for task in reports:
        task.cancel()
    # A failure that was never answered counts with its age, so that it cannot improve the result by being left out.
    recoveries += [time.monotonic() - agent.failed_at for agent in agents if agent.failed_at]
    pipe.send((answers, recoveries, sum(agent.sequence for agent in agents) - reports_before))
    pipe.recv()


def client(numbers: range, port: int, authority: bytes, pipe: Connection) -> None:
    run(run_agents(numbers, port, authority, pipe))


# ---- the operator


class UnsavedSpecs:
    """Replaces the records of accepted specs, which are written only once for each job."""

    async def assign_class(self, uid: str) -> None:
        pass

    async def load(self, uid: str) -> None:
        pass

    async def check_update(self, parsed: object) -> bool:
        return True

    async def save(self, parsed: object, plan: Plan) -> Plan:
        return plan


class Operator:
    """The real agent server, authenticator, reconcile loops and planner. Statuses are kept in memory."""

    def __init__(self, agents: int) -> None:
        names = [name_of(number) for number in range(agents)]
        self.statuses: dict[str, JobStatus] = {job: builders.status() for job, _ in names}
        self.jobs = JobCache()
        self.pods: Store[PodRecord] = Store(POD_INDEXES, lambda before, after: None)
        for number, (job, name) in enumerate(names):
            pod = builders.pod(number % PODS, name=name, uid=name)
            self.pods.update_from_response(
                PodRecord(uid=name, version=1, namespace="team", job=job, owner=job, pod=pod)
            )
        self.limits_reached: Counter[str] = Counter()
        limits = TenantLimits(lambda namespace, seconds: self.limits_reached.update(["CPU budget"]))
        self.reconciler = Reconciler(
            limits=limits,
            jobs=self.jobs,
            observe=cast(Observer, self.observe),
            plan=planner.plan,
            execute=cast(Executor, self.execute),
            specs=cast(AcceptedSpecs, UnsavedSpecs()),
            metrics=Metrics(),
            read_job=Mock(),
            forget=Mock(),
        )
        parts = {"spec": builders.spec(PODS).to_json(), "status": builders.status(next_incarnation=PODS).to_json()}
        for job in self.statuses:
            body = job_body(job, name=job, meta={"labels": {LABEL_WATCHDOG: "true"}}) | parts
            self.reconciler.on_job_updated(body)
        authenticator = Authenticator(
            review=self.review,
            find_pod=self.pods.get,
            find_job=self.jobs.find_job,
            slot_pods=lambda job, slot: self.pods.by_index("slot", (job.namespace, job.name, slot)),
        )
        self.server = AgentServer(
            limits=limits,
            on_drop=lambda limit: self.limits_reached.update([f"listener {limit}"]),
            admit=authenticator.admit,
            check=authenticator.check,
            is_leader=lambda: True,
            on_change=self.reconciler.wake,
            on_rejection=lambda code: print(f"refused: {code}"),
        )

    async def review(self, token: str, audience: str) -> Extra:
        # Simulated agents put their pod UID in place of the signature.
        return {POD_UID: (token.rpartition(".")[2],)}

    async def observe(self, uid: str) -> Observation:
        parsed = self.jobs.get(uid)
        assert parsed is not None and not parsed.job.problems
        pods = tuple(record.pod for record in self.pods.by_index("job", ("team", uid)))
        job = replace(parsed.job, status=self.statuses[uid])
        return Observation(
            world=World(now=datetime.now(UTC), job=job, pods=pods, agents=self.server.agents(uid)), parsed=parsed
        )

    async def execute(self, world: World, version: str, plan: Plan) -> float:
        self.statuses[world.job.uid] = plan.status
        self.server.publish(world.job.uid, plan.directives)
        return RESYNC_SECONDS


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


async def measure(agents: int) -> str:
    operator = Operator(agents)
    tune_garbage_collector()
    empty = resident_bytes()
    authority = certificates.make_authority(datetime.now(UTC))
    server = certificates.issue_server_certificate(authority, "127.0.0.1", datetime.now(UTC))
    port = await operator.server.start(0, certificates.server_context(server), "127.0.0.1")
    context, pipes = multiprocessing.get_context("spawn"), []
    for number in range(CLIENTS):
        parent_end, child_end = context.Pipe()
        numbers = range(agents * number // CLIENTS, agents * (number + 1) // CLIENTS)
        arguments = (numbers, port, authority.certificate_pem, child_end)
        context.Process(target=client, args=arguments, daemon=True).start()
        pipes.append(parent_end)

    async def receive(pipe: Connection) -> Any:
        return await asyncio.to_thread(pipe.recv)

    started_at = time.monotonic()
    await asyncio.gather(*map(receive, pipes))
    connecting = time.monotonic() - started_at
    used, started_at = time.process_time(), time.monotonic()
    for pipe in pipes:
        pipe.send("measure")
    figures = await asyncio.gather(*map(receive, pipes))
    share = (time.process_time() - used) / (time.monotonic() - started_at)
    memory = (resident_bytes() - empty) / agents
    for pipe in pipes:
        pipe.send("end")
    await operator.reconciler.stop(0)
    await operator.server.stop()
    answers, recoveries = ([seconds for result in figures for seconds in result[part]] for part in (0, 1))
    print(f"{agents} agents connected in {connecting:.0f} s")
    reports = sum(result[2] for result in figures)
    return section(agents, share, memory, reports, answers, recoveries, operator.limits_reached)


def section(
    agents: int,
    share: float,
    memory: float,
    reports: int,
    answers: list[float],
    recoveries: list[float],
    limits: Counter[str],
) -> str:
    load = f"{os.getloadavg()[0]:.0f}"
    microseconds_per_report = 1e6 * share * MEASURED_SECONDS / reports
    rows = [
        ("operator CPU", f"{100 * share:.0f} % of a core, {microseconds_per_report:.0f} µs per report"),
        ("reports received", f"{reports / MEASURED_SECONDS:.0f} per second"),
        ("memory", f"{memory / 1024:.0f} KiB per agent"),
        ("heartbeat round trip", _percentiles(answers)),
        ("failure report to restart directive", _percentiles(recoveries)),
        (
            "budgets and limits reached",
            ", ".join(f"{name} ({count} times)" for name, count in limits.items()) or "none",
        ),
    ]
    table = "\n".join(f"| {description} | {figure} |" for description, figure in rows)
    return f"""## Many agents on one operator

Measured with `make bench NAME=scale ARGS={agents}` on {datetime.now(UTC):%Y-%m-%d},
commit {get_commit()}, on {describe_machine()}.
The load average was {load}. On the same machine, {CLIENTS} processes simulate {agents} agents of {agents // PODS} jobs
that send heartbeats over TLS. The agent server, authenticator, reconcile loops and planner are real.
There is no API server, so the cost of writing statuses and of recording curves for the dashboard is not included.
The measurement begins with the first report of every agent, as after an operator restart. See
[the design](design/control-loop.md#a-reconcile-pass) for how heartbeats are paced.

| measurement | result |
| --- | --- |
{table}

{describe_targets(share, recoveries)}
"""


def describe_targets(share: float, recoveries: list[float]) -> str:
    cpu = "meets" if share <= TARGET_CORES else "misses"
    latency = "meets" if statistics.quantiles(recoveries, n=100)[98] <= TARGET_P99_SECONDS else "misses"
    return (
        f"This {cpu} the target of {100 * TARGET_CORES:.0f} % of a core,"
        f" and {latency} the target of {TARGET_P99_SECONDS} s at p99 for the restart directive."
    )


def _percentiles(seconds: list[float]) -> str:
    cuts = statistics.quantiles(seconds, n=100)
    return f"p50 {1000 * cuts[49]:.1f} ms, p99 {1000 * cuts[98]:.1f} ms"


def run(task: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop, as the operator does."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(task)


def main() -> None:
    markdown = run(measure(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000))
    benchmark_report.write(markdown)
    print(markdown)
