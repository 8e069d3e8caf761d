"""Differential test: after a warm restart, a script observes the same as when it is started again by exec.

Each rank of a pod runs another script, so that one agent checks many of them.
"""

import json
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import quiesce
from tests.support import simulated_gpus
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.processes.api_server import free_ports
from tests.support.waiting import eventually

PROLOGUE = "import os, pathlib, sys, slow\n"
EPILOGUE = """
import json, signal
from ciuic import progress
progress.step(1)
report = pathlib.Path(f"report-{os.environ['CIUIC_ATTEMPT']}-{os.environ['RANK']}")
report.with_suffix(".partial").write_text(json.dumps({
    "imported_by": slow.pid,
    "late": globals().get("late"),
    "draws": globals().get("draws", []),
    "observed": {
        "value": value,
        "environ": dict(os.environ),
        "path": sys.path,
        "argv": [sys.argv, sys.orig_argv, type(sys.argv) is list],
        "name": pathlib.Path("/proc/self/comm").read_text(),
        "leader": os.getsid(0) == os.getpid(),
        "signals": [str(signal.getsignal(signal.SIGTERM))[:12], sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ()))],
        "builtins": [type(function).__name__ for function in (open, os.stat, os.getpid)],
    },
}))
report.with_suffix(".partial").rename(report)
signal.pause()
"""
"""A script sets `value`, which must be equal under fork and exec, and optionally `draws`, which must differ between attempts.

It may set `late` to the PID of an import that must not be repeated either.
"""
FILES = {
    "site-packages/slow.py": "import os\npid = os.getpid()",
    "site-packages/busy.py": """
import os, socket, subprocess, tempfile
pid, variables = os.getpid(), sorted(name for name in os.environ.copy() if name == "RANK")
subprocess.run(["true"]), socket.socket().close(), tempfile.TemporaryFile().close()
""",
    "site-packages/reader.py": "import os\nvalue = os.getenv('HF_HOME'), os.getenv('RANK'), os.getenv('CIUIC_ATTEMPT')",
    "site-packages/threaded.py": """
import threading
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
""",
    "site-packages/connected.py": "import socket\nleft, right = socket.socketpair()",
    "app/settings.py": "import os\nos.environ['HF_HOME'] = '/models'",
    "lines.txt": "first\nsecond\nthird\n",
}
NEWEST_CHECKPOINT = """
value = max((int(path.name) for path in pathlib.Path("saved").glob("*")), default=0)
pathlib.Path("saved", str(value + 1)).mkdir(parents=True)
"""
SCRIPTS = {
    "settings and variables": "import settings\nfrom reader import value",
    "busy import": "import busy\nvalue, late = busy.variables, busy.pid",
    "copied environment": "value = dict(os.environ)['CIUIC_ATTEMPT']",
    "own port": "os.environ['MASTER_PORT'] = '1'\nvalue = 0",
    "unseeded": """
import random, numpy.random
os.getenv("CIUIC_ATTEMPT")
value, draws = 0, [random.random(), numpy.random.random()]
""",
    "seeded": """
import random, numpy.random
random.seed(1), numpy.random.seed(1), random.random(), os.getenv("CIUIC_ATTEMPT")
numpy.ones((512, 512)) @ numpy.ones((512, 512))
value = [random.random(), numpy.random.random()]
""",
    "entropy": "import uuid\nvalue, draws = 0, [uuid.uuid4().hex]",
    "pid": "pid = os.getpid()\nos.getenv('CIUIC_ATTEMPT')\nvalue = pid == os.getpid()",
    "process": "import multiprocessing\nchild = multiprocessing.Process()\nchild.start(), child.join()\nvalue = child.exitcode",
    "thread in an import": "import threaded\nvalue = threaded.thread.is_alive()",
    "thread pool": "from concurrent.futures import ThreadPoolExecutor\nvalue = ThreadPoolExecutor().submit(int).result()",
    "log file": """
import logging
logging.basicConfig(filename="log.txt")
logging.warning("started")
value = pathlib.Path("log.txt").read_text()
""",
    "socket": "import socket\nserver = socket.create_server(('127.0.0.1', 0))\nvalue = 0",
    "program": "import subprocess\nvalue = subprocess.getoutput('echo . >> starts; cat starts')",
    "open file": "file = open('lines.txt', 'rb', 0)\nfile.read(6), os.getenv('CIUIC_ATTEMPT')\nvalue = file.read().decode()",
    "signal handler": "import signal\nsignal.signal(signal.SIGTERM, lambda *_: None)\nvalue = 0",
}
TORCH = """
import torch
torch.cuda.is_available()
late = __import__("busy").pid
draws = [torch.nn.Linear(4, 4).weight.tolist()]
torch.manual_seed(1)
value = [torch.rand(4).tolist(), torch.ones(1 << 20).sum().item(), torch.__config__.parallel_info()]
"""
GPU = f"""
import torch, torchao.prototype.mx_formats.kernels
from torch.utils._triton import has_triton
late, device = __import__("busy").pid, [has_triton(), torch.cuda.get_device_capability(), torch.cuda.is_bf16_supported()]
torch.manual_seed(1)
if os.environ["RANK"] == "0":
    {NEWEST_CHECKPOINT.strip().replace(chr(10), chr(10) + "    ")}
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
total = torch.rand(4).cuda() + globals().get("value", 0)
torch.distributed.all_reduce(total)
value = [device, total.tolist()]
"""


