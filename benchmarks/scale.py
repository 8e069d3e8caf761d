"""Measure the cost of many agents on one operator and update docs/measurements/benchmarks.md.

Usage: `make bench NAME=scale [ARGS=agents]` (default 10,000). Fake agents connect over TLS on loopback to the
real agent server, authenticator, reconcile loops and planner. There is no API server.
"""

import asyncio
import multiprocessing
import os
import random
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

import uvloop
from msgspec import structs

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_agent.operator_client import compute_report_interval
from ciuic_api.names import LABEL_WATCHDOG
from ciuic_api.status.job import JobStatus
from ciuic_api.wire import messages
from ciuic_api.wire.pacing import ReportFilter
from ciuic_operator import planner
from ciuic_operator.connections.agent_server import certificates
from ciuic_operator.connections.agent_server.auth import POD_UID, Authenticator, Extra
from ciuic_operator.connections.agent_server.server import AgentServer
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import POD_INDEXES, PodRecord
from ciuic_operator.connections.tenant_limits import TenantLimits
from ciuic_operator.controller.accepted_specs import AcceptedSpecs
from ciuic_operator.controller.execute import PROGRESS_SECONDS, PROGRESS_WRITES_PER_SECOND, Executor
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.observe import Observation, Observer
from ciuic_operator.controller.reconcile import Reconciler
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import World
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.process import tune_garbage_collector
from tests.support import benchmark_report, builders
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.kube_objects import job_body, pod_token

T = TypeVar("T")
PODS = 10
"""The number of pods per job."""
CLIENTS = 2
"""The number of processes that run fake agents."""
MAX_CONCURRENT_CONNECTS = 32
RANKS = 8
STEP_SECONDS = 3.0
SNAPSHOT_STEPS = 10
"""A snapshot every 10 steps is the default of the built-in trainer."""
MAX_SETTLING_SECONDS = 300.0
MEASURED_SECONDS = 50.0
FAILING_SECONDS = 30.0
"""The measurement covers one sweep of 1,000 jobs."""
FAILURES = 100
"""The number of failures injected during the measurement, each in a different job."""
BINARY_FRAME = 0x82
PING = b"\x89\x80\0\0\0\0"
PING_SECONDS = 10.0
"""Like a real agent, a simulated one sends this empty WebSocket frame while it sends nothing else."""
TARGET_CORES = 0.2
TARGET_P99_SECONDS = 0.3
"""The targets for 10,000 agents: the operator's CPU usage, and the time from a failure report to the restart
directive."""


def name_of(number: int) -> tuple[str, str]:
    """Return the job name and pod name of an agent."""
    job = f"job{number // PODS}"
    slot = number % PODS
    return job, f"{job}-{slot}-{slot}"


# ---- the agents


