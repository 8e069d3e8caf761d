"""Runs the agent with the built-in trainer and with a plain script on simulated GPUs.

This is part of the slow suite.
"""

import sys
from pathlib import Path

import pytest

from ciuic_api.training.spec import Training
from tests.component.agent.conftest import NewAgent, agent_server, new_agent
from tests.component.agent.directives import has_exited, quiesce
from tests.support import WORKLOADS, corpus, simulated_gpus
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.agents import start_directive
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.agent_process import AgentProcess

__all__ = ["agent_server", "new_agent"]
pytestmark = pytest.mark.skipif(not HAS_TORCH, reason="the ranks need PyTorch")


@pytest.fixture
def prefork() -> bool:
    return True


async def run_to_completion(server: FakeAgentServer, agent: AgentProcess, steps: int) -> None:
    ready = await quiesce(server, agent, 1)
    assert not ready.gpu_faults
    await server.send_directive(0, start_directive(1, ready.rendezvous))
    report = await server.wait_for_report(0, "the ranks exit", lambda r: r.failure or has_exited(r))
    assert (report.failure, report.gpu_faults) == (None, ())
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
