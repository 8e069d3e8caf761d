"""Tests how the agent supervises its part of a Ray cluster.

An imitation has the functions of Ray that the hook wraps.
"""

import os
import signal
import sys

import pytest

from ciuic_agent.ranks.ray_cluster import find_failed_actor
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE, Actor, AgentState
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.api_server import free_ports

FILES = {
    "ray/__init__.py": "",
    "ray/_private/services.py": "def start_raylet(is_head_node): pass",
    "ray/_private/worker.py": "def connect(node, session, mode): pass\ndef _changeproctitle(title, next_title): pass",
    "ray/start.py": """
import os, subprocess, sys
from ray._private import services
services.start_raylet(is_head_node=os.environ["NODE_RANK"] == "0")
for role in sys.argv[1:]:
    subprocess.Popen([sys.executable, "actor.py", role], env=os.environ | {"RANK": "0", "LOCAL_RANK": "0"})
""",
    "actor.py": """
import os, pathlib, sys, time
from ciuic.hook.heartbeats import heartbeats
from ray._private import worker
worker.connect(None, "", mode=1)
worker._changeproctitle("", "ray::" + sys.argv[1])
pathlib.Path(sys.argv[1]).write_text(str(os.getpid()))
for _ in sys.argv[1]:
    heartbeats.count_optimizer_step(sys)
time.sleep(3600)
""",
    "driver.py": "import os, sys\nfrom ray._private import worker\nworker.connect(None, '', mode=0)\nexec(sys.argv[1])",
}


async def start_pod(server: FakeAgentServer, new_agent: NewAgent, slot: int, script: str) -> AgentProcess:
    agent = new_agent(command=("bash", "-c", script.replace("python", sys.executable)), nodes=2, ranks_per_node=2)
    for name, text in FILES.items():
        (agent.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (agent.directory / name).write_text(text)
    await quiesce(server, agent, 1, slot=slot)
    await server.send_directive(0, start_directive(1, "127.0.0.1:1", slot=slot, per_node=True))
    return agent


async def test_node_outlives_its_command_and_its_actors_until_the_driver_succeeds(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = await start_pod(agent_server, new_agent, 1, "python -m ray.start Learner")
    await agent_server.wait_for_report(0, "the steps", lambda report: [rank.step for rank in report.ranks] == [7, 7])
    os.kill(int((agent.directory / "Learner").read_text()), signal.SIGKILL)
    report = await agent_server.wait_for_report(0, "the death", lambda report: report.ray and report.ray.dead_actors)
    assert report.ray is not None and report.ray.dead_actors[0].name == "Learner"
    assert report.state is AgentState.RUNNING and report.failure is None and report.ranks[0].step == 7
    directive = start_directive(1, "127.0.0.1:1", slot=1, per_node=True, has_driver_succeeded=True)
    await agent_server.send_directive(0, directive)
    report = await agent_server.wait_for_report(0, "the end", lambda report: report.state is AgentState.EXITED)
    assert [rank.exit_code for rank in report.ranks] == [0, 0]


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [("os._exit(0)", 0), ("sys.exit(3)", 3), ("1/0", 1), ("os.kill(os.getpid(), 9)", UNKNOWN_SIGNAL_EXIT_CODE)],
)
async def test_result_is_that_of_the_driver(
    agent_server: FakeAgentServer, new_agent: NewAgent, code: str, exit_code: int
) -> None:
    await start_pod(agent_server, new_agent, 0, f"python -m ray.start; python driver.py '{code}' | tee log")
    report = await agent_server.wait_for_report(0, "the end", lambda report: report.state is AgentState.EXITED)
    assert report.ray is not None and [rank.exit_code for rank in report.ranks] == [exit_code] * 2


async def test_driver_that_crashes_before_it_connects_fails(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=("bash", "-c", f"{sys.executable} broken.py | tee log"), nodes=1)
    (agent.directory / "broken.py").write_text("import verl_typo")
    for name in ("ray/scripts/scripts.py", "ray/__init__.py"):
        (agent.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (agent.directory / name).write_text("def init(**_): pass\ndef nodes(): return [{'Alive': True}]")
    await quiesce(agent_server, agent, 1)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    await agent_server.send_directive(0, start_directive(1, address, per_node=True, starts_ray=True))
    report = await agent_server.wait_for_report(0, "the end", lambda report: report.state is AgentState.EXITED)
    assert report.failure is not None and "verl_typo" in report.failure.cause


def test_innermost_actor_of_a_nested_error_is_named() -> None:
    outer = "RayTaskError: \x1b[36mray::TaskRunner.run()\x1b[39m (pid=4, ip=10.0.0.1, actor_id=ab, repr=<x>)"
    death = ["ActorDiedError: died", "\tclass_name: a.b.WorkerDict", "\tactor_id: cd", "\tpid: 5", "\tip: 10.0.0.2"]
    assert find_failed_actor([outer]) == Actor(name="TaskRunner", pid=4, address="10.0.0.1")
    assert find_failed_actor([outer, *death]) == Actor(name="WorkerDict", pid=5, address="10.0.0.2", has_died=True)
