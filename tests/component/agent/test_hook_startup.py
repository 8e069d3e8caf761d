"""Tests how the startup hook loads and which processes it registers. No test here imports torch."""

import subprocess
import venv
from pathlib import Path

import pytest

from ciuic.hook.startup import find_launcher
from ciuic.ipc import exits, processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, Fact
from ciuic.ipc.progress import Source
from ciuic.protocol.phases import Phase
from ciuic_agent.bootstrap import install_pth_files
from ciuic_agent.ranks.launch import Launcher
from tests.support.builders import agent_config
from tests.support.processes.hooked import HookedAttempt

PRELUDE = """
import os, subprocess, sys, threading
from ciuic import progress
from ciuic.hook import registration
from ciuic.hook.heartbeats import heartbeats
def step(): heartbeats.count_optimizer_step(None)
"""


@pytest.fixture
def attempt(tmp_path: Path) -> HookedAttempt:
    return HookedAttempt(tmp_path)


def test_worker_registers_silently_and_imports_no_third_party_package(attempt: HookedAttempt) -> None:
    code = "import sys; assert not {'torch', 'numpy', 'msgspec', 'pydantic', 'psutil'} & set(sys.modules)"
    assert attempt.run(code, LOCAL_RANK="1", RANK="5", WORLD_SIZE="8") == ""
    record = attempt.read_workers()[1]
    assert (record.worker.rank, record.worker.world_size, record.error.traceback) == (5, 8, "")
    assert attempt.readers[1].read() is None


def test_existing_sitecustomize_still_runs(attempt: HookedAttempt) -> None:
    attempt.add_module("sitecustomize.py", "print('first'); value = 7")
    assert attempt.run("import sitecustomize; print(sitecustomize.value)", LOCAL_RANK="0") == "first\n7\n"
    assert attempt.read_workers()


@pytest.mark.parametrize("on_volume", [False, True])
def test_hook_survives_an_overwritten_python_path(attempt: HookedAttempt, on_volume: bool) -> None:
    prefix = attempt.directory / "venv"
    venv.create(prefix, symlinks=True)
    install_pth_files(f"{prefix}/bin", {"/", str(prefix) if on_volume else "/data"})
    environ = {"PYTHONPATH": ".", "LOCAL_RANK": "0", ATTEMPT_DIR: str(attempt.directory)}
    subprocess.run([prefix / "bin/python", "-c", "pass"], env=environ, check=True)
    assert bool(attempt.read_workers()) != on_volume


def test_script_runs_when_the_hook_fails(attempt: HookedAttempt) -> None:
    output = attempt.run("print('trained')", LOCAL_RANK="0", CIUIC_ATTEMPT_DIR="/nonexistent")
    assert "hook.mode: Disabled" in output and output.endswith("trained\n")


def test_unknown_library_version_imports_normally(attempt: HookedAttempt) -> None:
    attempt.add_module("torch.py", "")
    assert attempt.run("import torch; print(type(torch.__loader__).__name__)").endswith("SourceFileLoader\n")


@pytest.mark.parametrize("enabled", [True, False])
def test_setting_controls_the_hook(tmp_path: Path, enabled: bool) -> None:
    launcher = Launcher(
        agent_config(command=("true",), startup_hook=enabled), {"PYTHONPATH": "/app"}, tmp_path, tmp_path
    )
    paths = launcher.build_environ()["PYTHONPATH"].split(":")
    assert "/app" in paths and (str(SITE_DIR) in paths) == enabled


def test_exception_is_recorded_despite_a_custom_excepthook(attempt: HookedAttempt) -> None:
    attempt.run("import sys; sys.excepthook = print; raise ValueError('bad batch')", exit_code=1, LOCAL_RANK="0")
    record = attempt.read_workers()[0]
    assert (
        record.has_ended
        and record.error.traceback.endswith("ValueError: bad batch\n")
        and "train.py" in record.error.traceback
    )


@pytest.mark.parametrize(
    "blocker",
    [
        "threading.Thread(target=threading.Event().wait, name='prefetch').start()",
        "from concurrent import futures; futures.ThreadPoolExecutor(1, 'prefetch').submit(threading.Event().wait)",
    ],
)
def test_process_exits_after_its_main_thread_crashes(attempt: HookedAttempt, blocker: str) -> None:
    code = f"{PRELUDE}registration.EXIT_TIMEOUT_SECONDS = 0\n{blocker}\nraise RuntimeError('bad batch')"
    output = attempt.run(code, exit_code=1, LOCAL_RANK="0")
    assert "still waiting for prefetch" in output and output.endswith("RuntimeError: bad batch\n")


