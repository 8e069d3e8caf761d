"""Differential test: after a warm restart, a script observes the same as when it is started again by exec.

Each rank of a pod runs another script, so that one agent checks many of them.
"""

import json
import os
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic.hook.registration import SAMPLE_SECONDS
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support import simulated_gpus
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tests.support.python_versions import NEWEST, OLDEST, install_python
from tools.localcluster.conda_forge import Package
from tools.processes.api_server import free_ports
from tools.processes.launcher import COVERAGE_VARIABLE
from tools.processes.waiting import GUARD_SECONDS, eventually

PROLOGUE = "import os, pathlib, sys, slow\n"
EPILOGUE = """
import gc, json, signal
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
        "collector": [gc.isenabled(), gc.get_threshold()],
        "argv": [sys.argv, getattr(sys, "orig_argv", None)],
        "name": pathlib.Path("/proc/self/comm").read_text(),
        "leader": os.getsid(0) == os.getpid(),
        "signals": [str(signal.getsignal(signal.SIGTERM))[:12], sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ()))],
        "builtins": [type(function).__name__ for function in (open, os.stat, __import__, sys.gettrace())],
        "launcher": b"app/" in pathlib.Path(f"/proc/{os.getppid()}/cmdline").read_bytes(),
    },
}))
report.with_suffix(".partial").rename(report)
signal.pause()
"""
"""A script sets `value`, which must be equal under fork and exec, and optionally `draws`, which must differ between
attempts.

It may set `late` to the PID of an import that must not be repeated either.
"""
FILES = {
    "site-packages/asks_gpus.py": """
from torch import cuda
kept = cuda.get_device_properties(1)
answers = [cuda.get_device_capability(cuda.device(index)) for index in range(cuda.device_count())]
answers += [cuda.current_device(), cuda.get_device_name(), cuda.is_bf16_supported(), cuda.is_tf32_supported()]
""",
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
    "site-packages/native.py": """
import ctypes
getenv = ctypes.CDLL(None).getenv
getenv.restype = ctypes.c_char_p
value = repr(getenv(b"SETTING"))
""",
    "site-packages/generators.py": (
        "import random\nrandom.seed(1)\nseeded, unseeded = random.Random(1), random.Random()"
    ),
    "site-packages/finder.py": "import pathlib\nvalue = sorted(path.name for path in pathlib.Path('saved').glob('*'))",
    "site-packages/opened.py": "file = open('lines.txt', 'rb', 0)\nfile.read(6)",
    "site-packages/verl/trainer/ppo/ray_trainer.py": "",
    "site-packages/host.py": "import clock",
    "site-packages/project.py": "import time\nstarted = time.time()",
    "site-packages/project-1.dist-info/direct_url.json": '{"dir_info": {}}',
    "site-packages/project-1.dist-info/RECORD": "project.py,,",
    "app/clock.py": "import time\nstarted = time.time()",
    "app/model.py": """
'''Everything here is inert.'''
import logging, os, sys
from dataclasses import dataclass, field
sys.path.append(os.path.join(os.path.dirname(__file__), "lib"))
logger = logging.getLogger(__name__)
try:
    import missing
except ImportError:
    missing = None
@dataclass
class Options:
    rate: float = field(default=-1.0, metadata={"help": "text"})
    @property
    def double(self):
        return 2 * self.rate
""",
    "lines.txt": "first\nsecond\nthird\n",
}
NEWEST_CHECKPOINT = """
value = max((int(path.name) for path in pathlib.Path("saved").glob("*")), default=0)
pathlib.Path("saved", str(value + 1)).mkdir(parents=True)
"""
SCRIPTS = {
    "settings and variables": "import settings\nfrom reader import value",
    "inert module, busy import": "import model, busy\nvalue, late = [busy.variables, model.Options().double], busy.pid",
    "package with an adapter": "import verl.trainer.ppo.ray_trainer, busy\nvalue, late = 0, busy.pid",
    "late import": "import time\ndraws = [time.time()]\nimport busy\nvalue, late = 0, busy.pid",
    "late import after the hook's first sample": f"""
import time
time.sleep({SAMPLE_SECONDS * 2})
import busy
value, late = 0, busy.pid
""",
    "variable before a late import": "os.environ['SETTING'] = os.getenv('CIUIC_ATTEMPT')\nfrom native import value",
    "patch before a late import": "setattr(os, 'getenv', str)\nfrom reader import value",
    "clock in another module": "import clock\nvalue, draws = 0, [clock.started]",
    "newest checkpoint": NEWEST_CHECKPOINT,
    "generators of a package": """
import generators, random
value, draws = [random.random(), generators.seeded.random()], [generators.unseeded.random()]
""",
}
MORE_SCRIPTS = {
    "copied environment": "value = (os.environ | {})['CIUIC_ATTEMPT']",
    "own port": "os.environ['MASTER_PORT'] = '1'\nvalue = 0",
    "clock seed": """
import random, time
random.seed(time.time())
value, draws = 0, [random.random(), random.Random().random()]
""",
    "clock in a default": "import time\ndef f(started=time.time()): return started\nvalue, draws = 0, [f()]",
    "clock in a class": "import time\nclass Run:\n    started = time.time()\nvalue, draws = 0, [Run.started]",
    "clock in a callback": """
import time
class Base:
    def __init_subclass__(cls): cls.started = time.time()
class Run(Base): pass
value, draws = 0, [Run.started]
""",
    "clock in a plugin": "import host, clock\nvalue, draws = 0, [clock.started]",
    "clock in the installed project": "import project\nvalue, draws = 0, [project.started]",
    "parent before the fork": "from os import getppid\nvalue = getppid() == os.getppid()",
    "process": """
import multiprocessing
child = multiprocessing.get_context("fork").Process(
    target=lambda pid: sys.exit(os.getppid() != pid), args=[os.getpid()]
)
child.start(), child.join()
value = child.exitcode
""",
    "thread in an import": "import threaded\nvalue = threaded.thread.is_alive()",
    "thread in a late import": "int()\nimport threaded\nvalue = threaded.thread.is_alive()",
    "attempt in a late import": "int()\nfrom reader import value",
    "open file": "import opened\nvalue = opened.file.read().decode()",
    "signal handler": "import signal\nsignal.signal(signal.SIGTERM, lambda *_: None)\nvalue = 0",
}
NUMPY_SCRIPTS = {
    "unseeded": "import random, numpy.random\nvalue, draws = 0, [random.random(), numpy.random.random()]",
    "late NumPy": "int()\nimport numpy.random, busy\nvalue, late, draws = 0, busy.pid, [numpy.random.random()]",
    "seeded": """
import numpy.random
numpy.random.seed(1)
numpy.ones((512, 512)) @ numpy.ones((512, 512))
value = numpy.random.random()
""",
}
TORCH = """
import torch, busy
late = busy.pid
torch.cuda.is_available()
draws = [torch.nn.Linear(4, 4).weight.tolist()]
torch.manual_seed(1)
value = [torch.rand(4).tolist(), torch.ones(1 << 20).sum().item(), torch.__config__.parallel_info()]
"""
GPU = f"""
import torch, busy, torchao.prototype.mx_formats.kernels, asks_gpus
memory = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
from torch.utils._triton import has_triton
late, device = busy.pid, [has_triton(), torch.cuda.get_device_capability(), torch.cuda.is_bf16_supported()]
device += [memory, asks_gpus.answers, str(asks_gpus.kept.uuid), repr(asks_gpus.kept)]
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
    python: str = sys.executable
    checkpoint_directory: str | None = None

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
                assert after["late"] in (None, after["imported_by"]) or obstacle, name
        return actual.obstacles

    async def run(
        self,
        pod: int,
        scripts: Mapping[str, str],
        attempts: int = 2,
        environment: Mapping[str, str] = {},
        edit: Callable[[Path], object] = lambda _: None,
        last_line: str = "",
    ) -> Run:
        """Run the scripts in pod 0, which starts them by exec, or in pod 1, which forks them.

        With `last_line`, the last attempt must log that text instead of a report.
        """
        directory = self.root / f"pod-{pod}"
        sources = {f"app/{rank}.py": PROLOGUE + script + EPILOGUE for rank, script in enumerate(scripts.values())}
        for name, source in (FILES | sources).items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(source)
        python_path = ":".join(filter(None, (str(directory / "site-packages"), environment.get("PYTHONPATH"))))
        agent = self.new_agent(
            pod,
            {"OMP_NUM_THREADS": "2", **environment, "PYTHONPATH": python_path},
            checkpoint_directory=self.checkpoint_directory and str(directory / self.checkpoint_directory),
            command=(self.python, "app/$(LOCAL_RANK).py", "--flag"),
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
            if last_line and attempt == attempts:
                await agent.wait_for_log(last_line)
                break
            files = [directory / f"report-{attempt}-{rank}" for rank in range(len(scripts))]
            await eventually("all ranks report", lambda files=files: all(map(Path.exists, files)), GUARD_SECONDS)  # type: ignore[misc]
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
    if COVERAGE_VARIABLE in os.environ:
        pytest.skip("a worker that is already traced forks before its imports")
    return Comparison(agent_server, new_agent, tmp_path)


async def test_warm_restart_matches_exec(comparison: Comparison) -> None:
    assert await comparison.compare(SCRIPTS | NUMPY_SCRIPTS) == [None]


@pytest.mark.suite("components")
@pytest.mark.parametrize("package", [OLDEST, NEWEST], ids=["oldest", "newest"])
async def test_repeated_warm_restarts_match_exec_on_other_pythons(comparison: Comparison, package: Package) -> None:
    comparison.python = str(install_python(package))
    assert await comparison.compare(SCRIPTS | MORE_SCRIPTS, attempts=3) == [None, None]


@pytest.mark.suite("components")
@pytest.mark.parametrize("package", [OLDEST, NEWEST], ids=["oldest", "newest"])
async def test_package_sees_the_current_checkpoint_directory(comparison: Comparison, package: Package) -> None:
    comparison.python = str(install_python(package))
    comparison.checkpoint_directory = "saved"
    script = "from finder import value\npathlib.Path('saved', 'log').mkdir(parents=True, exist_ok=True)"
    assert await comparison.compare({"finder": script}) == [None]


async def test_worker_ends_if_an_early_import_turns_out_to_be_visible(comparison: Comparison) -> None:
    script = "if os.getenv('CIUIC_ATTEMPT') == '2':\n    os.environ['SETTING'] = 'resume'\nfrom native import value"
    await comparison.run(1, {"only": script}, last_line="has changed settings before it imports native")


@pytest.mark.parametrize(
    ("script", "edited", "obstacle"),
    [
        ("import connected\nvalue = 0", "unused", "a socket or a pipe was already open"),
        ("import settings\nvalue = getattr(settings, 'edited', 0)", "app/settings.py", "The code has changed"),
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
    """An import that initializes CUDA is the fork point, so the imports before it are not repeated."""
    variables = simulated_gpus.build_variables(tmp_path / "gpus")
    obstacles = await comparison.compare({"rank 0": GPU, "rank 1": GPU}, attempts=3, environment=variables)
    assert obstacles == [None, None]
