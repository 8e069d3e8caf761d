"""Tests of SIGTERM during the agent's startup, and of shutdown while one of its threads is blocked."""

import subprocess
import sys
from pathlib import Path

from tests.component.agent.conftest import NewAgent
from tools.processes.waiting import eventually

SIGTERM_DURING_IMPORT = """
import os, runpy, signal, sys, types
class FakeMain(types.ModuleType):
    def __getattr__(self, name):
        if name != "main": raise AttributeError(name)
        os.kill(os.getpid(), signal.SIGTERM)
        return lambda _, signals: print([signal.Signals(number).name for number in signals])
sys.modules["ciuic_agent.bootstrap"] = types.SimpleNamespace(set_up_agent=lambda environ: None)
sys.modules["ciuic_agent.main_loop"] = FakeMain("main")
runpy.run_module("ciuic_agent", run_name="__main__")
"""
BLOCKING_DNS = """
import os, socket, time
def block(*_, **__):
    open(os.environ["LOOKUP_MARKER"], "w").close()
    time.sleep(3600)
socket.getaddrinfo = block
"""


def test_sigterm_during_imports_is_not_lost() -> None:
    """The kernel drops a signal for which PID 1 has no handler."""
    result = subprocess.run([sys.executable, "-c", SIGTERM_DURING_IMPORT], capture_output=True, text=True, check=True)
    assert result.stdout == "['SIGTERM']\n", result.stderr


async def test_shutdown_does_not_wait_for_a_dns_lookup(new_agent: NewAgent, tmp_path: Path) -> None:
    marker = tmp_path / "lookup-started"
    (tmp_path / "sitecustomize.py").write_text(BLOCKING_DNS)
    agent = new_agent(
        server_url="ws://agent_server.nowhere:1/agent",
        environment={"PYTHONPATH": str(tmp_path), "LOOKUP_MARKER": str(marker)},
    )
    await eventually("the DNS lookup starts", marker.exists)
    assert agent.process is not None
    agent.process.terminate()
    assert await eventually("the agent exits", lambda: agent.process is not None and agent.process.poll() is not None)
    assert agent.process.returncode == 143
