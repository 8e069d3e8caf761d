"""A local command is started again only to continue, saves before a signal, and may be paused for any time."""

import json
import os
import shlex
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from deepseekjob.cluster.job_summary import read_status
from tests.support import workloads
from tests.support.local_runs import PROGRAM, LocalRun, call, start_run
from tests.support.terminals import start_session, wait_until

LOOP = shlex.join([sys.executable, str(Path(workloads.__file__).with_name("guest_loop.py")), "out"])
RUN = ("run", "--name", "job")
WITH_FLAG = """
import os, pathlib, sys, time
from ciuic import progress
saved = pathlib.Path("last")
done = int(saved.read_text()) if "--resume" in sys.argv else 0
for step in range(done + 1, 10):
    progress.step(step)
    saved.write_text(str(step))
    print("step", step, flush=True)
    if step in (3, 6):
        os.kill(os.getpid(), 9 if step == 3 else 15)
"""
IGNORES_ITS_SAVE = """
import os, time, torch
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.Adam(model.parameters())
os.makedirs("out", exist_ok=True)
print(os.getpid(), file=open("pid", "w"), flush=True)
try:
    for step in range(1, 10_000):
        model(torch.ones(8)).square().mean().backward()
        optimizer.step()
        time.sleep(0.05)
        if step == 5:
            torch.save((model.state_dict(), optimizer.state_dict()), "out/last.pt")
finally:
    torch.save(model.state_dict(), "out/last.pt")
"""
LEAKS = """
import os, sys, time, torch
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
done = torch.load("last.pt") if "--resume" in sys.argv else 0
for step in range(done + 1, 10):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    torch.save(step, "last.tmp")
    os.replace("last.tmp", "last.pt")
    if step == done + 4:
        os.kill(os.getpid(), 9)
"""
PAUSES = """
import os, sys, time
from ciuic import progress
for step in range(1, 10_000):
    progress.step(step)
    time.sleep(0.05)
    if os.path.exists("pause"):
        os.unlink("pause")
        exec(sys.argv[1])
"""
HANG_SECONDS = 5