@pytest.mark.parametrize(
    ("ending", "exit_code", "recorded"),
    [
        ("raise SystemExit(3)", 3, 3),
        ("try: sys.exit(1)\nexcept SystemExit: pass", 0, 0),
        ("import ctypes; ctypes.CDLL(None).exit(4)", 4, 4),
        ("os.execvp('true', ['true'])", 0, 0),
        ("try: os.execvp('missing', ['missing'])\nexcept OSError: os.kill(os.getpid(), 9)", -9, None),
        ("if not os.fork(): sys.exit(0)\nos.wait(); os.kill(os.getpid(), 9)", -9, None),
    ],
)
def test_exit_code_is_recorded(attempt: HookedAttempt, ending: str, exit_code: int, recorded: int | None) -> None:
    attempt.run(f"{PRELUDE}step()\n{ending}", exit_code=exit_code, LOCAL_RANK="0")
    (pid,) = processes.list_pids(attempt.directory)
    assert exits.read_own_code(attempt.directory, pid) == recorded


def test_thread_may_outlive_a_main_thread_that_returned(attempt: HookedAttempt) -> None:
    code = f"{PRELUDE}registration.EXIT_TIMEOUT_SECONDS = 0\nthreading.Timer(1.2, print, ['done']).start()"
    assert attempt.run(code, LOCAL_RANK="0") == "done\n"


def test_children_of_a_training_worker_are_ignored(attempt: HookedAttempt) -> None:
    attempt.add_module("torchrun", PRELUDE + "step()")
    code = "step()\nif not os.fork(): step(); sys.exit()\nos.wait()\nsubprocess.run([sys.executable, 'lib/torchrun'])\n"
    output = attempt.run(PRELUDE + code + "print(os.getpid())", LOCAL_RANK="0")
    pid = int(output.splitlines()[-1])  # Since Python 3.12, the fork first warns that the process has threads.
    record = attempt.readers[0].read()
    assert record is not None and (record.pid, record.step) == (pid, 1)
    assert attempt.read_workers()[0].pid == pid and not Fact.LAUNCHER.read(attempt.directory)


@pytest.mark.parametrize("trains", [True, False])
def test_child_replaces_its_parent_only_if_it_trains(attempt: HookedAttempt, trains: bool) -> None:
    attempt.add_module("child.py", f"{PRELUDE}if {trains}: step()\nprint(os.getpid())")
    child = int(attempt.run(PRELUDE + "subprocess.run([sys.executable, 'lib/child.py'])", LOCAL_RANK="0"))
    assert (attempt.read_workers()[0].pid == child) == trains


def test_next_program_replaces_a_worker_that_exited(attempt: HookedAttempt) -> None:
    attempt.run(PRELUDE + "step()", LOCAL_RANK="0")
    assert int(attempt.run("import os; print(os.getpid())", LOCAL_RANK="0")) == attempt.read_workers()[0].pid


def test_launcher_and_its_front_end_are_not_workers(attempt: HookedAttempt) -> None:
    attempt.add_module("torchrun", "")
    attempt.run(PRELUDE + "subprocess.run([sys.executable, 'lib/torchrun'])", LOCAL_RANK="0")
    assert attempt.read_workers() == {} and Fact.LAUNCHER.read(attempt.directory) == "torchrun"


def test_process_without_rank_variables_registers_when_it_joins(attempt: HookedAttempt) -> None:
    attempt.run(PRELUDE + "registration.get().join(3, 4); step()")
    record = attempt.readers[1].read()
    assert attempt.read_workers()[1].worker.rank == 3
    assert record is not None and (record.step, record.source, record.phase) == (1, Source.COUNTED, Phase.SCRIPT)


def test_cuda_graph_replay_is_activity(attempt: HookedAttempt) -> None:
    attempt.run("""
        from unittest.mock import MagicMock
        from ciuic.hook.activity import _ForwardProbe
        probe, torch = _ForwardProbe(), MagicMock()
        probe.attach_torch(torch)
        probe.poll()
        torch.cuda.CUDAGraph.replay(None)
        assert [probe.poll(), probe.poll()] == [True, False]
    """)


def test_explicit_steps_turn_automatic_steps_off(attempt: HookedAttempt) -> None:
    attempt.run(PRELUDE + "step(); progress.step(100); step()", LOCAL_RANK="0")
    record = attempt.readers[0].read()
    assert record is not None and (record.step, record.source) == (100, Source.EXPLICIT)


@pytest.mark.parametrize(
    ("arguments", "launcher"),
    [
        ("/usr/bin/torchrun train.py", "torchrun"),
        ("-W ignore -um torch.distributed.run", "torchrun"),
        ("-u -m deepspeed.launcher.launch", "deepspeed"),
        ("/bin/accelerate launch", "accelerate launch"),
        ("/bin/accelerate env", None),
        ("train.py --strategy deepspeed", None),
    ],
)
def test_launcher_is_recognized_by_its_command_line(arguments: str, launcher: str | None) -> None:
    assert find_launcher(arguments.split()) == launcher


def test_counted_steps_continue_in_the_next_process(attempt: HookedAttempt) -> None:
    for _ in range(2):
        attempt.run(f"{PRELUDE}step(); step()")
    record = attempt.readers[0].read()
    assert record is not None and (record.step, record.first_step) == (4, 0)
