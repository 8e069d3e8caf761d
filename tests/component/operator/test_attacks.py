"""A real operator under all known attacks at once still recovers the job of another tenant, within 1 GiB."""

import asyncio
import os
import re
import time
import uuid
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from ciuic_api.wire.messages import AgentState
from ciuic_operator.connections import label_webhook
from tests.support.attacks.objects import create_large_objects, editing_jobs
from tests.support.attacks.sockets import Ports, attacking
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer, free_ports
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("host")

MEMORY_LIMIT_MIB = 1024
"""The chart's limit. The peak resident memory is compared with it, because the test creates no cgroup."""
MAX_EXTRA_SECONDS = 2.0
HOSTILE_JOBS = 2
HOSTILE_PODS = 8
LARGE_PODS = 12
JOBS_PER_KIND = 1
KILLS = 3
OPERATOR_NICENESS = -15
"""Gives the operator's event loop a core, as the chart's CPU request does in a cluster.

The attacks need most of one. If the attacker and the API server take half of it, a restart takes 3 to 6 s.
"""


def raise_priority(pid: int) -> None:
    """Give a process that leads its own session the priority `OPERATOR_NICENESS`."""
    for thread in Path(f"/proc/{pid}/task").iterdir():  # Any thread can hold the interpreter lock.
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), OPERATOR_NICENESS)
    # With autogroups, niceness counts only within a session, and each session has its own. See sched(7).
    autogroup = Path(f"/proc/{pid}/autogroup")
    if autogroup.exists():
        autogroup.write_text(str(OPERATOR_NICENESS))


async def start_job(job: LiveJob, nodes: int) -> LiveJob:
    job.apply(nodes=nodes)
    await eventually("the pods exist", lambda: len(job.pods()) == nodes, pause=0.1)
    job.connect()
    await job.wait_for_status("it runs", state="Running")
    return job


async def measure_restart_seconds(job: LiveJob) -> float:
    """Kill a rank of a running job, and return the time until all agents run the next attempt."""
    agents = list(job.agents.values())
    attempt = agents[0].attempt
    started_at = time.monotonic()
    agents[0].lose_rank()
    await eventually(
        "the ranks have restarted",
        lambda: all(agent.attempt > attempt and agent.state is AgentState.RUNNING for agent in agents),
        pause=0.01,
    )
    return time.monotonic() - started_at


@pytest.mark.parametrize("with_objects", [False, True], ids=["sockets", "all"])
async def test_other_tenant_recovers_during_attacks(
    api: ApiServer, operator: OperatorProcess, job: LiveJob, with_objects: bool
) -> None:
    """Large objects also slow the API server, so the run without them shows the operator's own part of a delay."""
    ports = Ports(operator.agent_server_port, free_ports(1)[0], operator.metrics_port)
    await operator.start(CIUIC_WEBHOOK_PORT=str(ports.webhook), CIUIC_LEASE_SECONDS="15")
    assert operator.process is not None
    raise_priority(operator.process.pid)
    # Each job is killed once, because repeated failures would add a backoff.
    usual_job, *victims = [await start_job(replace(job, name=f"job{n}", agents={}), 2) for n in range(1 + KILLS)]
    usual_seconds = await measure_restart_seconds(usual_job)

    namespace = f"hostile-{uuid.uuid4().hex[:8]}"
    api.create_namespace(namespace)
    # Without the watchdog, the stall of these jobs is assessed again in every pass.
    hostile_jobs = [LiveJob(api, namespace, f"flood{number}", labels={}) for number in range(HOSTILE_JOBS)]
    for hostile in hostile_jobs:
        await start_job(hostile, HOSTILE_PODS)
        await hostile.stop_agents()
    hostile_agents = [
        replace(agent, task=None, read_ca_bundle=str) for hostile in hostile_jobs for agent in hostile.agents.values()
    ]
    edited = []
    if with_objects:
        edited = await asyncio.to_thread(create_large_objects, api, namespace, LARGE_PODS, JOBS_PER_KIND)

    with attacking(ports, hostile_agents), editing_jobs(api, namespace, edited):
        await eventually(
            "the hostile job has a warning", lambda: "NamespaceThrottled" in str(hostile_jobs[0].status()), pause=0.5
        )
        # A new connection must also get through.
        await victims[0].stop_agents()
        for agent in victims[0].agents.values():
            agent.start()
        seconds = []
        for victim in victims:
            seconds.append(await measure_restart_seconds(victim))
            async with aiohttp.ClientSession() as session:
                url = f"https://127.0.0.1:{ports.webhook}{label_webhook.PATH}"
                async with session.post(url, json={"request": {"uid": "u", "object": {}}}, ssl=False) as response:
                    assert response.status == 200
            assert (await asyncio.to_thread(operator.fetch, "/healthz"))[0] == 200
        _, metrics = await asyncio.to_thread(operator.fetch, "/metrics")

    peak_mib = operator.read_peak_memory_mib()
    print(f"usual restart: {usual_seconds:.2f} s; under attack: {seconds}; peak memory: {peak_mib} MiB")
    print(*re.findall(r"^deepseekjob_(?:connections_dropped|cpu_budget).*", metrics, re.MULTILINE), sep="\n")
    for honest in (usual_job, *victims):
        await honest.stop_agents()
    assert peak_mib < MEMORY_LIMIT_MIB
    assert max(seconds) < usual_seconds + MAX_EXTRA_SECONDS
    assert re.findall(r'cpu_budget_delay_seconds_total\{namespace="(.*)"', metrics) == [namespace]
    assert all(f'connections_dropped_total{{limit="connections",port="{port}"}}' in metrics for port in vars(ports))
    assert all(hostile.status()["attempt"] == 1 for hostile in hostile_jobs), "a slowed job is never restarted"
    assert not operator.has_ended() and not operator.logged_errors()
    api.kubectl("delete", "dsj,pods", "--all", "-n", namespace, "--grace-period=0", "--force")
