"""Tests of the errors that a real agent recognizes with more than the text of one exited rank."""

import sys
from pathlib import Path

import pytest

from ciuic_api.wire.messages import AgentFailure, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.error_texts import ABORT, FULL_GPU
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.agents import start_directive
from tools.processes.agent_process import AgentProcess

ABORTING = f"""
import signal, time
print({ABORT!r}.replace("1224 13:01:51", time.strftime("%m%d %H:%M:%S")), flush=True)
signal.pause()
"""
MEGATRON = """
import os, sys
def setup_model_and_optimizer():
    pass
def train():
    print(os.environ["OUTPUT"], flush=True)
    sys.exit(int(os.environ["CODE"]))
"""


async def run_until_failure(agent_server: FakeAgentServer, agent: AgentProcess) -> tuple[Report, AgentFailure]:
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    report = await agent_server.wait_for_report(0, "the failure", lambda report: report.failure is not None)
    assert report.failure is not None
    return report, report.failure


async def test_announced_abort_is_reported_before_the_exit(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    report, failure = await run_until_failure(agent_server, new_agent(command=(sys.executable, "-c", ABORTING)))
    assert (failure.rank, failure.signature) == (0, "NcclNetworkError")
    assert {rank.exit_code for rank in report.ranks} == {None}


async def test_gpu_that_was_full_without_ranks_is_reported_as_occupied(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    install_driver(tmp_path)
    command = (sys.executable, "-c", f"raise SystemExit({FULL_GPU!r})")
    agent = new_agent(command=command, accelerator="nvidia", environment=set_driver_state(tmp_path, "0 0", "full 0"))
    await agent_server.wait_for_report(0, "a sample", lambda report: bool(report.gpus))
    _, failure = await run_until_failure(agent_server, agent)
    assert failure.signature == "GpuMemoryOccupied"


@pytest.mark.parametrize(
    ("module", "code", "output", "signature"),
    [
        ("megatron", 16, "Need to rerun on a different GPU to verify correctness", "MegatronSuspectsGpu"),
        ("megatron", 17, "Exiting now.", "MegatronResultInvalid"),
        ("other", 17, "Exiting now.", ""),
    ],
)
async def test_exit_codes_have_a_meaning_only_in_megatron(
    agent_server: FakeAgentServer,
    new_agent: NewAgent,
    tmp_path: Path,
    module: str,
    code: int,
    output: str,
    signature: str,
) -> None:
    loop = tmp_path / module / "training/training.py"
    script = tmp_path / "train.py"
    loop.parent.mkdir(parents=True)
    loop.write_text(MEGATRON)
    script.write_text(f"from {module}.training import training\ntraining.train()\n")
    agent = new_agent(command=(sys.executable, str(script)), environment={"CODE": str(code), "OUTPUT": output})
    _, failure = await run_until_failure(agent_server, agent)
    assert (failure.exit_code, failure.signature) == (code, signature)
