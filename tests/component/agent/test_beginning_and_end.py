"""The agent as process 1: asked to end before it has begun, and ending while something of it hangs."""

import os
import subprocess
import sys
from pathlib import Path

from tests.component.agent.conftest import NewAgent
from tests.support.waiting import eventually

ASKED_WHILE_IT_IMPORTS = """
import os, runpy, signal, sys, types
class Serving(types.ModuleType):
    def __getattr__(self, name):
        if name != "main": raise AttributeError(name)
        os.kill(os.getpid(), signal.SIGTERM)
        return lambda _, asked: print([signal.Signals(one).name for one in asked])
sys.modules["ciuic_trainer.agent.bootstrap"] = types.SimpleNamespace(begin=lambda environ: None)
sys.modules["ciuic_trainer.agent.main"] = Serving("serving")
runpy.run_module("ciuic_trainer.agent", run_name="__main__")
"""
NO_NAMES = """
import os, socket, time
def never(*_, **__):
    open(os.environ["ASKED"], "w").close()
    time.sleep(3600)
socket.getaddrinfo = never
"""


def test_who_asks_it_to_end_while_it_imports_is_heard() -> None:
    """The kernel drops a signal for which process 1 has no handler."""
    ended = subprocess.run([sys.executable, "-c", ASKED_WHILE_IT_IMPORTS], capture_output=True, text=True, check=True)
    assert ended.stdout == "['SIGTERM']\n", ended.stderr


async def test_its_end_waits_for_no_name_server(new_agent: NewAgent, tmp_path: Path) -> None:
    asked = tmp_path / "asked"
    (tmp_path / "sitecustomize.py").write_text(NO_NAMES)
    paths = os.pathsep.join((str(tmp_path), os.environ.get("PYTHONPATH", "") or os.pathsep.join(sys.path)))
    agent = new_agent(server_url="ws://hub.nowhere:1/agent", environment={"PYTHONPATH": paths, "ASKED": str(asked)})
    await eventually("it asks where the operator is", asked.exists)
    assert agent.process is not None
    agent.process.terminate()
    assert await eventually("it has ended", lambda: agent.process is not None and agent.process.poll() is not None)
    assert agent.process.returncode == 143
