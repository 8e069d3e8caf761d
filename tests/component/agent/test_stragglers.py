"""Tests that slow and stopped ranks of unmodified scripts are named, with a real agent and Gloo, and healthy ones are
not."""

import os
import signal
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest

from ciuic.ipc.processes import read_workers
from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_operator.diagnosis.hang_attribution import Suspect, find_suspect
from ciuic_operator.diagnosis.stragglers import SUSTAINED_SECONDS, detect_straggler
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, request_diagnostics
from tests.support import WORKLOADS
from tests.support.builders import NOW
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.processes.hooked import HookedAttempt
from tools.processes.agent_process import AgentProcess

pytestmark = pytest.mark.suite("components")
RANKS = 3


@pytest.fixture
def prefork() -> bool:
    return True


def find_straggler(report: Report) -> SlowRank | None:
    """Return the straggler that the operator reports if the measurements stay like this."""
    first = detect_straggler(None, [report], NOW)
    return detect_straggler(first, [report], NOW + timedelta(seconds=2 * SUSTAINED_SECONDS))


@dataclass
class Script:
    server: FakeAgentServer
    agent: AgentProcess
    fault_file: Path

    async def wait_until_measured(self) -> Report:
        return await self.server.wait_for_report(
            0, "all ranks are measured", lambda report: sum(rank.timing is not None for rank in report.ranks) == RANKS
        )

    async def wait_for_straggler(self, fault: str, rank: int, *, waits_for_data: bool) -> SlowRank:
        self.fault_file.write_text(f"{fault} {rank}")

        def is_named(report: Report) -> bool:
            slow = find_straggler(report)
            return slow is not None and (slow.rank, bool(slow.waits_for_data)) == (rank, waits_for_data)

        slow = find_straggler(await self.server.wait_for_report(0, f"rank {rank} is a straggler", is_named))
        assert slow is not None
        return slow

    async def diagnose_hang(self, number: int) -> Suspect:
        report = await self.server.wait_for_report(
            0, "all ranks stall", lambda report: all(rank.stalled_seconds > 5 for rank in report.ranks)
        )
        diagnostics = await request_diagnostics(self.server, report, number)
        suspect = find_suspect(diagnostics.stacks, {rank.rank: (rank.step, rank.micro_step) for rank in report.ranks})
        assert suspect is not None, diagnostics
        return suspect

    async def check_stopped_ranks(self, rank: int) -> None:
        self.fault_file.write_text(f"hang {rank}")
        suspect = await self.diagnose_hang(1)
        assert suspect.rank == rank and "Block.forward" in suspect.explanation
        os.kill(read_workers(self.agent.scratch / "attempt-1")[0].pid, signal.SIGSTOP)
        suspect = await self.diagnose_hang(2)
        assert suspect.rank == 0 and "stopped" in suspect.explanation
        assert "the startup hook ignored" not in self.agent.log


async def start_script(server: FakeAgentServer, new_agent: NewAgent, directory: Path, kind: str, fault: str) -> Script:
    fault_file = directory / "fault"
    fault_file.write_text(fault)
    command = (sys.executable, str(WORKLOADS / "uneven_ranks.py"), kind, str(fault_file))
    agent = new_agent(command=command, ranks_per_node=RANKS, environment={"OMP_NUM_THREADS": "1"})
    ready = await quiesce(server, agent, 1)
    await server.send_directive(0, start_directive(1, ready.rendezvous))
    return Script(server, agent, fault_file)


async def test_data_parallel_script(agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path) -> None:
    script = await start_script(agent_server, new_agent, tmp_path, "ddp", "batch 0")
    uneven = await script.wait_until_measured()
    assert uneven.ranks[0].compute_seconds > 1.5 * uneven.ranks[1].compute_seconds
    assert find_straggler(uneven) is None, uneven.ranks

    assert not (await script.wait_for_straggler("data", 1, waits_for_data=True)).self_compared

    await script.wait_for_straggler("compute", 2, waits_for_data=False)
    await script.check_stopped_ranks(2)


@pytest.mark.parametrize("kind", ["pipeline", "manual"])
async def test_pipeline_script(agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, kind: str) -> None:
    script = await start_script(agent_server, new_agent, tmp_path, kind, "")
    uneven = await script.wait_until_measured()
    assert uneven.ranks[1].compute_seconds > 1.5 * uneven.ranks[0].compute_seconds
    assert find_straggler(uneven) is None, uneven.ranks

    assert (await script.wait_for_straggler("compute", 2, waits_for_data=False)).self_compared
    await script.check_stopped_ranks(1)


def test_sampling_changes_neither_results_nor_compiled_code(tmp_path: Path) -> None:
    code = """
        import warnings, torch, torch.distributed as dist
        from ciuic import progress
        from ciuic.hook import step_timing

        step_timing.MIN_INTERVAL_SECONDS = step_timing.INTERVAL_SECONDS_PER_CALL = 0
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
                dist.all_reduce(loss.detach())
                loss.backward()
                optimizer.step()
            return loss.item()

        step_timing.step_timer.is_enabled = False
        expected = train(lambda model: model)
        step_timing.step_timer.is_enabled = True
        warnings.filterwarnings("error", ".*global hooks")
        workloads = set()
        for prepare in (
            torch.nn.parallel.DistributedDataParallel,
            lambda model: torch.compile(lambda inputs: model(inputs), backend=record_graph, fullgraph=True),
            lambda model: torch.compile(model, backend=record_graph, fullgraph=True),
        ):
            assert train(prepare) == expected
            workloads.add(progress.get_writer().current.timing.workload)
        assert len(graphs) == 2 and len(workloads) == 2, (graphs, workloads)
    """
    assert "the startup hook" not in HookedAttempt(tmp_path).run(code, LOCAL_RANK="0", RANK="0", WORLD_SIZE="1")
