"""Launch modes and results of custom commands, with the real operator, two real agents and PyTorch's launchers."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

WORKER = """
import os, sys
import torch.distributed as dist

def work():
    position = [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]
    print("worker", *position)
    dist.barrier()
    if "abort" in sys.argv:
        os.abort()
    dist.destroy_process_group()

def spawned(local_rank, node_rank, nodes):
    dist.init_process_group("gloo", rank=2 * node_rank + local_rank, world_size=2 * nodes)
    work()

if __name__ == "__main__" and "spawn" in sys.argv:
    import torch.multiprocessing
    torch.multiprocessing.spawn(spawned, (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])), 2)
elif __name__ == "__main__":
    dist.init_process_group("gloo")
    work()
"""
ONE_WORLD = ["0 0 4", "1 1 4", "2 0 4", "3 1 4"]


@dataclass
class Launch:
    job: LiveJob
    pods: Pods
    worker: str

    async def run(self, *command: str, **spec: Any) -> dict[str, Any]:
        """Run a command in two pods with two ranks each, and return the job's final status."""
        self.job.apply(**{"command": command, "ranksPerNode": 2, "watchdog": {"restarts": {"max": 0}}, **spec})
        await eventually("the job ends", lambda: self.job.status().get("state") in ("Complete", "Failed"), pause=0.2)
        return self.job.status()

    def list_output(self, word: str) -> list[str]:
        logs = "\n".join(agent.log for agent in self.pods.agents.values())
        return sorted(re.findall(rf"^\[rank \d\] {word} (.*)$", logs, re.MULTILINE))


@pytest.fixture
async def launch(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Launch]:
    (tmp_path / "worker.py").write_text(WORKER)
    pods = Pods(job, tmp_path, {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "OMP_NUM_THREADS": "1"}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield Launch(job, pods, str(tmp_path / "worker.py"))
    kubelet.cancel()
    print(job.status())
    pods.stop()
    print(pods.log())


async def test_script_prepares_once_per_pod_and_counts_nodes_like_a_pytorch_job(launch: Launch) -> None:
    torchrun = f"torchrun --nnodes=$WORLD_SIZE --node_rank=$RANK {launch.worker}"
    status = await launch.run("bash", "-c", f"python -c 'print(\"prepared data\")' && eval '{torchrun}' | tee log")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Complete", "PerNode", 1)
    assert launch.list_output("prepared") == ["data", "data"] and launch.list_output("worker") == ONE_WORLD


async def test_worker_without_a_launcher_runs_per_rank_and_cannot_hide_an_abort(launch: Launch) -> None:
    status = await launch.run("bash", "-c", f"ulimit -c 0; python {launch.worker} abort 2>&1 | tee -a log")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Failed", "PerRank", 2)
    assert status["failureHistory"][-1]["reason"] == "RankKilled"
    assert launch.list_output("worker") == ONE_WORLD


async def test_program_that_spawns_its_workers_runs_per_pod(launch: Launch) -> None:
    status = await launch.run("python", launch.worker, "spawn")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Complete", "PerNode", 2)
    assert launch.list_output("worker") == ONE_WORLD


async def test_smoke_test_and_tolerated_failure_precede_the_training(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "smoke.py").write_text("from ciuic import progress\nprogress.step(3)")
    smoke_test, torchrun = f"python {tmp_path}/smoke.py", f"torchrun {launch.worker}"
    script = f"ulimit -c 0; {smoke_test} && {torchrun} abort || echo skipped; {torchrun}"
    status = await launch.run("bash", "-c", script, nodes=1)
    assert (status["state"], status["attempt"], status.get("warnings", [])) == ("Complete", 1, [])


async def test_shell_cannot_hide_a_worker_that_is_not_python(launch: Launch) -> None:
    status = await launch.run("bash", "-c", "torchrun --no-python false; true", nodes=1)
    assert status["state"] == "Failed"
