"""A local run shares its machine: it harms nothing of others, and leaves nothing of its own."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from ciuic.system import procfs
from ciuic_agent.guest import remove_leftovers
from tests.support import simulated_gpus, workloads
from tests.support.local_runs import PROGRAM, LocalRun, start_run, write_job
from tests.support.needs import require
from tests.support.terminals import wait_until
from tools.host import Need

LOOP = (sys.executable, str(Path(workloads.__file__).with_name("guest_loop.py")))
WITH_SMALL_SHM = ("unshare", "-m", "sh", "-c", 'mount -t tmpfs -o size=64m shm /dev/shm && exec "$@"', "sh", *PROGRAM)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Path]:
    """Yield a working directory, whose path is too long for a socket, in which a bystander works too."""
    directory = tmp_path / ("my project " + "x" * 100)
    (directory / "out").mkdir(parents=True)
    notes = directory / "out/notes.txt"
    notes.write_text("theirs")
    with subprocess.Popen(["sleep", "600"], cwd=directory) as bystander:
        yield directory
        has_survived = bystander.poll() is None
        bystander.kill()
    assert has_survived
    assert notes.read_text() == "theirs"


def wait_for_loop(run: LocalRun, output: Path) -> Any:
    """Wait until a new worker trains and has a save, and return what it has seen."""
    file = output.with_suffix(".json")
    run.wait_until(lambda job: file.exists())
    seen = json.loads(file.read_text())
    attempt = int(seen["environ"]["CIUIC_ATTEMPT"])
    run.wait_until(lambda job: job.attempt == attempt and job.state == "Running" and job.last_checkpoint)
    file.unlink()
    return seen


def list_leftovers(processes: list[psutil.Process], seen: Any) -> list[object]:
    paths = [Path(seen["environ"][f"CIUIC_{name}_PATH"]) for name in ("SCRATCH", "MEMORY", "DISK")]
    return [*filter(Path.exists, paths), *(each for each in processes if procfs.is_running(each.pid))]


def list_listening_addresses(run: LocalRun) -> set[str]:
    processes = (psutil.Process(run.process.pid), *run.list_processes())
    return {item.laddr.ip for each in processes for item in each.net_connections() if item.status == "LISTEN"}


def list_large_files(directory: Path) -> list[str]:
    return [path.name for path in directory.rglob("*") if path.lstat().st_size > 1024**2]


@pytest.mark.parametrize("fault", ["rank", "hang", "agent", "reaper", "runner", "all but the rank"])
def test_fault_spares_bystanders_and_leaves_nothing(project: Path, fault: str) -> None:
    arguments = write_job(project, command=[*LOOP, "out"], watchdog={"timeouts": {"stepSeconds": 5}})
    env = {MIN_INTERVAL_ENV: "3600"}
    shared = Path(tempfile.mktemp(dir="/dev/shm", prefix="bystander-"))  # Concurrent tests clean up torch_*.
    with start_run(project, *arguments, env=env) as run:
        seen = wait_for_loop(run, project / "out")
        shared.touch()  # A pod's agent would delete this file, because it is new and unused.
        processes = run.list_processes()
        reaper, agent = (each.pid for each in processes if "ciuic_agent.reaper" in each.cmdline())
        victims = {"rank": seen["pid"], "agent": agent, "reaper": reaper, "runner": run.process.pid}
        if fault in victims:
            os.kill(victims[fault], signal.SIGKILL)
        elif fault == "all but the rank":
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in (agent, reaper, run.process.pid):
                    os.kill(pid, number)
        else:
            os.kill(seen["pid"], signal.SIGSTOP)
        if fault in ("rank", "hang", "agent", "reaper"):
            assert wait_for_loop(run, project / "out")["first_step"] == 3
            processes += run.list_processes()
    if fault != "all but the rank":
        wait_until(lambda: not list_leftovers(processes, seen))

    with start_run(project, *arguments, env=env) as run:
        # A rank that has outlived its agent would also see the end, and make a later save.
        wait_until((project / "out.json").exists)
        (project / "out.end").touch()
        assert run.wait() == 0, run.output
    assert json.loads((project / "out.json").read_text())["first_step"] == 3
    assert not list_leftovers(processes, seen)
    shared.unlink()


def test_two_runs_share_a_directory_and_listen_only_on_loopback(project: Path) -> None:
    with start_run(project, "--", *LOOP, "a", name="a") as first, start_run(project, "--", *LOOP, "b") as second:
        wait_for_loop(first, project / "a")
        wait_for_loop(second, project / "b")
        assert list_listening_addresses(first) == {"127.0.0.1"}
        processes = first.list_processes()
        first.process.kill()
        wait_until(lambda: not any(procfs.is_running(each.pid) for each in processes))
        shutil.copy(second.machine.get_run("job").path / "agent-id", project)
        remove_leftovers(project)  # A copy of a run's state does not own its processes.
        (project / "b.end").touch()
        assert second.wait() == 0, second.output
        assert second.job.attempt == 1


def test_stopped_run_keeps_no_copy_but_protects_its_save_again(project: Path) -> None:
    with start_run(project, "--", *LOOP, "out") as run:
        wait_for_loop(run, project / "out")
        run.process.terminate()
        run.wait()
    assert list_large_files(project.parent) == ["last"]
    stopped_step = int((project / "out/last").read_text())
    assert stopped_step > 3
    (project / "out.tear").touch()
    with start_run(project, "--", *LOOP, "out") as run:
        run.wait_until(lambda job: not (project / "out.tear").exists())
        (project / "out.end").touch()
        assert run.wait() == 0, run.output
    assert json.loads((project / "out.json").read_text())["first_step"] == stopped_step
    assert list_large_files(project.parent) == ["last"]


def test_modules_of_the_user_and_of_the_agent_stay_apart(project: Path) -> None:
    (project / "msgspec.py").write_text("raise ImportError('the agent has imported a module of the user')")
    (project / "out.end").touch()
    command = (
        "--gpus",
        "0",
        "-e",
        f"PYTHONPATH={project}",
        "--",
        "sh",
        "-c",
        'ls "$CIUIC_SCRATCH_PATH/packages" > ours; "$@"',
        "sh",
    )
    with start_run(project, *command, *LOOP, "out") as run:
        assert run.wait() == 0, run.output
    seen = json.loads((project / "out.json").read_text())
    assert seen["path"][1:3] == [seen["environ"]["CIUIC_SCRATCH_PATH"] + "/packages", str(project)]
    assert (project / "ours").read_text() == "ciuic\n"


def test_automatic_saves_leave_small_shared_memory_to_the_script(project: Path) -> None:
    require(Need.MOUNTS)
    with start_run(project, "--", *LOOP, "out", env={MIN_INTERVAL_ENV: "0.5"}, program=WITH_SMALL_SHM) as run:
        run.wait_until(lambda job: list(run.machine.root.rglob("own-0/*/**/last")))
        assert not list(Path(f"/proc/{run.process.pid}/root/dev/shm").iterdir())
        (project / "out.tear").touch()
        run.wait_until(lambda job: job.attempt == 2)
        (project / "out.end").touch()
        assert run.wait() == 0, run.output
    assert json.loads((project / "out.json").read_text())["first_step"] > 3
    assert list_large_files(project) == ["last"]


@pytest.mark.suite("components")
def test_trainer_keeps_snapshots_on_disk_with_small_shared_memory(project: Path) -> None:
    require(Need.MOUNTS)
    arguments = write_job(project, training={"steps": 10_000})
    with start_run(project, *arguments, program=WITH_SMALL_SHM) as run:
        run.wait_until(lambda job: job.last_checkpoint)
        assert list(run.machine.root.rglob("*-disk/snapshots/*")), run.output
        assert not list(Path(f"/proc/{run.process.pid}/root/dev/shm").glob("deepseekjob*"))
        assert list_listening_addresses(run) == {"127.0.0.1"}
        run.process.terminate()
        run.wait()
        assert run.job.last_committed, run.output


@pytest.mark.suite("components")
def test_worker_reports_the_gpu_that_its_script_has_chosen(project: Path) -> None:
    script = "import time, torch; from ciuic import progress\n"
    script += "torch.cuda.set_device(2); torch.ones(1, device='cuda'); progress.step(1); time.sleep(600)"
    (project / "train.py").write_text(script)
    env = simulated_gpus.build_variables(project.parent / "gpus", count=4)
    with start_run(project, "--", "python", "train.py", env=env) as run:
        run.wait_until(lambda job: job.step)
        log = run.machine.get_run("job").log
        run.wait_until(lambda job: "watching GPUs" in log.read_text())
        assert "watching GPUs [2]" in log.read_text()


@pytest.mark.suite("components")
def test_trainer_reports_the_gpu_that_cuda_has_chosen(project: Path) -> None:
    # The simulated CUDA ignores this variable, so its first GPU is not the one that the agent expects.
    env = simulated_gpus.build_variables(project.parent / "gpus", count=4) | {"CUDA_VISIBLE_DEVICES": "2"}
    arguments = write_job(project, accelerator="nvidia", training={"steps": 10_000})
    with start_run(project, *arguments, env=env) as run:
        run.wait_until(lambda job: job.attempt)
        log = run.machine.get_run("job").log
        run.wait_until(lambda job: "watching GPUs" in log.read_text())
        assert "watching GPUs [0]" in log.read_text()