def test_resume_args_alone_apply_to_every_later_start(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(WITH_FLAG)
    results = [call(tmp_path, *RUN, "--resume-args=--resume", "--", "python", "train.py") for _ in range(2)]
    steps = [line for result in results for line in result.stdout.splitlines() if line.startswith("step")]
    assert steps == [f"step {step}" for step in range(1, 10)], results
    assert [result.returncode for result in results] == [-signal.SIGTERM, 0]


def test_failure_after_an_adapter_has_seen_the_end_is_not_repeated(tmp_path: Path) -> None:
    (tmp_path / "out.end").touch()
    result = call(tmp_path, *RUN, "--", "sh", "-c", f"echo start >>starts; {LOOP}; exit 4")
    assert (result.returncode, (tmp_path / "starts").read_text()) == (4, "start\n"), result.stdout
    assert "its training had ended" in result.stdout


def test_hidden_failure_is_named_and_the_run_can_continue(tmp_path: Path) -> None:
    command = ("--", "sh", "-c", f"{LOOP}; echo went on")
    with start_run(tmp_path, *command, env={MIN_INTERVAL_ENV: "3600"}) as run:
        run.wait_until(lambda job: job.last_checkpoint and "set -eo pipefail" in run.output)
        worker = psutil.Process(json.loads((tmp_path / "out.json").read_text())["pid"])
        for process in (*worker.children(), worker):
            process.kill()
        assert run.wait() == 0
    assert run.output.splitlines().count("went on") == 1 and "went on and exited with code 0" in run.output
    assert "Step 3 is saved" in run.output.splitlines()[-1]
    (tmp_path / "out.end").touch()
    assert "completed" in call(tmp_path, *RUN, *command).stdout
    assert json.loads((tmp_path / "out.json").read_text())["first_step"] == 3


def test_script_that_cannot_be_read_is_not_called_protected(tmp_path: Path) -> None:
    script = f"PYTHONPATH= {sys.executable} -c 'import time; time.sleep(600)' \"$@\" | tee log"
    with start_run(tmp_path, "--resume-args=--resume", "--", "sh", "-c", script, "sh") as run:
        run.wait_until(lambda job: "Protected" in run.output)
    assert "Protected only if the shell script fails" in run.output


def kill_worker(run: LocalRun, record: Path) -> None:
    run.wait_until(lambda job: job.last_checkpoint and "Protected from the first checkpoint on" in run.output)
    worker = psutil.Process(json.loads(record.read_text())["pid"])
    for process in (*worker.children(), worker):
        process.kill()


def test_failure_behind_a_final_pipe_is_restarted(tmp_path: Path) -> None:
    with start_run(tmp_path, "--", "sh", "-c", f"{LOOP} 2>&1 | tee log", env={MIN_INTERVAL_ENV: "3600"}) as run:
        kill_worker(run, tmp_path / "out.json")
        run.wait_until(lambda job: "Restarting from step 3 (1 of 6)." in run.output)
        (tmp_path / "out.end").touch()
        assert run.wait() == 0
    assert json.loads((tmp_path / "out.json").read_text())["first_step"] == 3


def test_restart_trains_no_other_experiment_and_its_advice_continues(tmp_path: Path) -> None:
    command = ("--", "sh", "-c", f"exec {LOOP.removesuffix('out')} $(cat config)")
    (tmp_path / "config").write_text("exp1")
    with start_run(tmp_path, *command, env={MIN_INTERVAL_ENV: "3600"}) as run:
        run.wait_until(lambda job: job.last_checkpoint)
        (tmp_path / "config").write_text("exp2")
        kill_worker(run, tmp_path / "exp1.json")
        assert run.wait() == 1
    assert "exp2, but the unfinished training is in" in run.output and not list(tmp_path.glob("exp2*"))
    (tmp_path / "config").write_text("exp1")
    (tmp_path / "exp1.end").touch()
    _, *advice = shlex.split(run.output.splitlines()[-1].partition("continue with:")[2])
    assert call(tmp_path, *advice).returncode == 0
    assert json.loads((tmp_path / "exp1.json").read_text())["first_step"] == 3


def test_loop_that_gets_further_with_its_own_saves_resets_the_limit(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LEAKS)
    result = call(tmp_path, *RUN, "--max-restarts=1", "--resume-args=--resume", "--", "python", "train.py")
    assert result.returncode == 0 and "completed after 2 restarts" in result.stdout
    assert "from the beginning" not in result.stdout


def test_restart_that_loads_no_earlier_save_says_so(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(IGNORES_ITS_SAVE)
    with start_run(tmp_path, "--resume-args=--resume", "--", "python", "train.py") as run:
        run.wait_until(lambda job: (job.step or 0) > 5)
        assert "from the beginning" not in run.output
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        run.wait_until(lambda job: "it trains from the beginning" in run.output)


def test_script_that_ignores_its_declared_checkpoint_cannot_overwrite_it(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(IGNORES_ITS_SAVE)
    with start_run(tmp_path, "--checkpoint-directory", "out", "--", "python", "train.py") as run:
        run.wait_until(lambda job: job.last_checkpoint)
        saved = (tmp_path / "out/last.pt").read_bytes()
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        assert run.wait() == 1
    assert (run.job.reason, run.job.attempt) == (Reason.RESUME_FAILED, 2), run.output
    assert (tmp_path / "out/last.pt").read_bytes() == saved


@pytest.mark.parametrize("caller", ["exec {}", "{} 2>&1 | tee log; touch next-line"])
def test_ctrl_c_on_a_terminal_saves_first(tmp_path: Path, caller: str) -> None:
    with start_session(tmp_path, caller.format(f"{shlex.join([*PROGRAM, *RUN])} -- {LOOP}")) as session:
        session.wait_for("Protected")
        run = LocalRun(tmp_path, "job", session.process, Path(os.devnull))
        run.wait_until(lambda job: (job.step or 0) > 3)
        session.interrupt()
        wait_until(lambda: session.process.poll() is not None)
    assert session.process.returncode == -signal.SIGINT and not (tmp_path / "next-line").exists()
    assert (run.job.state, run.job.step) == (State.SUSPENDED, int((tmp_path / "out/last").read_text())), session.text


def shorten_hang_timeout(run: LocalRun) -> None:
    """No option sets this for a command that runs as it was typed."""
    run.wait_until(lambda job: (job.step or 0) > 20)
    run.machine.get_run("job").write("requests", {"spec": {"watchdog": {"timeouts": {"stepSeconds": HANG_SECONDS}}}})


@pytest.mark.parametrize(("options", "attempt"), [((), 1), (("--resume-args=--resume",), 2)])
def test_hang_restarts_only_a_protected_command(tmp_path: Path, options: tuple[str, ...], attempt: int) -> None:
    (tmp_path / "train.py").write_text(PAUSES)
    with start_run(tmp_path, *options, "--", "python", "train.py", "os.kill(os.getpid(), 19)") as run:
        shorten_hang_timeout(run)
        (tmp_path / "pause").touch()
        job = run.wait_until(lambda job: job.attempt == 2 or "is not restarted, because nothing" in run.output)
        assert job.attempt == attempt and not job.is_finished


@pytest.mark.parametrize("pause", ["breakpoint()", "input()", "Ctrl+Z"])
def test_pause_of_a_person_is_no_hang(tmp_path: Path, pause: str) -> None:
    (tmp_path / "train.py").write_text(PAUSES)
    command = shlex.join([*PROGRAM, *RUN, "--max-restarts", "3", "--", "python", "train.py", pause])
    is_terminal = pause != "breakpoint()"  # On a terminal, a debugger would also count as a prompt.
    with start_session(tmp_path, f"set -m; {command}; read line; fg", is_terminal) as session:
        run = LocalRun(tmp_path, "job", session.process, Path(os.devnull))
        shorten_hang_timeout(run)
        if pause == "Ctrl+Z":
            session.type("\x1a")
        else:
            (tmp_path / "pause").touch()
        time.sleep(2 * HANG_SECONDS)  # This is the pause.
        step = run.job.step or 0
        session.type("continue\n")
        run.wait_until(lambda job: (job.step or 0) > step + 40)
        status = read_status(run.machine.get_job("job"))
    assert (status.attempt, status.diagnostics_request_id) == (1, 0), session.text
