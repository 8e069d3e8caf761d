"""Differential test: a script observes the same with `prefork: Auto` as when its ranks are started by exec."""

import asyncio
import json
import logging
import os
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.ranks.processes import start_rank
from ciuic_api.wire.messages import Directive
from tests.support.builders import agent_config
from tests.support.waiting import eventually

REPORT = """
import json, os, pathlib, sys
pathlib.Path(f"report-{os.environ['RANK']}.json").write_text(json.dumps({
    "forked": pathlib.Path("/proc/self/comm").read_text().startswith("rank-"),
    "draws": globals().get("draws", []),
    "observed": {
        "value": value,
        "environ": dict(os.environ),
        "path": sys.path,
        "argv": [sys.argv, sys.orig_argv],
        "main": [__file__, type(__loader__).__name__, sorted(globals())],
    },
}))
"""
NUMPY = """
import os, random, threading
import numpy.random
draws = [random.random(), numpy.random.random()]
random.seed(1), numpy.random.seed(1)
numpy.ones((512, 512)) @ numpy.ones((512, 512))
native_threads = len(os.listdir("/proc/self/task")) - threading.active_count()
value = [random.random(), numpy.random.random(), native_threads]
"""
TORCH = """
import torch
draws = [torch.initial_seed(), torch.rand(4).tolist()]
torch.manual_seed(1)
value = [torch.rand(4).tolist(), torch.ones(1 << 20).sum().item(), torch.__config__.parallel_info()]
"""
DATASETS = {
    "site/datasets/__init__.py": """
import pathlib, threading
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
pathlib.Path(f"/proc/self/task/{thread.native_id}/comm").write_text("jemalloc_bg_thd")
""",
    "site/datasets/fingerprint.py": "import random; fingerprint_rng = random.Random()",
}
"""A stub with the allocator thread and the random generator that importing datasets creates."""
THREAD_THEN_SLOW_IMPORT = """
import signal, threading
value = threading.Thread(target=threading.Event().wait, daemon=True).start()
import colorsys
if "RANK" not in os.environ:
    signal.pause()
"""
"""The import never finishes in the fork server, so the ranks only start if the server gives up early."""
SETTINGS = {"app/settings.py": "import os; os.environ['HF_HOME'] = '/models'"}
READS_SETTING = "value = os.getenv('HF_HOME')"
OPTIONAL_IMPORT = "try:\n    from helper import __file__ as value\nexcept ImportError:\n    value = None"


@dataclass(frozen=True, kw_only=True)
class Case:
    script: str = "from accelerate import value"
    """Sets `value`, which must be equal under fork and exec, and optionally `draws`, which must differ between ranks."""
    library: str = "value = __file__"
    """The source of a stub that replaces accelerate, a preloadable package."""
    files: dict[str, str] = field(default_factory=dict)
    """Relative to the working directory. The script is in `app/`, and `site/` is on PYTHONPATH."""
    environ: dict[str, str] = field(default_factory=dict)
    exec_reason: str = ""
    """The logged reason for falling back to exec; empty if the ranks must be forked."""


def build_compiler_case(compiler: str, script: str = "", *, is_preloaded: bool = False) -> Case:
    """Return a case in which a stub of torch's compiler, with the source `compiler`, is imported after `script` has run."""
    files = {
        "site/deepspeed.py": "import torch._inductor.config",
        "site/torch/__init__.py": "from unittest.mock import Mock\ncuda = default_generator = Mock(is_initialized=bool)",
        "site/torch/_inductor/config.py": "",
        "site/torch/_inductor/compile_fx.py": f"import os, threading\npid = os.getpid()\n{compiler}",
        "app/engine.py": "from torch._inductor.compile_fx import pid, value",
    }
    check = f"assert (pid != os.getpid()) == ({is_preloaded} and open('/proc/self/comm').read().startswith('rank-'))"
    return Case(script=f"import os, deepspeed\n{script}\nfrom engine import pid, value\n{check}", files=files)


