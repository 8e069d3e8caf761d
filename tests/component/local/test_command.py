"""`deepseekjob run` behaves like a command. The program needs no PyTorch."""

import json
import os
import pty
import signal
import subprocess
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from tests.support.local_runs import PROGRAM, TIMEOUT_SECONDS, LocalRun, build_environ, call, start_run

SCRIPT = """
import os, pathlib, signal, time
from ciuic import progress
from ciuic.saves import save_if_requested

restored = os.environ.get("CIUIC_RESUME_FROM")
step = int(pathlib.Path(restored).read_text()) if restored else 0
progress.restored(step)
print("starting from", step, flush=True)
pathlib.Path("pid").write_text(str(os.getpid()))
pathlib.Path("out").mkdir(exist_ok=True)

def save():
    pathlib.Path(f"out/step-{step}").write_text(str(step))
    return f"out/step-{step}"

while not os.path.exists("finish"):
    step += 1
    time.sleep(0.05)
    progress.step(step, loss=1 / step)
    if step == 10:
        print("step 10")
    if step == 3:
        save()
    save_if_requested(step, (lambda: time.sleep(600)) if "SAVES_SLOWLY" in os.environ else save)
"""
TRAIN = ("--checkpoint-directory", "out", "--checkpoint-pattern", "step-*", "--", "python", "train.py")


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "train.py").write_text(SCRIPT)
    return tmp_path


def kill_rank(project: Path, run: LocalRun) -> None:
    run.wait_until(lambda job: job.last_checkpoint)
    os.kill(int((project / "pid").read_text()), signal.SIGKILL)
    run.wait_until(lambda job: job.attempt == 2 and job.state == State.RUNNING and job.last_failure.recovered)  # type: ignore[union-attr]


def find_last_save(project: Path) -> int:
    return max(int(path.read_text()) for path in project.glob("out/step-*"))


PRINTER = """
import os, time

while not os.path.exists("begin"):
    time.sleep(0.05)
print("step 70 loss 0.5")
print("step 71 loss 1.03e-6")
"""


def test_printed_step_and_loss_reach_the_status(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PRINTER)
    with start_run(tmp_path, "--", "python", "train.py") as run:
        run.wait_until(lambda job: job.state == State.RUNNING and "Waiting for its first step" in job.message)
        (tmp_path / "begin").touch()
        assert run.wait() == 0, run.output
        job = run.job
    assert (job.step, job.loss, job.is_approximate, job.ettr) == (71, "1.03e-06", True, None)


def test_run_survives_a_kill_and_continues_after_ctrl_c(project: Path) -> None:
    with start_run(project, *TRAIN) as run:
        kill_rank(project, run)
        run.process.send_signal(signal.SIGINT)
        assert run.wait() == -signal.SIGINT
    assert "Killed (SIGKILL)" in run.output and "starting from 3\n" in run.output
    assert find_last_save(project) > 3

    (project / "finish").touch()
    with start_run(project, *TRAIN) as run:
        assert run.wait() == 0, run.output
    assert "Continuing run job" in run.output and f"starting from {find_last_save(project)}\n" in run.output
    assert "SIGKILL" not in run.output


def test_killed_runner_costs_no_restart_and_an_edit_needs_consent(project: Path) -> None:
    with start_run(project, *TRAIN) as run:
        run.wait_until(lambda job: job.last_checkpoint)
        assert "already running" in call(project, "run", "--name", "job", *TRAIN).stdout
    (project / "finish").touch()
    refused = call(project, "run", "--name", "job", *TRAIN, "--edited")
    assert refused.returncode == 1 and "command changed" in refused.stdout
    assert run.job.state == State.SUSPENDED

    continued = call(project, "run", "--resume", "job", *TRAIN, "--edited")
    assert "starting from 3\n" in continued.stdout
    assert (run.job.state, run.job.restarts.total) == (State.COMPLETE, 0)

    again = call(project, "run", "--resume", "job", *TRAIN, "--edited")
    assert again.returncode == 0 and "Starting run job again" in again.stdout and "missing" not in again.stdout


@pytest.mark.parametrize(
    ("line", "number", "options"),
    [
        ("python train.py", signal.SIGINT, ()),
        ("python train.py | tee log", signal.SIGTERM, ()),
        ("python train.py | tee log", signal.SIGINT, ("--gpus", "0")),
    ],
)
def test_wrapper_script_does_not_go_on_after_a_signal(
    project: Path, line: str, number: int, options: tuple[str, ...]
) -> None:
    (project / "run.sh").write_text(f"{line}\nrm -r out\n")
    with start_run(project, *options, *TRAIN[:-2], "bash", "run.sh") as run:
        run.wait_until(lambda job: job.last_checkpoint)
        run.process.send_signal(number)
        assert run.wait() == -number
    assert find_last_save(project) > 3


