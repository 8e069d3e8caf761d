"""The code that runs inside a user's process works on Python 3.9 and without our dependencies."""

import subprocess
from pathlib import Path

from ciuic_agent.interpreter import build_python_path
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.python_versions import OLDEST, install_python
from tools.processes.agent_process import get_process_name
from tools.processes.waiting import GUARD_SECONDS

IMPORT_ALL = """
import importlib, pkgutil, sys
from unittest.mock import Mock
sys.modules.update({name: Mock() for name in ("deepspeed", "torch", "torch.distributed", "torch.nn")})
import ciuic
for module in pkgutil.walk_packages(ciuic.__path__, "ciuic."):
    importlib.import_module(module.name)
"""
REPORT_PROGRESS = """
import signal, sys
from ciuic import progress
assert sys.version_info[:2] == (3, 9)
progress.step(7, loss=0.5)
with progress.phase("eval"):
    signal.pause()
"""


def test_every_module_imports_on_python_39() -> None:
    subprocess.run(
        [install_python(OLDEST), "-Sc", IMPORT_ALL],
        env={"PYTHONPATH": build_python_path({})},
        check=True,
        timeout=GUARD_SECONDS,
    )


async def test_a_script_reports_progress_from_python_39(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(REPORT_PROGRESS)
    agent = new_agent(
        command=(str(install_python(OLDEST)), str(tmp_path / "train.py")),
        environment={"PYTHONPATH": build_python_path({})},
        prefork=True,
    )
    await start_ranks(agent_server, agent)
    await agent_server.wait_for_report(
        0, "the rank evaluates", lambda report: [(rank.step, rank.phase) for rank in report.ranks] == [(7, "eval")]
    )
    assert [get_process_name(pid) for pid in agent.ranks()] == ["python3.9"]
    assert len(agent.parents()) == 1
    assert "startup hook" not in agent.log
