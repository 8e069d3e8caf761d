"""Measures the CPU time of the hook and the agents beside a script that only trains: `make bench NAME=hook-overhead`.

The cost is smaller than the variation between two training runs, so the hook's calls are timed inside one run. Two jobs
with two real agents each run at the same time. They mostly sleep, and the figures are CPU time.
"""

import asyncio
import json
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import psutil
from msgspec.structs import replace

from ciuic_agent.saves.attempt import UPDATE_SECONDS
from ciuic_agent.saves.watch.completion import QUIET_SECONDS
from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from ciuic_operator.connections.agent_server.server import QUIET_STEP_SECONDS
from ciuic_operator.watchdog.hang_detection import EARLY_CHECK_SECONDS
from tests.component.agent.directives import quiesce
from tests.support import benchmark_report
from tests.support.builders import agent_config
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.processes.hooked import HookedAttempt
from tools.processes.agent_process import AgentProcess
from tools.processes.api_server import free_ports
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

STEP_SECONDS = 0.8
FILE_COUNTS = (300, 3000)
PODS = 2
WINDOW_SECONDS = 2 * UPDATE_SECONDS
"""Each window has the same number of uploads of the log."""
SETTLING_SECONDS = QUIET_SECONDS + 5
WAIT_SECONDS = 60.0
HOOK_TARGET_PERCENT = 0.05
AGENT_TARGET_PERCENT = 1.0

TRAINING = """
import json, os, pathlib, sys, threading, time, torch

base, file_count, step_seconds = pathlib.Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
for number in range(file_count):
    path = pathlib.Path("samples", str(number // 100), f"{number}.txt")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("sample")
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo")
is_first = torch.distributed.get_rank() == 0
model = torch.nn.parallel.DistributedDataParallel(torch.nn.TransformerEncoderLayer(128, 4, 512))
optimizer = torch.optim.AdamW(model.parameters())
hook_seconds = 0.0

def timed(function):
    def call(*args):
        global hook_seconds
        start = time.thread_time()
        function(*args)
        hook_seconds += time.thread_time() - start
    return call

optimizers = sys.modules["torch.optim.optimizer"]
for hooks in (optimizers._global_optimizer_pre_hooks, optimizers._global_optimizer_post_hooks):
    ((key, hook),) = hooks.items()
    hooks[key] = timed(hook)
(monitor,) = (thread for thread in threading.enumerate() if thread.name == "ciuic-monitor")
monitor_clock = time.pthread_getcpuclockid(monitor.ident)
log = open("train.log", "a")
for step in range(1, 1000):
    optimizer.zero_grad()
    model(torch.randn(8, 2, 128)).square().mean().backward()
    time.sleep(step_seconds)
    optimizer.step()
    print(f"step {step}", flush=True)
    print(f"step {step}", file=log, flush=True)
    if is_first:
        (base / "next").write_text(json.dumps([time.monotonic(), hook_seconds + time.clock_gettime(monitor_clock)]))
        os.replace(base / "next", base / "hook")
        if (base / "save").exists():
            (base / "save").unlink()
            torch.save(model.state_dict(), "last.pt")
"""
STARTUP = "import time; print(time.process_time())"
DISCOVERY = """
import time
from ciuic.hook.entry_points import find_entry_points
start = time.process_time()
find_entry_points()
middle = time.process_time()
from importlib import metadata
metadata.entry_points()
own, standard, count = middle - start, time.process_time() - middle, len(list(metadata.distributions()))
print(
    f"Of that, finding adapters in {count} packages: {own * 1e3:.1f} ms (importlib.metadata: {standard * 1e3:.0f} ms)."
)
"""


@dataclass(frozen=True)
class Shares:
    """The CPU time in one window, in percent of its length."""

    hook_percent: float
    agent_percents: list[float]


async def measure_window(base: Path, agents: list[AgentProcess]) -> Shares:
    processes = [psutil.Process(agent.process.pid) for agent in agents if agent.process is not None]

    def read_clocks() -> list[float]:
        """Return the time and the hook's CPU time at the last step, then the time and each agent's CPU time now."""
        used = (process.cpu_times() for process in processes)
        return [*json.loads((base / "hook").read_text()), time.monotonic(), *(item.user + item.system for item in used)]

    await asyncio.sleep(SETTLING_SECONDS)
    before = read_clocks()
    await asyncio.sleep(WINDOW_SECONDS)
    trained, hook, elapsed, *used = (last - first for first, last in zip(before, read_clocks(), strict=True))
    return Shares(100 * hook / trained, [100 * seconds / elapsed for seconds in used])


