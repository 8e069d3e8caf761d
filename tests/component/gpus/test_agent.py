"""Runs the agent with the built-in trainer and with a plain script on GPUs, and checks what it reads from NVML."""

import os
import site
import sys
from pathlib import Path

import pytest

from ciuic_api.training.spec import Training
from ciuic_api.wire.messages import GpuFault, Report
from ciuic_api.wire.preflight import GpuFact
from tests.component.agent.conftest import NewAgent, agent_server, new_agent
from tests.component.agent.directives import has_exited, quiesce
from tests.support import WORKLOADS, corpus, gpus, simulated_gpus
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.agents import start_directive
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.agent_process import AgentProcess

__all__ = ["agent_server", "new_agent"]
pytestmark = pytest.mark.skipif(not HAS_TORCH, reason="the ranks need PyTorch")

APPLICATION_XIDS = (13, 31, 43, 45)
"""The driver reports these to all users of a GPU if a kernel fails or is killed, as it does in other tests."""


@pytest.fixture
def prefork() -> bool:
    return True


def list_gpu_faults(report: Report) -> list[GpuFault]:
    return [fault for fault in report.gpu_faults if fault.recovery or fault.xid not in APPLICATION_XIDS]


async def run_to_completion(server: FakeAgentServer, agent: AgentProcess, steps: int) -> None:
    ready = await quiesce(server, agent, 1)
    assert not list_gpu_faults(ready)
    assert ready.preflight.facts[GpuFact.TEST] == "passed"
    await server.send_directive(0, start_directive(1, ready.rendezvous))
    report = await server.wait_for_report(0, "the ranks exit", lambda r: r.failure or has_exited(r))
    assert (report.failure, list_gpu_faults(report)) == (None, [])
    assert {(rank.exit_code, rank.step) for rank in report.ranks} == {(0, steps)}
    assert [line for line in agent.log.splitlines() if any(problem in line for problem in PROBLEMS)] == []


async def test_trainer_has_no_device_error_or_stream_race(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    training = {
        "steps": 2,
        "data": {"path": str(corpus.tokens(tmp_path, 257))},
        "eval": {"everySteps": 0},
        "microBatchSize": 1,
        "sequenceLength": 16,
        "accumulation": {"steps": 1},
    }
    agent = new_agent(
        command=(),
        training=Training.model_validate(training).to_json(),
        accelerator="nvidia",
        memory_every_steps=1,
        environment=simulated_gpus.build_variables(tmp_path / "gpus", count=1),
    )
    await run_to_completion(agent_server, agent, steps=2)


async def test_unmodified_script_has_no_device_error_or_stream_race(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    agent = new_agent(
        command=(sys.executable, str(WORKLOADS / "cuda_ddp.py"), "3", str(tmp_path / "output")),
        accelerator="nvidia",
        ranks_per_node=2,
        environment=simulated_gpus.build_variables(tmp_path / "gpus"),
    )
    await run_to_completion(agent_server, agent, steps=3)


@pytest.mark.suite("gpu")
async def test_agent_probes_the_gpu_and_reads_it_while_a_script_trains(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    # The machine's own Python may need these to find the driver and its packages.
    paths = {name: os.environ[name] for name in ("LD_LIBRARY_PATH", "PYTHONPATH") if name in os.environ}
    paths["PYTHONUSERBASE"] = site.getuserbase()
    agent = new_agent(
        command=(sys.executable, str(WORKLOADS / "cuda_ddp.py"), "3", str(tmp_path / "output")),
        accelerator="nvidia",
        environment=paths | {"NCCL_SOCKET_IFNAME": "lo"} | gpus.build_variables(tmp_path / "gpus"),
    )
    await run_to_completion(agent_server, agent, steps=3)
    report = await agent_server.wait_for_report(0, "a reading of the GPU", lambda report: report.gpus)
    (gpu,) = report.gpus
    assert None not in (gpu.used_bytes, gpu.busy_percent, gpu.temperature_celsius, gpu.power_watts, gpu.clock_mhz), gpu
    # These ranges hold for any GPU, but not for a reading in another unit.
    assert gpu.used_bytes < gpu.total_bytes and 2**30 < gpu.total_bytes < 2**40 and 0 <= gpu.busy_percent <= 100, gpu
    assert 0 < gpu.temperature_celsius < 110 and 0 < gpu.power_watts < 2000 and 100 < gpu.clock_mhz < 5000, gpu
    assert "GPU monitoring is disabled" not in agent.log
