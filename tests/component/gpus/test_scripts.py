"""Unmodified scripts under `deepseekjob run` on one GPU are killed, and end as their undisturbed runs do."""

import importlib.util
import json
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from ciuic_api.reasons import Reason
from ciuic_api.status.resume import ResumeOutcome
from deepseekjob.cluster.job_summary import JobSummary
from tests.support import WORKLOADS, environments, gpus
from tests.support.local_runs import TIMEOUT_SECONDS, build_environ, start_run
from tests.support.simulated_gpus.attempts import PROBLEMS

pytestmark = pytest.mark.suite("gpu")

FIRST_LOSS_SCALE = 2**16
CAN_RUN_TRITON = bool(
    not gpus.IS_SIMULATED
    and (shutil.which("gcc") or shutil.which("clang"))
    and Path(sysconfig.get_path("include"), "Python.h").exists()
)
"""Triton compiles the launchers of its kernels as Python extensions."""


def run_with_control(
    directory: Path, arguments: Sequence[str], control: Sequence[str], variables: Mapping[str, str]
) -> JobSummary:
    """Run a job that is killed once, and beside it a bare command in `directory/control`. Check the job's resume."""
    env = gpus.build_variables(directory / "gpus") | variables
    (directory / "control").mkdir()
    with (
        subprocess.Popen(control, cwd=directory / "control", env=build_environ(env)) as bare,
        start_run(directory, *arguments, env=env) as run,
    ):
        try:
            assert (run.wait(), bare.wait(TIMEOUT_SECONDS)) == (0, 0), run.output
        finally:
            bare.kill()
    job = run.job
    assert [failure.reason for failure in job.failure_history] == [Reason.RANK_KILLED], run.output
    assert job.resume.outcome is ResumeOutcome.VERIFIED, f"{job.resume}\n{run.output}"
    assert not any(problem in run.output for problem in PROBLEMS), run.output
    return job


def resume_framework(directory: Path, python: str, case: str, kill_step: int) -> tuple[JobSummary, list]:
    """Return the job and its result, which must be that of the control."""
    command = (python, str(WORKLOADS / "stateful_scripts.py"), case)
    variables = {"SCRIPT_DEVICE": "cuda", MIN_INTERVAL_ENV: "0" if case.endswith("automatic") else "3600"}
    job = run_with_control(directory, ("--", *command, str(kill_step)), command, variables)
    result, expected = ((each / "result-0.json").read_text() for each in (directory, directory / "control"))
    assert result == expected and "NaN" not in result
    return job, json.loads(result)


def test_trainer_resumes_from_an_automatic_save(tmp_path: Path) -> None:
    job, _ = resume_framework(tmp_path, sys.executable, "trainer-automatic", kill_step=18)
    assert job.resume.is_automatic


def test_lightning_resumes_with_its_gradient_scaler(tmp_path: Path) -> None:
    has_lightning = importlib.util.find_spec("lightning") is not None  # A GPU machine may have no network.
    python = sys.executable if has_lightning else str(environments.install("lightning") / "bin/python")
    job, (_, _, scale, *_) = resume_framework(tmp_path, python, "lightning-plain", kill_step=10)
    assert job.resume.step == 8
    assert scale < FIRST_LOSS_SCALE, "Without an overflow, a new scaler would give the same weights"


@pytest.mark.parametrize("backend", ["inductor" if CAN_RUN_TRITON else "aot_eager"])
def test_compiled_loop_resumes_and_is_compiled_once(tmp_path: Path, backend: str) -> None:
    loop = (sys.executable, str(WORKLOADS / "cuda_loop.py"))
    arguments = ("--checkpoint-directory", "out", "--", *loop, "kill", backend)
    variables = {"TORCHDYNAMO_DISABLE": "0", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "gpus/inductor")}
    run_with_control(tmp_path, arguments, (*loop, "none", backend), variables)
    killed, resumed = map(json.loads, (tmp_path / "starts.jsonl").read_text().splitlines())
    control = json.loads((tmp_path / "control/starts.jsonl").read_text())
    assert (resumed["first_step"], resumed["weights"]) == (10, control["weights"])
    assert killed["graphs"] == resumed["graphs"] == control["graphs"] == 1