def build_report(slot: int, attempt: int, step: int) -> messages.Report:
    """Return the report of a pod that trains on 8 GPUs, with the usual noise in its measurements."""
    ranks = tuple(
        messages.RankState(
            rank=slot * RANKS + number,
            phase=Phase.STEP,
            step=step,
            micro_step=8 * step + 3,
            stalled_seconds=random.random() / 3,
            compute_seconds=round(random.uniform(0.34, 0.36), 6),
            total_steps=10**9,
        )
        for number in range(RANKS)
    )
    gpu = messages.GpuUsage(
        busy_percent=random.randint(95, 100),
        used_bytes=71_234_567_890,
        total_bytes=85_899_345_920,
        temperature_celsius=random.randint(60, 70),
        power_watts=random.randint(600, 700),
        clock_mhz=1980,
        throttle=messages.Throttle.POWER_CAP,
        uncorrected_errors=0,
        busy_seconds=step * STEP_SECONDS,
    )
    metrics = messages.Metrics(
        step=step, loss=random.random(), tokens_per_second=1e6, steps_per_second=1 / STEP_SECONDS
    )
    phases = (Phase.STEP, Phase.DATA, Phase.CHECKPOINT)
    return builders.training_report(
        slot,
        attempt,
        ranks=ranks,
        gpus=(gpu,) * RANKS,
        metrics=metrics if slot == 0 else None,
        local_checkpoints=tuple(CheckpointId((step // SNAPSHOT_STEPS - age) * SNAPSHOT_STEPS, 1) for age in range(2)),
        listener=messages.Listener(address=f"10.0.0.{slot}:40000", certificate="0" * 64, shard_port=40001),
        peers=tuple(messages.PeerHealth(incarnation=(slot + side) % PODS, unreachable_seconds=0) for side in (1, -1)),
        phase_times=tuple(messages.PhaseTime(phase=phase, count=step, p99_seconds=STEP_SECONDS) for phase in phases),
        load=0.4,
    )


@dataclass(eq=False)
class FakeAgent(asyncio.Protocol):
    """Follows directives and selects its reports with the real rules. It builds only those that may be selected."""

    number: int
    recoveries: list[float]
    """Seconds from the report of a failure to the directive of the next attempt."""
    transport: Any = field(init=False)
    upgraded: asyncio.Event = field(default_factory=asyncio.Event)
    reports: ReportFilter = field(default_factory=ReportFilter)
    directive: messages.Directive = field(default_factory=lambda: messages.Directive(attempt=1, run=True, slot=0))
    received: bytes = b""
    timer: asyncio.TimerHandle | None = None
    sent_count: int = 0
    sent_sizes: list[int] = field(default_factory=list)
    failed_at: float = 0.0
    response_seconds: float | None = None
    """The time that the operator took to answer the last report, or None if it has not answered."""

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
        if not self.upgraded.is_set():
            assert data.startswith(b"HTTP/1.1 101"), data[:200]
            self.upgraded.set()
            data = data.partition(b"\r\n\r\n")[2]
        self.received += data
        while len(self.received) >= 2:
            start, size = (4, int.from_bytes(self.received[2:4])) if self.received[1] == 126 else (2, self.received[1])
            if len(self.received) < start + size:
                return
            message = self.received[: start + size]
            self.received = self.received[start + size :]
            if message[0] == BINARY_FRAME:
                self.follow(messages.decode_directive(message[start:]))

    def follow(self, directive: messages.Directive) -> None:
        has_changed = (directive.attempt, directive.run) != (self.directive.attempt, self.directive.run)
        self.directive = directive
        if self.response_seconds is None:
            self.response_seconds = time.monotonic() - self.reports.sent_at
        if self.failed_at and directive.attempt > 1:
            self.recoveries.append(time.monotonic() - self.failed_at)
            self.failed_at = 0.0
        if self.reports.follow(directive) or has_changed:
            self.report(is_urgent=True)

    def report(self, is_urgent: bool = False) -> None:
        slot = self.number % PODS
        attempt = self.directive.attempt
        now = time.monotonic()
        # The pods of a job step together, and each job has its own phase.
        position = now / STEP_SECONDS + self.number // PODS * 0.618
        report = build_report(slot, attempt, int(position))
        if self.failed_at:
            first, *others = report.ranks
            report = structs.replace(report, ranks=(structs.replace(first, exit_code=-9), *others))
        elif not self.directive.run:
            report = builders.quiesced_report(slot, attempt, local_checkpoints=report.local_checkpoints)
        owner = messages.Owner(uid=name_of(self.number)[0], cluster=builders.CLUSTER, attempt=attempt)
        run = builders.run_state(attempt, owner=owner, attempts=self.directive.lineage) if slot == 0 else None
        report = structs.replace(report, sequence=self.sent_count + 1, run=run)
        response_seconds = now - self.reports.sent_at if self.response_seconds is None else self.response_seconds
        if (selected := self.reports.select(report, now, is_urgent=is_urgent)) is not None:
            text = messages.encode(selected)
            self.transport.write(struct.pack("!BBH4x", BINARY_FRAME, 0x80 | 126, len(text)) + text)  # The mask is 0.
            self.sent_count = self.sent_count + 1
            self.response_seconds = None
            self.sent_sizes.append(len(text))
        seconds = compute_report_interval(report, self.directive.routine_interval_seconds, response_seconds)
        if self.reports.quiet_seconds:
            snapshot_seconds = (SNAPSHOT_STEPS - position % SNAPSHOT_STEPS) * STEP_SECONDS + random.random()
            seconds = min(snapshot_seconds, self.reports.sent_at + self.reports.quiet_seconds - now)
        if self.timer is not None:
            self.timer.cancel()
        self.timer = asyncio.get_running_loop().call_later(seconds, self.report)

    def fail(self) -> None:
        self.failed_at = time.monotonic()
        self.report(is_urgent=True)


async def run_agents(numbers: range, port: int, authority: bytes, pipe: Connection) -> None:
    """Connect the agents, wait for the start signal on the pipe, and send back the measured latencies."""
    context = ssl.create_default_context(cadata=authority.decode())
    recoveries: list[float] = []
    agents = [FakeAgent(number, recoveries) for number in numbers]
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
    for agent in agents:
        loop.call_later(random.random() * messages.MAX_REPORT_INTERVAL_SECONDS, agent.report)
    pipe.send("connected")
    await asyncio.to_thread(pipe.recv)
    for agent in agents:
        agent.sent_sizes.clear()
    await asyncio.sleep(MEASURED_SECONDS)
    pipe.send([size for agent in agents for size in agent.sent_sizes])
    # The last pods of different jobs: each fails once.
    failing = [agent for agent in agents if agent.number % PODS == PODS - 1][: FAILURES // CLIENTS]
    for agent in failing:
        agent.fail()
        await asyncio.sleep(FAILING_SECONDS / len(failing))
    # A failure that was never answered counts with its age, so that it cannot improve the result by being left out.
    recoveries += [time.monotonic() - agent.failed_at for agent in agents if agent.failed_at]
    pipe.send(recoveries)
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
        self.statuses: dict[str, JobStatus] = {job: builders.status(next_incarnation=PODS) for job, _ in names}
        self.jobs = JobCache()
        self.passes = 0
        self.quiet_jobs: set[str] = set()
        self.pods: ObjectCache[PodRecord] = ObjectCache(POD_INDEXES, lambda before, after: None)
        for number, (job, name) in enumerate(names):
            pod = builders.pod(number % PODS, name=name, uid=name)
            self.pods.update_from_response(
                PodRecord(uid=name, version=1, namespace="team", job=job, owner=job, pod=pod)
            )
        self.limits_reached: Counter[str] = Counter()
        limits = TenantLimits(lambda namespace, seconds: self.limits_reached.update(["namespace"]))
        self.reconciler = Reconciler(
            limits=limits,
            jobs=self.jobs,
            observer=cast(Observer, self),
            plan=planner.plan,
            executor=cast(Executor, self),
            specs=cast(AcceptedSpecs, UnsavedSpecs()),
            metrics=Metrics(),
            read_job=Mock(),
            forget=Mock(),
        )
        spec = builders.spec(PODS, ranksPerNode=RANKS, training={"steps": 10**9})
        parts = {"spec": spec.to_json(), "status": builders.status(next_incarnation=PODS).to_json()}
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
            world=World(
                now=datetime.now(UTC), job=job, pods=pods, cluster=builders.CLUSTER, agents=self.server.agents(uid)
            ),
            parsed=parsed,
        )

    async def execute(self, world: World, version: str, plan: Plan) -> float:
        self.statuses[world.job.uid] = plan.status
        self.server.publish(world.job.uid, plan.directives)
        self.passes += 1
        if any(directive.idle_limit_seconds for directive in plan.directives.values()):
            self.quiet_jobs.add(world.job.uid)
        else:
            self.quiet_jobs.discard(world.job.uid)
        return min(plan.recheck_after, max(PROGRESS_SECONDS, len(self.statuses) / PROGRESS_WRITES_PER_SECOND))

    async def wait_until_quiet(self) -> None:
        """Wait until the agents of every job may be quiet. Until then, the operator is still catching up."""
        async with asyncio.timeout(MAX_SETTLING_SECONDS):
            while len(self.quiet_jobs) < len(self.statuses):  # noqa: ASYNC110
                await asyncio.sleep(1)


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


async def measure(agents: int) -> tuple[str, str]:
    """Return the section of the page, and a sentence that compares the result with the targets."""
    operator = Operator(agents)
    tune_garbage_collector()
    empty = resident_bytes()
    authority = certificates.make_authority(datetime.now(UTC))
    server = certificates.issue_server_certificate(authority, "127.0.0.1", datetime.now(UTC))
    port = await operator.server.start(0, certificates.server_context(server), "127.0.0.1")
    context = multiprocessing.get_context("spawn")
    pipes = []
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
    connecting_seconds = time.monotonic() - started_at
    await operator.wait_until_quiet()
    startup = (
        f"all agents connected after {connecting_seconds:.0f} s, and quiet after {time.monotonic() - started_at:.0f} s;"
        f" limits reached: {describe_limits(operator.limits_reached)}"
    )
    operator.limits_reached.clear()
    for pipe in pipes:
        pipe.send("measure")

    async def measure_phase() -> tuple[float, int, list[Any]]:
        """Return the share of a core, the number of passes and the clients' figures."""
        used = time.process_time()
        started_at = time.monotonic()
        passes = operator.passes
        figures = [figure for result in await asyncio.gather(*map(receive, pipes)) for figure in result]
        return (time.process_time() - used) / (time.monotonic() - started_at), operator.passes - passes, figures

    share, passes, sizes = await measure_phase()
    failing_share, _, recoveries = await measure_phase()
    memory = (resident_bytes() - empty) / agents
    for pipe in pipes:
        pipe.send("end")
    await operator.reconciler.stop(0)
    await operator.server.stop()
    print(
        "jobs:", dict(Counter(f"{status.state} in attempt {status.attempt}" for status in operator.statuses.values()))
    )
    text = section(agents, startup, [share, failing_share], memory, sizes, passes, recoveries, operator.limits_reached)
    return text, describe_targets(share, recoveries)


def describe_limits(limits: Counter[str]) -> str:
    return ", ".join(f"{name} ({count} times)" for name, count in limits.items()) or "none"


def section(
    agents: int,
    startup: str,
    shares: list[float],
    memory: float,
    sizes: list[int],
    passes: int,
    recoveries: list[float],
    limits: Counter[str],
) -> str:
    load = f"{os.getloadavg()[0]:.0f}"
    rows = [
        ("operator CPU", f"{100 * shares[0]:.1f} % of a core"),
        ("operator CPU during the failures", f"{100 * shares[1]:.1f} % of a core"),
        (
            "reports received",
            f"{len(sizes) / MEASURED_SECONDS:.0f} per second, of {statistics.mean(sizes) / 1024:.1f} KiB",
        ),
        ("planning passes", f"{passes / MEASURED_SECONDS:.0f} per second"),
        ("memory", f"{memory / 1024:.0f} KiB per agent"),
        ("failure report to restart directive", _percentiles(recoveries)),
        ("limits reached", describe_limits(limits)),
        ("startup, which the rows above exclude", startup),
    ]
    table = "\n".join(f"| {description} | {figure} |" for description, figure in rows)
    return f"""## Many agents on one operator

Measured with `make bench NAME=scale ARGS={agents}` on {datetime.now(UTC):%Y-%m-%d},
commit {get_commit()}, on {describe_machine()}.
The load average was {load}. On the same machine, {CLIENTS} processes simulate {agents} agents of {agents // PODS} jobs
over TLS. Each pod has {RANKS} GPUs, completes a step every {STEP_SECONDS:.0f} s and takes a snapshot every \
{SNAPSHOT_STEPS} steps.
All jobs are healthy for {MEASURED_SECONDS:.0f} s. Then {len(recoveries)} jobs fail and recover within \
{FAILING_SECONDS:.0f} s.
The agent server, authenticator, reconcile loops and planner are real,
and so is [the choice of reports](../design/control-loop.md#the-cost-follows-changes). There is no API server, so \
the cost of
writing statuses and of recording curves for the dashboard is not included.

| measurement | result |
| --- | --- |
{table}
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
    markdown, targets = run(measure(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000))
    benchmark_report.write(markdown)
    print(markdown, targets, sep="\n")
