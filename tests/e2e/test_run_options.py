"""Tests `run --secret`, `--time` and `--resume` with real pods, as the ordinary user of a governed namespace."""

import json
from pathlib import Path

import pytest

from tests.e2e.conftest import Operator
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.governance import governed_namespace
from tests.support.cluster.jobs import TrainingJob, wait_until
from tests.support.cluster.stock_scripts import wait_for_line
from tests.support.projects import write_files

TOKEN = "made-up-token-1234567890"
FIRST = """
import os, pathlib, time
from ciuic import progress, saves

def save():
    pathlib.Path(f"out/step-{step}").mkdir(parents=True, exist_ok=True)
    pathlib.Path(f"out/step-{step}/weights").write_text(str(step))
    return f"out/step-{step}"

print("token", os.environ["HF_TOKEN"], len(os.environ["HF_TOKEN"]), flush=True)
for step in range(1, 10_000):
    time.sleep(0.2)
    progress.step(step)
    saves.save_if_requested(step, save)
"""
CORRECTED = """
import pathlib, sys
print("continues at", pathlib.Path(sys.argv[2], "weights").read_text())
"""


@pytest.mark.suite("pods")
def test_corrected_code_continues_from_the_save_at_the_time_limit(
    operator: Operator, deepseek: Command, kubectl: Command, s3: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with governed_namespace(kubectl, tmp_path, pods=3) as governed:
        kubectl("apply", "-n", governed.name, "-f", "-", stdin=jobs.SECRET)
        governed.set_class(checkpoint=jobs.STORE)
        (tmp_path / "project").mkdir()
        monkeypatch.chdir(tmp_path / "project")
        user = ("-n", governed.name, "--kubeconfig", str(governed.kubeconfig))

        def run(script: str, *options: str) -> str:
            Path("train.py").write_text(script)
            result = deepseek(*user, "run", "--gpus", "0", *options, "--", "train.py", check=False)
            return str(result.stdout + result.stderr)

        options = ("--checkpoint-directory", "out", "--resume-args", "--load $(CIUIC_RESUME_FROM)")
        output = run(FIRST, "--name", "first", "--secret", f"HF_TOKEN={TOKEN}", "--time", "30s", *options)
        first = TrainingJob(kubectl, governed.name, "first", {})
        assert f"token *** {len(TOKEN)}" in output and TOKEN not in output + json.dumps(first.get()), output
        assert "has reached its time limit" in output and "--resume first" in output, output
        assert "not found" not in kubectl("get", "events", "-n", governed.name).stdout
        step = first.status()["checkpoints"]["lastCommitted"]["step"]
        saved = s3.keys(f"{governed.name}/first/steps")

        output = run(CORRECTED, "--name", "second", "--resume", "first")
        assert f"continues at {step}" in output and "Job second completed." in output, output

        deepseek(*user, "delete", "first")
        secrets = ("get", "secrets", "-n", governed.name, "-o", "name")
        wait_until("the job's Secret is deleted", lambda: "first-" not in kubectl(*secrets).stdout)
        output = run(CORRECTED, "--name", "third", "--resume", "first")
        assert f"continues at {step}" in output and saved and s3.keys(f"{governed.name}/first/steps") == saved, output
        assert "there is no job fisrt" in run(CORRECTED, "--resume", "fisrt")

        # A test on the user's machine has left a file with the name of the job's checkpoint.
        write_files(Path.cwd(), {f"out/step-{step}/weights": "local"})
        output = run(CORRECTED, "--name", "fourth", "--resume", "first")
        assert f"continues at {step}" in output and "the checkpoint directory already has" in output, output


UNSEEN_SAVES = """
import os, pathlib, time
attempt, rank = int(os.environ["CIUIC_ATTEMPT"]), os.environ["RANK"]
found = [pathlib.Path(name).read_text() if os.path.exists(name) else "-" for name in ("state", "uploaded", "log")]
print(f"attempt {attempt} rank {rank} finds", *found, flush=True)
pathlib.Path("log").write_text(f"log-{rank}")
if rank == "0":
    for name in ("state", "uploaded"):
        pathlib.Path(name).write_text(str(attempt))
    print(f"saved {attempt};", flush=True)
time.sleep(600)
"""


@pytest.mark.suite("pods")
def test_pods_get_the_files_of_the_first_pod_without_a_checkpoint(
    operator: Operator, deepseek: Command, kubectl: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with governed_namespace(kubectl, tmp_path, pods=4) as governed:
        kubectl("apply", "-n", governed.name, "-f", "-", stdin=jobs.SECRET)
        governed.set_class(checkpoint=jobs.STORE)
        write_files(tmp_path / "project", {"train.py": UNSEEN_SAVES, "uploaded": "0"})
        monkeypatch.chdir(tmp_path / "project")
        deepseek(
            "-n", governed.name, "run", "--gpus", "0", "--nodes", "2", "--name", "job", "--detach", "--", "train.py"
        )
        job = TrainingJob(kubectl, governed.name, "job", {})

        def check_start(attempt: int) -> None:
            for rank in (0, 1):
                job.wait_container_started(rank)
                found = wait_for_line(job, rank, rf"attempt {attempt} rank {rank} finds (.*)").split()
                assert found[:2] == [str(attempt - 1)] * 2 and found[2] == f"log-{rank}"

        for slot in (0, 1):
            job.wait_container_started(slot)
        wait_for_line(job, 0, "(saved 1;)")
        wait_for_line(job, 1, "(attempt 1) rank")
        deepseek("-n", governed.name, "restart", "job")
        check_start(2)
        for attempt, slot in ((3, 1), (4, 0)):
            wait_for_line(job, 0, f"(saved {attempt - 1};)")
            job.delete_pod(slot)
            check_start(attempt)
