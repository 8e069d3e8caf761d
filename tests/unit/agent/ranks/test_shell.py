"""Tests that a command of `kubectl deepseek exec` has a rank's variables, but takes no part in the job."""

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from ciuic_agent.ranks import shell
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.ranks.per_node import WorkerDiscovery
from ciuic_api.wire.agent_config import ENV as CONFIG_ENV
from ciuic_api.wire.messages import Directive
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tools.processes.waiting import GUARD_SECONDS

SCRIPT = """
import json, os, sys
from ciuic import progress
progress.step(7)
print(json.dumps({"environ": dict(os.environ), "directory": os.getcwd(), "hook": "ciuic.hook.startup" in sys.modules}))
sys.exit(3)
"""


class Pod:
    def __init__(self, directory: Path) -> None:
        self.scratch = directory / "scratch"
        self.workspace = directory / "workspace"
        self.workspace.mkdir()
        (self.workspace / "script.py").write_text(SCRIPT)
        config = agent_config(
            training=None,
            command=("train",),
            nodes=2,
            ranks_per_node=2,
            startup_hook=True,
            hidden_variables=("STORE_KEY",),
            working_directory=str(self.workspace),
        )
        self.environ = {
            "PATH": os.environ["PATH"],
            "CIUIC_SCRATCH_PATH": str(self.scratch),
            CONFIG_ENV: msgspec.json.encode(config).decode(),
            "STORE_KEY": "hidden-value",
            "HF_TOKEN": "private-value",
            "WANDB_RUN_ID": "the-jobs-run",
        }
        self.launcher = Launcher(config, self.environ, directory, self.scratch)

    def run(self, *command: str, environ: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
        environ = environ or self.environ
        return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=GUARD_SECONDS)

    def execute(self, rank: int, *command: str) -> subprocess.CompletedProcess[str]:
        return self.run(sys.executable, "-m", shell.__name__, str(rank), *command)


@pytest.fixture
def pod(tmp_path: Path) -> Pod:
    return Pod(tmp_path)


def test_command_has_the_variables_of_the_rank_and_leaves_no_trace(pod: Pod) -> None:
    _, rank = pod.launcher.prepare_ranks(Directive(attempt=1, run=True, slot=1, rendezvous="10.9.8.7:23456"))
    before = read_tree(pod.scratch)
    result = pod.execute(3, sys.executable, "script.py")
    assert result.returncode == 3, result.stderr
    seen = json.loads(result.stdout)
    assert seen["directory"] == str(pod.workspace) and not seen["hook"]
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "OMP_NUM_THREADS", "HF_TOKEN", "PATH"):
        assert seen["environ"][name] == rank.environ[name]
    for text in ("10.9.8.7", "23456", "attempt-1", "hidden-value", "the-jobs-run"):
        assert text not in result.stdout
    assert read_tree(pod.scratch) == before
    assert not any(b"private-value" in content for content in before.values())

    pod.run(sys.executable, str(pod.workspace / "script.py"), environ=dict(rank.environ))
    assert read_tree(pod.scratch) != before, "with all of the rank's variables, the same script is a worker"


@pytest.mark.parametrize("is_from_shell", [True, False])
def test_background_process_of_a_shell_is_not_discovered(tmp_path: Path, is_from_shell: bool) -> None:
    """A launcher that outlives its shell becomes a child of the agent, whose place this test takes."""
    script = "LOCAL_RANK=0 RANK=0 WORLD_SIZE=1 sh -c 'echo ready; read line'; true"
    environ = shell.isolate_environ({}) if is_from_shell else {}
    with subprocess.Popen(["sh", "-c", script], env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        scan = WorkerDiscovery(tmp_path, per_node=True, nodes=1, now=0)._scan_processes()
    assert bool(scan.workers) is not is_from_shell


def test_command_runs_before_the_ranks_have_started(pod: Pod) -> None:
    result = pod.execute(0, "env")
    assert "HF_TOKEN=" in result.stdout and "hidden-value" not in result.stdout
    assert "rank 0 has not started yet" in result.stderr
    missing = pod.execute(0, "no-such-program")
    assert missing.returncode == 127 and "no-such-program cannot be started" in missing.stderr
