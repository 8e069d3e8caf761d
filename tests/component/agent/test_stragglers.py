"""Tests that slow and stopped ranks of unmodified scripts are named, with a real agent and Gloo, and healthy ones are
not."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest

from ciuic_agent.diagnostics import sampling
from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_api.wire.stack_samples import Activity, RankSamples
from ciuic_cli.commands.profile import collect_samples, list_findings
from ciuic_operator.diagnosis.hang_attribution import Suspect, find_suspect
from ciuic_operator.diagnosis.stragglers import SUSTAINED_SECONDS, detect_straggler
from deepseekjob.cluster.kube import Cluster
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

    def sample_stacks(self) -> list[RankSamples]:
        """Run the CLI's collection, with a local process in place of the pod's container."""

        def execute(_pod: str, command: Sequence[str], _seconds: float) -> tuple[int, str]:
            environment = os.environ | {"CIUIC_SCRATCH_PATH": str(self.agent.scratch)}
            return 0, subprocess.check_output([sys.executable, *command[1:]], env=environment, text=True).strip()

        cluster = Cluster(None, "default")
        pods = [{"metadata": {"name": "tiny-0-0"}, "status": {"phase": "Running"}}]
        with mock.patch.multiple(cluster, get_job=mock.DEFAULT, list_pods=lambda _job: pods, execute=execute):
            return collect_samples(cluster, "tiny", 8)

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
        pid = sampling.find_rank_pids(self.agent.scratch / "attempt-1")[0]
        assert pid is not None
        os.kill(pid, signal.SIGSTOP)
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
    samples = await asyncio.to_thread(script.sample_stacks)
    finding = list_findings(samples)[0]
    assert finding.startswith("Rank 1 spends") and " in load_batch " in finding, samples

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


SLOW_LOADER = """
import time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
def decode_image():
    time.sleep(1.0 if rank == 1 else 0)
    return torch.randn(8)
class Images(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield decode_image()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step, batch in enumerate(torch.utils.data.DataLoader(Images(), num_workers=2)):
    model(batch).square().mean().backward()
    optimizer.step()
    print(f"step {step} done")
"""


async def test_profile_looks_into_loader_workers(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SLOW_LOADER)
    agent = new_agent(command=(sys.executable, str(tmp_path / "train.py")), ranks_per_node=2)
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    await agent.wait_for_log("step 2 done")
    samples = await asyncio.to_thread(Script(agent_server, agent, tmp_path).sample_stacks)
    outlier, loader = list_findings(samples)
    assert outlier.startswith("Rank 1 spends") and "data loader" in outlier
    assert "of rank 1. Its workers" in loader and " in decode_image " in loader
    assert samples[0].loader_places[0].activity is Activity.IDLE