def create_agent(base: Path, slot: int, file_count: int, server: FakeAgentServer, store: S3Server) -> AgentProcess:
    workspace = base / f"workspace-{slot}"
    workspace.mkdir(parents=True)
    config = agent_config(
        server_url=server.url,
        nodes=PODS,
        incarnation=slot,
        command=(sys.executable, "-c", TRAINING, str(base), str(file_count), str(STEP_SECONDS)),
        store=store.config(prefix=f"runs/{file_count}"),
        checkpoint_directory="",
        working_directory=str(workspace),
        save_overhead_fraction=0.02,
    )
    # The guard of the event loop is a test mode, which polls by itself.
    environment = store.environment() | {REPORT_FILE_ENV: "", "GLOO_SOCKET_IFNAME": "lo"}
    return AgentProcess(config, base / f"pod-{slot}", environment, working_directory=workspace)


async def measure_job(base: Path, file_count: int, store: S3Server) -> tuple[Shares, Shares]:
    """Return the shares before the script's first save, and after it."""
    server = FakeAgentServer(port=free_ports(1)[0])
    await server.start()
    agents = [create_agent(base, slot, file_count, server, store) for slot in range(PODS)]
    try:
        for agent in agents:
            agent.start()
        reports = [await quiesce(server, agent, 1, slot=slot) for slot, agent in enumerate(agents)]
        for slot in reversed(range(PODS)):  # Slot 0 must learn where the others listen.
            start = start_directive(1, reports[0].rendezvous, slot=slot)
            healthy = replace(start, idle_limit_seconds=EARLY_CHECK_SECONDS / 2, quiet_seconds=QUIET_STEP_SECONDS)
            await server.send_directive(slot, healthy)
        await eventually("the first step", (base / "hook").exists, WAIT_SECONDS)
        unsaved = await measure_window(base, agents)
        (base / "save").touch()
        await eventually("the commit", lambda: "committed" in agents[0].log, WAIT_SECONDS)
        return unsaved, await measure_window(base, agents)
    finally:
        for agent in agents:
            agent.kill()
        await server.stop()


async def measure_jobs(base: Path) -> dict[int, tuple[Shares, Shares]]:
    """Return the shares for each number of files."""
    store = S3Server(base / "s3")
    store.start()
    try:
        shares = await asyncio.gather(*(measure_job(base / str(count), count, store) for count in FILE_COUNTS))
    finally:
        store.stop()
    return dict(zip(FILE_COUNTS, shares, strict=True))


def describe(results: dict[int, tuple[Shares, Shares]]) -> str:
    rows = []
    for count, windows in results.items():
        for name, shares in zip(("before any save", "after a save"), windows, strict=True):
            agents = " | ".join(f"{percent:.1f} %" for percent in shares.agent_percents)
            rows.append(f"| {count:,} | {name} | {shares.hook_percent:.3f} % | {agents} |\n")
    return f"""## CPU time between saves

Measured with `make bench NAME=hook-overhead` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
A plain PyTorch loop with a small model takes steps of {STEP_SECONDS} s and appends to a log. It has written the
files to its working directory at its start, and runs under {PODS} agents with an S3 store and a simulated operator.
Each figure is the CPU time in one window of {WINDOW_SECONDS:.0f} s, as a share of one core. That of the hook includes
its thread and the check for NaN weights.

| files | window | hook | agent of pod 0 | agent of pod 1 |
| --- | --- | --- | --- | --- |
{"".join(rows)}"""


def judge(results: dict[int, tuple[Shares, Shares]]) -> str:
    windows = [shares for pair in results.values() for shares in pair]
    highest = {
        "Hook": (max(shares.hook_percent for shares in windows), HOOK_TARGET_PERCENT),
        "Agent": (max(max(shares.agent_percents) for shares in windows), AGENT_TARGET_PERCENT),
    }
    return "\n".join(
        f"{name}: at most {percent:.3f} % (target: {target} %, {'met' if percent <= target else 'missed'})."
        for name, (percent, target) in highest.items()
    )


def measure_startup(directory: Path) -> str:
    attempt = HookedAttempt(directory)
    with_hook = statistics.median(float(attempt.run(STARTUP, LOCAL_RANK="0")) for _ in range(5))
    without_hook = statistics.median(float(attempt.run(STARTUP, PYTHONPATH="")) for _ in range(5))
    return f"Interpreter startup: {(with_hook - without_hook) * 1e3:.0f} ms more.\n{attempt.run(DISCOVERY)}"


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        print(measure_startup(Path(directory)))
        results = asyncio.run(measure_jobs(Path(directory)))
    markdown = describe(results)
    print(f"{markdown}\n{judge(results)}")
    benchmark_report.write(markdown)