def test_failed_run_continues_from_its_checkpoint(project: Path) -> None:
    with start_run(project, "--max-restarts", "0", *TRAIN) as run:
        run.wait_until(lambda job: job.last_checkpoint)
        os.kill(int((project / "pid").read_text()), signal.SIGKILL)
        assert run.wait() == -signal.SIGKILL
    (project / "finish").touch()
    with start_run(project, *TRAIN) as run:
        assert run.wait() == 0 and "starting from 3\n" in run.output


def test_unprotected_run_says_what_would_protect_it(project: Path) -> None:
    with start_run(project, "--", "python", "train.py") as run:
        run.wait_until(lambda job: "Not protected" in run.output)
        os.kill(int((project / "pid").read_text()), signal.SIGKILL)
        assert run.wait() == -signal.SIGKILL
    assert run.output.count("starting from") == 1 and "--resume-args" in run.output.splitlines()[-1]


@pytest.mark.parametrize(("options", "starts"), [((), 1), (("--max-restarts", "1"), 2)])
def test_early_failure_ends_the_command_with_its_code(tmp_path: Path, options: tuple[str, ...], starts: int) -> None:
    result = call(tmp_path, "run", *options, "--", "sh", "-c", "echo no data | tee -a starts; exit 7")
    assert result.returncode == 7 and "no data" in result.stdout
    assert len((tmp_path / "starts").read_text().splitlines()) == starts


def test_unusable_bucket_ends_the_command(tmp_path: Path) -> None:
    store = ("--store", "s3://bucket/runs", "--store-endpoint", "http://127.0.0.1:1")
    keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
    result = call(tmp_path, "run", *store, "--", "true", env=keys)
    assert result.returncode == 1 and "--store DIRECTORY" in result.stdout


def test_nohup_ignores_a_hangup_and_a_second_ctrl_c_passes_at_once(project: Path) -> None:
    with start_run(project, *TRAIN, env={"SAVES_SLOWLY": "1"}, program=("nohup", *PROGRAM)) as run:
        step = run.wait_until(lambda job: job.last_checkpoint).step
        run.process.send_signal(signal.SIGHUP)
        assert run.wait_until(lambda job: job.step > step + 40).state == State.RUNNING
        processes = run.list_processes()
        run.process.send_signal(signal.SIGINT)
        run.wait_until(lambda job: "on request" in run.output)
        run.process.send_signal(signal.SIGINT)
        assert run.wait() == -signal.SIGINT
    assert not any(process.is_running() for process in processes)


def test_closing_the_terminal_saves(project: Path) -> None:
    terminal, device = pty.openpty()
    command = ["env", "--default-signal", "setsid", "--ctty", *PROGRAM, "run", *TRAIN]
    environ = build_environ({"TERM": "xterm"})
    process = subprocess.Popen(command, cwd=project, env=environ, stdin=device, stdout=device, stderr=device)
    try:
        os.close(device)
        screen = b""
        while b"step 10" not in screen:
            screen += os.read(terminal, 4096)
        os.close(terminal)
        assert process.wait(TIMEOUT_SECONDS) == -signal.SIGHUP
    finally:
        process.kill()
    assert find_last_save(project) >= 10


def test_views_and_alerts_work_without_kubectl(project: Path) -> None:
    alerts = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            alerts.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"ok")

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        receiver = {"name": "me", "type": "slack", "url": f"http://127.0.0.1:{server.server_port}"}
        (project / "alerts.yaml").write_text(json.dumps({"alerts": {"receivers": [receiver]}}))
        with start_run(project, "--alerts", "alerts.yaml", *TRAIN) as run:
            kill_rank(project, run)
            assert "still running" in call(project, "delete", "job").stdout
            stopped = call(project, "stop", "job")
            assert (stopped.returncode, run.wait()) == (0, 143)
        server.shutdown()
    assert "SIGKILL" in alerts[0] and "deepseekjob" in alerts[0]

    page = read_dashboard(project, "/api/jobs/local/job", "/api/jobs/local/job/history")
    assert Reason.RANK_KILLED in page and '"samples"' in page
    texts = [run.output, stopped.stdout, page, *alerts]
    for command, expected in {
        "list": "Suspended",
        "status": "RankKilled",
        "logs": "[rank 0] starting from 3",
        "diagnostics": "SIGKILL",
        "download": "where its command has written them",
        "delete": "Deleted job job",
    }.items():
        result = call(project, command, "job")
        assert result.returncode == 0 and expected in result.stdout, result.stdout
        texts.append(result.stdout)
    assert [text for text in texts if "kubectl" in text or "resume --local" in text] == []
    assert find_last_save(project) > 3


def read_dashboard(project: Path, *paths: str) -> str:
    command = [*PROGRAM, "dashboard", "--no-browser"]
    with subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            address, _, token = process.stdout.readline().split()[1].partition("/#/?token=")
            headers = {"Authorization": f"Bearer {token}"}
            requests = [urllib.request.Request(address + path, headers=headers) for path in paths]
            return "".join(urllib.request.urlopen(request).read().decode() for request in requests)
        finally:
            process.kill()
