"""Tests that hanging and stopped ranks of unmodified scripts are named, with a real agent and Gloo."""

import os
import signal
import sys
from pathlib import Path

import pytest

from ciuic.ipc.processes import read_workers
from ciuic_operator.watchdog.hang_attribution import Suspect, find_suspect
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, request_diagnostics
from tests.support import WORKLOADS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.processes.hooked import HookedAttempt

pytestmark = pytest.mark.suite("components")
RANKS = 3


@pytest.fixture
def prefork() -> bool:
    return True


async def diagnose_hang(server: FakeAgentServer, number: int) -> Suspect:
    report = await server.wait_for_report(
        0,
        "all ranks stall after a step",
        lambda report: (
            len(report.ranks) == RANKS and all(rank.step and rank.stalled_seconds > 5 for rank in report.ranks)
        ),
    )
    diagnostics = await request_diagnostics(server, report, number)
    suspect = find_suspect(diagnostics.stacks, {rank.rank: (rank.step, rank.micro_step) for rank in report.ranks})
    assert suspect is not None, diagnostics
    return suspect


@pytest.mark.parametrize(("kind", "rank"), [("ddp", 2), ("pipeline", 1)])
async def test_hanging_and_stopped_ranks_are_named(
    agent_server: FakeAgentServer, new_agent: NewAgent, kind: str, rank: int
) -> None:
    command = (sys.executable, str(WORKLOADS / "hanging_ranks.py"), kind, str(rank))
    agent = new_agent(command=command, ranks_per_node=RANKS, environment={"OMP_NUM_THREADS": "1"})
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    suspect = await diagnose_hang(agent_server, 1)
    assert suspect.rank == rank and "Block.forward" in suspect.explanation

    os.kill(read_workers(agent.scratch / "attempt-1")[0].pid, signal.SIGSTOP)
    suspect = await diagnose_hang(agent_server, 2)
    assert suspect.rank == 0 and "stopped" in suspect.explanation
    assert "the startup hook ignored" not in agent.log


def test_hook_changes_neither_results_nor_compiled_code(tmp_path: Path) -> None:
    code = """
        import warnings, torch, torch.distributed as dist

        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        graphs = []

        def record_graph(graph, _inputs):
            graphs.append(graph)
            return graph.forward

        def train(prepare):
            torch.manual_seed(0)
            model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
            optimizer, forward = torch.optim.Adam(model.parameters()), prepare(model)
            for _ in range(12):
                loss = forward(torch.randn(3, 4)).sum()
                loss.backward()
                optimizer.step()
            return loss.item()

        expected = train(lambda model: model)
        warnings.filterwarnings("error", ".*global hooks")
        assert train(lambda model: torch.compile(model, backend=record_graph, fullgraph=True)) == expected
        assert len(graphs) == 1, graphs
    """
    assert "the startup hook" not in HookedAttempt(tmp_path).run(code, LOCAL_RANK="0", RANK="0", WORLD_SIZE="1")
