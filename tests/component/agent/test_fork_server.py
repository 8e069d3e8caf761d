"""Tests that forked ranks behave like new processes, and that the agent falls back to exec when it cannot fork."""

import json
import os
import signal
from pathlib import Path

import pytest

from ciuic_api.wire.messages import AgentState
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import has_exited, request_start, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import get_process_name, rank_command
from tests.support.waiting import eventually


@pytest.fixture
def prefork() -> bool:
    return True


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """Create a directory with a stub of the preloadable package `accelerate`."""
    directory = tmp_path / "packages"
    (directory / "accelerate").mkdir(parents=True)
    return directory


async def test_forked_ranks_draw_different_random_numbers(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    random_values = []
    for attempt in (1, 2):
        output_file = tmp_path / "seen.json"
        if attempt == 1:
            agent = new_agent(command=rank_command("environment", output_file))
        await start_ranks(agent_server, agent, attempt)
        await eventually("the rank writes its environment", output_file.exists)
        random_values.append(json.loads(output_file.read_text())["random_values"])
        output_file.unlink()
    assert random_values[0][0] != random_values[1][0]
    assert random_values[0][1] != random_values[1][1]


async def test_dead_fork_server_is_replaced_without_affecting_ranks(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await start_ranks(agent_server, agent)
    ranks, server = agent.ranks(), agent.fork_server()
    os.kill(server, signal.SIGKILL)
    await eventually("the agent detects the exit", lambda: "stopped using the fork server" in agent.log)
    assert agent.ranks() == ranks
    assert agent_server.reports[0][-1].state is AgentState.RUNNING
    await start_ranks(agent_server, agent, attempt=2)
    assert agent.fork_server() != server
    assert [get_process_name(pid) for pid in agent.ranks()] == ["rank-00000"]


async def test_unresponsive_fork_server_falls_back_to_exec(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    """A delayed fork must not start a duplicate rank."""
    agent = new_agent(command=rank_command("sleep"))
    await start_ranks(agent_server, agent)
    os.kill(agent.fork_server(), signal.SIGSTOP)
    await start_ranks(agent_server, agent, attempt=2)
    await agent.wait_for_log("rank 0 is started by exec: the fork server did not respond")
    assert len(agent.ranks()) == 1
    assert get_process_name(agent.ranks()[0]).startswith("python")


@pytest.mark.parametrize(
    ("imported", "problem"),
    [
        (
            "import threading, time\nthreading.Thread(target=time.sleep, args=(600,), daemon=True).start()",
            "has 2 threads",
        ),
        (
            "import sys, types\ncuda = types.SimpleNamespace(is_initialized=lambda: True)\n"
            "sys.modules['torch'] = types.SimpleNamespace(cuda=cuda, set_num_threads=print)",
            "has an accelerator context",
        ),
    ],
)
async def test_fork_unsafe_import_falls_back_to_exec(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, package: Path, imported: str, problem: str
) -> None:
    (package / "accelerate" / "__init__.py").write_text(imported)
    script = tmp_path / "own.py"
    script.write_text("import accelerate, signal\nprint('runs', flush=True)\nsignal.pause()\n")
    agent = new_agent(command=("python", str(script)), environment={"PYTHONPATH": str(package)})
    await start_ranks(agent_server, agent)
    await eventually("the rank runs", lambda: "[rank 0] runs" in agent.log)
    await agent.wait_for_log(f"rank 0 is started by exec: the fork server {problem}")


async def test_import_error_is_reported_as_a_rank_failure(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, package: Path
) -> None:
    (package / "accelerate" / "__init__.py").write_text("raise ImportError('no such device')\n")
    script = tmp_path / "own.py"
    script.write_text("import accelerate\n")
    agent = new_agent(command=("python", str(script)), environment={"PYTHONPATH": str(package)})
    await request_start(agent_server, agent)
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.failure is not None
    assert report.failure.cause == "ImportError: no such device"


async def test_exit_handlers_can_pickle_script_classes(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """A script may save its final checkpoint in an exit handler."""
    script, saved = tmp_path / "train.py", tmp_path / "saved"
    script.write_text(
        "import atexit, pathlib, pickle\nimport numpy\nclass Config:\n    pass\n"
        f"atexit.register(lambda: pathlib.Path({str(saved)!r}).write_bytes(pickle.dumps(Config())))\n"
    )
    await request_start(agent_server, new_agent(command=("python", str(script))))
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.ranks[0].exit_code == 0 and b"Config" in saved.read_bytes()


async def test_forked_script_supports_symlinks_chdir_and_excepthook(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """Exit code 7 shows that the script's exception hook has run."""
    repository = tmp_path / "repository"
    repository.mkdir()
    (repository / "sibling.py").touch()
    (repository / "train.py").write_text(
        "import numpy, inspect, os, pathlib, sys\nimport sibling\nos.chdir('/')\ninspect.getsource(sys.modules['__main__'])\n"
        "assert pathlib.Path(__file__).exists()\nsys.excepthook = lambda *_: os._exit(7)\nraise ValueError\n"
    )
    (tmp_path / "linked.py").symlink_to(repository / "train.py")
    await request_start(agent_server, new_agent(command=("python", str(tmp_path / "linked.py"))))
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.ranks[0].exit_code == 7, report.failure


async def test_a_script_that_was_edited_does_not_get_stale_imports(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, package: Path
) -> None:
    (package / "accelerate" / "__init__.py").write_text("import os\nmode = os.getenv('MODE')\n")
    script = tmp_path / "own.py"
    script.write_text("import accelerate, signal\nprint('mode', accelerate.mode)\nsignal.pause()\n")
    agent = new_agent(command=("python", str(script)), environment={"PYTHONPATH": str(package)})
    await start_ranks(agent_server, agent)
    await agent.wait_for_log("[rank 0] mode None")
    script.write_text("import os\nos.environ['MODE'] = 'edited'\n" + script.read_text())
    await start_ranks(agent_server, agent, attempt=2)
    await agent.wait_for_log("[rank 0] mode edited")


async def test_a_traceback_begins_with_the_script(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    script = tmp_path / "own.py"
    script.write_text("import numpy\n\ndef deep():\n    raise KeyError('x')\n\ndeep()\n")
    agent = new_agent(command=("python", str(script), "--flag"))
    await request_start(agent_server, agent)
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.failure is not None
    assert report.failure.exit_code == 1
    frames = [line for line in agent.log.splitlines() if "  File " in line]
    assert [line.split('"')[1] for line in frames] == [str(script)] * 2


async def test_preloaded_objects_are_finalized_at_exit(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, package: Path
) -> None:
    """Otherwise bindings such as Triton's print leak warnings that hide the rank's last log line."""
    (package / "accelerate" / "__init__.py").write_text(
        "import os\n\nclass Held:\n    def __del__(self, write=os.write):\n        write(1, b'finalized\\n')\n\n"
        "held = Held()\nheld.itself = held\n"
    )
    script = tmp_path / "own.py"
    script.write_text("import accelerate\n")
    agent = new_agent(command=("python", str(script)), environment={"PYTHONPATH": str(package)})
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert "started by exec" not in agent.log
    await agent.wait_for_log("[rank 0] finalized")