CASES = {
    "numpy-rng-and-threads": Case(script=NUMPY),
    "numpy-thread-override": Case(script=NUMPY, environ={"OPENBLAS_NUM_THREADS": "1"}),
    "torch-rng-and-threads": Case(script=TORCH),
    "settings-first": Case(
        script="import settings\nfrom accelerate import value",
        library=READS_SETTING,
        files=SETTINGS,
        exec_reason="line 1 imports settings",
    ),
    "settings-between": Case(
        script="import numpy, settings\nfrom accelerate import value", library=READS_SETTING, files=SETTINGS
    ),
    "settings-last": Case(
        script="from accelerate import value\nimport settings", library=READS_SETTING, files=SETTINGS
    ),
    "inline-setting": Case(
        script="from os import environ as e; e['HF_HOME'] = '/models'; from accelerate import value",
        library=READS_SETTING,
        exec_reason="line 1 runs code",
    ),
    "import-reads-thread-count": Case(library="value = [os.getenv('OMP_NUM_THREADS'), os.getenv('MKL_NUM_THREADS')]"),
    "import-reads-rank": Case(library="value = os.getenv('RANK')", exec_reason="uses RANK"),
    "import-tests-for-rank": Case(library="value = b'LOCAL_RANK' in os.environb", exec_reason="uses LOCAL_RANK"),
    "import-requires-rank": Case(library="value = os.environ['RANK']", exec_reason="could not be preloaded"),
    "import-copies-environment": Case(library="value = os.environ.copy().get('RANK')", exec_reason="whole environment"),
    "import-sets-variable": Case(library="value = os.environ['CACHE'] = '/cache'"),
    "import-sets-rank-variable": Case(
        library="value = os.environ['MASTER_PORT'] = '1'", exec_reason="uses MASTER_PORT"
    ),
    "local-package": Case(files={"app/accelerate.py": "value = __file__"}, exec_reason="line 1 imports accelerate"),
    "local-dependency": Case(
        library=OPTIONAL_IMPORT, files={"app/helper.py": "", "site/helper.py": ""}, exec_reason="shadows"
    ),
    "local-optional-dependency": Case(library=OPTIONAL_IMPORT, files={"app/helper.py": ""}, exec_reason="shadows"),
    "local-server-dependency": Case(
        script="import accelerate\nfrom socket import __file__ as value",
        files={"app/socket.py": ""},
        exec_reason="shadows",
    ),
    "output-directory": Case(files={"app/accelerate/log.txt": ""}),
    "working-directory": Case(files={"accelerate.py": "value = __file__", "socket.py": "raise SystemExit"}),
    "annotations": Case(script="import accelerate\ndef f(x: int): ...\nvalue = repr(f.__annotations__)"),
    "datasets": Case(
        script="from datasets.fingerprint import fingerprint_rng\nvalue, draws = 0, [fingerprint_rng.random()]",
        files=DATASETS,
    ),
    "thread-ends-preloading": Case(library=THREAD_THEN_SLOW_IMPORT, exec_reason="has 2 threads"),
    "compiler": build_compiler_case("value = 1", is_preloaded=True),
    "compiler-setting": build_compiler_case(
        "value = os.getenv('TORCHINDUCTOR_X')", "os.environ['TORCHINDUCTOR_X'] = '1'"
    ),
    "compiler-reads-rank": build_compiler_case("value = os.getenv('RANK')"),
    "compiler-starts-thread": build_compiler_case(
        "value = threading.Thread(target=threading.Event().wait, daemon=True).start()"
    ),
    "safe-path": Case(environ={"PYTHONSAFEPATH": "1"}),
}


async def run_ranks(root: Path, environ: dict[str, str], *, prefork: bool) -> list[dict[str, Any]]:
    """Run the script in two ranks of one pod and return their reports."""
    command = (sys.executable, "app/train.py", "--flag")
    launcher = Launcher(
        agent_config(command=command, ranks_per_node=2, prefork=prefork), environ, root / "memory", root / "scratch"
    )
    server = launcher.start_fork_server()
    ranks = []
    try:
        if server is not None:
            ready = asyncio.Event()
            server.watch(asyncio.get_running_loop(), ready.set)
            await asyncio.wait_for(ready.wait(), 120)
        ranks = [
            start_rank(start.number, start.command, start.environ, server, None, lambda *_: None, lambda: None)
            for start in launcher.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:20000"))
        ]
        await eventually("the ranks exit", lambda: all(rank.output and rank.output.at_eof for rank in ranks), 120)
    finally:
        pids = [rank.pid for rank in ranks]
        if server is not None:
            pids.append(server.pid)
            server.mark_reaped()
        for pid in filter(None, pids):
            # Forked ranks are not children of this process.
            with suppress(ChildProcessError):
                await asyncio.to_thread(os.waitpid, pid, 0)
    reports = [root / f"report-{rank.rank}.json" for rank in ranks]
    assert all(report.exists() for report in reports), [rank.lines for rank in ranks]
    return [json.loads(report.replace(root / "consumed.json").read_text()) for report in reports]


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=name, marks=pytest.mark.suite("scripts" if name.startswith("torch") else "default"))
        for name, case in CASES.items()
    ],
)
async def test_fork_matches_exec(
    case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    files = {"app/train.py": case.script + REPORT, "site/accelerate.py": f"import os\n{case.library}"} | case.files
    for name, source in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "ciuic_agent")
    python_path = str(tmp_path / "site")
    environ = {"PATH": os.environ["PATH"], "PYTHONPATH": python_path, "OMP_NUM_THREADS": "2"} | case.environ

    expected = await run_ranks(tmp_path, environ, prefork=False)
    actual = await run_ranks(tmp_path, environ, prefork=True)

    assert [rank["observed"] for rank in actual] == [rank["observed"] for rank in expected]
    for first, second in (expected, actual):
        assert all(draw != other for draw, other in zip(first["draws"], second["draws"], strict=True))
    assert [rank["forked"] for rank in actual] == [not case.exec_reason] * 2
    assert case.exec_reason in caplog.text
