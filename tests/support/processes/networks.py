"""Real agents in their own network namespaces, driven by the real planner. This requires root.

Each pod has two links: eth0, with the pod's IP address, and net1. The namespaces have no names and no link to the host,
so nothing remains after the test process exits.
"""

import ctypes
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic_api.status.job import JobStatus
from ciuic_operator.planner import plan
from tests.support import builders
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.needs import require
from tools.host import Need
from tools.processes.agent_process import AgentProcess
from tools.processes.waiting import eventually

CLONE_NEWNET = 0x40000000
CURRENT = Path("/proc/thread-self/ns/net")
LINKS = ("eth0", "net1")
COMMAND = (sys.executable, "-c", "import os, time; print('uses', os.environ['NCCL_SOCKET_IFNAME']); time.sleep(600)")


@contextmanager
def enter_new_namespace() -> Iterator[None]:
    """Move this thread to a new network namespace. Sockets and processes that it creates there stay there."""
    require(Need.MOUNTS)
    libc = ctypes.CDLL(None, use_errno=True)
    with CURRENT.open() as original:
        assert libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


@dataclass
class NetworkedJob:
    spec: dict[str, Any]
    status: JobStatus
    agents: list[AgentProcess] = field(default_factory=list)
    servers: list[FakeAgentServer] = field(default_factory=list)

    async def reconcile_until(self, description: str, condition: Callable[[JobStatus], object]) -> JobStatus:
        """Plan repeatedly until the status satisfies the condition. Agents get directives in reply to their reports."""
        pods = tuple(builders.pod(slot) for slot in range(len(self.agents)))

        def reconcile() -> object:
            reports = {slot: report for slot, server in enumerate(self.servers) if (report := server.newest(slot))}
            result = plan(builders.world(builders.job(self.status, **self.spec), pods, reports))
            self.status = result.status
            for directive in result.directives.values():
                self.servers[directive.slot].directives[directive.slot] = directive
            return condition(self.status)

        try:
            await eventually(description, reconcile, 400, pause=0.2)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.status.message}\n{self.agents[0].log}") from None
        return self.status


@asynccontextmanager
async def start_networked_job(
    directory: Path, nodes: int, interface: str, eth0_megabits: Mapping[int, int]
) -> AsyncIterator[NetworkedJob]:
    """Start a job with the benchmark enabled. `eth0_megabits` throttles the pod network of the given slots.

    Each pod finds additional packages in `<directory>/<slot>`.
    """
    spec = {"nodes": nodes, "command": COMMAND, "network": {"interface": interface}, "preflight": {"benchmark": True}}
    job = NetworkedJob(spec, JobStatus(next_incarnation=nodes))
    async with AsyncExitStack() as cleanup:
        with enter_new_namespace():
            descriptor = os.open(CURRENT, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
            switch = f"/proc/{os.getpid()}/fd/{descriptor}"
            for link in LINKS:
                run(f"ip link add {link} up type bridge")
        for slot in range(nodes):
            server = FakeAgentServer(port=8000)
            config = builders.agent_config(
                incarnation=slot,
                nodes=nodes,
                server_url=server.url,
                command=COMMAND,
                interface=interface,
                prefork=False,
            )
            home = directory / str(slot)
            environment = {"CIUIC_POD_IP": f"10.0.0.{slot + 1}", "PYTHONPATH": str(home)}
            agent = AgentProcess(config, home, environment)
            cleanup.push_async_callback(server.stop)
            cleanup.callback(agent.kill)
            with enter_new_namespace():
                _connect_pod(switch, slot, eth0_megabits.get(slot))
                await eventually("both links are up", _are_links_up)
                await server.start()
                agent.start()
            job.agents.append(agent)
            job.servers.append(server)
        yield job


def _connect_pod(switch: str, slot: int, eth0_megabits: int | None) -> None:
    run("ip link set lo up")
    for subnet, link in enumerate(LINKS):
        run(f"ip link add {link} type veth peer name {link}-{slot} netns {switch}")
        run(f"nsenter --net={switch} ip link set {link}-{slot} master {link} up")
        run(f"ip address add 10.0.{subnet}.{slot + 1}/24 dev {link}")
        run(f"ip link set {link} up")
    if eth0_megabits is not None:
        run(f"tc qdisc add dev eth0 root tbf rate {eth0_megabits}mbit burst 128kb latency 100ms")


def _are_links_up() -> bool:
    return subprocess.check_output(["ip", "link"], text=True).count("state UP") == len(LINKS)
