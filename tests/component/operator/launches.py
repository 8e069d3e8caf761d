"""Starts jobs whose command is a launcher."""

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

WORKER = """
import os, sys
import torch.distributed as dist

def work():
    position = [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]
    sys.stdout.write(f"worker {' '.join(position)}\\n")  # One write, because workers may share a pipe.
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