@dataclass
class Run:
    obstacles: list[str | None]
    """The reason why each restart was cold, or None if it was warm."""
    reports: list[list[dict[str, Any]]]
    """The report of each rank in each attempt."""


@dataclass
class Comparison:
    server: FakeAgentServer
    new_agent: NewAgent
    root: Path

    async def compare(
        self, scripts: Mapping[str, str], attempts: int = 2, environment: Mapping[str, str] = {}
    ) -> list[str | None]:
        """Check that the scripts observe the same in every attempt, and return the obstacle of each restart."""
        expected = await self.run(0, scripts, attempts, environment)
        actual = await self.run(1, scripts, attempts, environment)
        for rank, name in enumerate(scripts):
            reports = [ranks[rank] for ranks in actual.reports]
            assert [item["observed"] for item in reports] == [item[rank]["observed"] for item in expected.reports], name
            for before, after, obstacle in zip(reports, reports[1:], actual.obstacles, strict=False):
                assert all(draw != other for draw, other in zip(before["draws"], after["draws"], strict=True)), name
                assert (before["imported_by"] == after["imported_by"]) == (obstacle is None), name
                assert after["late"] in (None, after["imported_by"]), name
        return actual.obstacles

    async def run(
        self,
        pod: int,
        scripts: Mapping[str, str],
        attempts: int = 2,
        environment: Mapping[str, str] = {},
        edit: Callable[[Path], object] = lambda _: None,
    ) -> Run:
        """Run the scripts in pod 0, which starts them by exec, or in pod 1, which forks them."""
        directory = self.root / f"pod-{pod}"
        sources = {f"app/{rank}.py": PROLOGUE + script + EPILOGUE for rank, script in enumerate(scripts.values())}
        for name, source in (FILES | sources).items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(source)
        python_path = ":".join(filter(None, (str(directory / "site-packages"), environment.get("PYTHONPATH"))))
        agent = self.new_agent(
            pod,
            {"OMP_NUM_THREADS": "2", **environment, "PYTHONPATH": python_path},
            command=(sys.executable, "app/$(LOCAL_RANK).py", "--flag"),
            ranks_per_node=len(scripts),
            prefork=bool(pod),
        )
        run = Run([], [])
        for attempt in range(1, attempts + 1):
            fork_point = (await quiesce(self.server, agent, attempt)).fork_point
            is_warm = fork_point is not None and fork_point.obstacle is None
            if attempt > 1 and fork_point is not None:
                run.obstacles.append(fork_point.obstacle)
            await self.server.send_directive(pod, start_directive(attempt, self._ports[attempt], is_warm=is_warm))
            files = [directory / f"report-{attempt}-{rank}" for rank in range(len(scripts))]
            await eventually("all ranks report", lambda files=files: all(map(Path.exists, files)), 240)  # type: ignore[misc]
            pod_paths = re.compile(f"{directory}|{agent.scratch}")
            texts = (pod_paths.sub("", file.read_text()) for file in files)
            run.reports.append([json.loads(text) for text in texts])
            edit(directory)
        agent.kill()
        return run

    def __post_init__(self) -> None:
        self._ports = [f"127.0.0.1:{port}" for port in free_ports(4)]


@pytest.fixture
def comparison(agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path) -> Comparison:
    return Comparison(agent_server, new_agent, tmp_path)


async def test_warm_restart_matches_exec(comparison: Comparison) -> None:
    assert await comparison.compare(SCRIPTS) == [None]


async def test_script_that_looks_for_its_newest_checkpoint_finds_it(comparison: Comparison) -> None:
    """The directory is not configured, so the first restart is cold. Later parents fork before they look at it."""
    first, second = await comparison.compare({"newest": NEWEST_CHECKPOINT}, attempts=3)
    assert first is not None and "saved, which has changed" in first
    assert second is None


@pytest.mark.parametrize(
    ("script", "edited", "obstacle"),
    [
        ("import connected\nvalue = 0", "unused", "a socket or a pipe was already open"),
        ("import settings\nvalue = getattr(settings, 'edited', 0)", "app/settings.py", "The code has changed"),
        ("value = open('lines.txt').read()", "lines.txt", "lines.txt, which has changed"),
    ],
)
async def test_unsafe_or_changed_script_restarts_cold(
    comparison: Comparison, script: str, edited: str, obstacle: str
) -> None:
    run = await comparison.run(1, {"only": script}, edit=lambda pod: (pod / edited).write_text("edited = 1"))
    (cause,) = run.obstacles
    assert cause is not None and obstacle in cause


@pytest.mark.suite("components")
async def test_torch_generator_and_threads_match_exec(comparison: Comparison) -> None:
    assert await comparison.compare({"torch": TORCH}) == [None]


@pytest.mark.suite("frameworks")
async def test_warm_restart_matches_exec_on_gpus(comparison: Comparison, tmp_path: Path) -> None:
    """Importing torchao would initialize CUDA, and rank 0 looks for its newest checkpoint before it initializes anything."""
    variables = simulated_gpus.build_variables(tmp_path / "gpus")
    first, second = await comparison.compare({"rank 0": GPU, "rank 1": GPU}, attempts=3, environment=variables)
    assert first is not None and "saved, which has changed" in first
    assert second is None
