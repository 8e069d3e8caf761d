"""The code that runs inside a user's process works on Python 3.9 and without our dependencies."""

import os
import subprocess
import sys
from pathlib import Path

from ciuic.ipc import messages
from ciuic_agent.interpreter import build_python_path
from ciuic_agent.ranks.reporting import decode_rank_message
from ciuic_api.wire.lineage import CheckpointId
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import start_ranks
from tests.contract.test_layout import CONTRACTS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.oldest_python import install_oldest_python
from tests.support.processes.agents import get_process_name
from tests.support.processes.ranks import single_rank_env
from tests.support.waiting import GUARD_SECONDS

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
SAVE_AND_LOAD = """
import os, sys
sys.modules.update(dict.fromkeys(sys.argv[1:]))
import torch
from ciuic import checkpoint
saved, loaded = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
assert checkpoint.load(saved) == 0
checkpoint.save(3, saved, final=True)
draw = torch.rand(1)
os.environ["CIUIC_RESTORE"] = "3.a1"
checkpoint._get_checkpointer.cache_clear()
assert checkpoint.load(loaded) == 3
assert torch.equal(loaded.weight, saved.weight) and torch.rand(1) == draw
"""


def test_every_module_imports_on_python_39() -> None:
    subprocess.run(
        [install_oldest_python(), "-Sc", IMPORT_ALL],
        env={"PYTHONPATH": build_python_path({})},
        check=True,
        timeout=GUARD_SECONDS,
    )


async def test_a_script_reports_progress_from_python_39(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(REPORT_PROGRESS)
    agent = new_agent(
        command=(str(install_oldest_python()), str(tmp_path / "train.py")),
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


def test_the_checkpoint_api_needs_only_torch(tmp_path: Path) -> None:
    env = single_rank_env(tmp_path)
    hidden = [*CONTRACTS["user-process"]["forbidden_modules"], "deepspeed", "transformers"]
    with messages.bind(env.messages_socket) as receiver:
        subprocess.run(
            [sys.executable, "-c", SAVE_AND_LOAD, *hidden],
            env=os.environ | env.to_environ(),
            check=True,
            timeout=GUARD_SECONDS,
        )
        message = decode_rank_message(receiver.recv(messages.MAX_DATAGRAM_BYTES))
    assert message == messages.CheckpointWritten(0, CheckpointId(3, 1), persist=False)
