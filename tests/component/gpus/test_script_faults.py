"""The faults of a script on one GPU get their reasons under `deepseekjob run`, and the script then continues."""

import sys
from pathlib import Path

import pytest

from ciuic_api import signatures
from ciuic_api.reasons import Reason
from ciuic_api.signatures import Signature
from ciuic_api.status.job import Failure
from ciuic_api.status.resume import ResumeOutcome
from tests.support import WORKLOADS, gpus
from tests.support.local_runs import start_run, write_job
from tests.support.simulated_gpus.attempts import PROBLEMS

pytestmark = pytest.mark.suite("gpu")

LOOP = (sys.executable, str(WORKLOADS / "cuda_loop.py"))


def recover(directory: Path, *arguments: str) -> Failure:
    """Run a job to its end, and return its only failure."""
    with start_run(directory, *arguments, env=gpus.build_variables(directory / "gpus")) as run:
        assert run.wait() == 0, run.output
    job = run.job
    assert len(job.failure_history) == 1, run.output
    assert (job.resume.outcome, job.resume.checkpoint.step) == (ResumeOutcome.VERIFIED, 10), run.output
    assert not any(problem in run.output for problem in PROBLEMS), run.output
    return job.failure_history[0]


@pytest.mark.parametrize(
    ("fault", "signature"),
    [("assertion", signatures.DEVICE_ASSERTION), ("memory", signatures.GPU_OUT_OF_MEMORY)],
    ids=["assertion", "memory"],
)
def test_device_error_gets_its_cause_and_remedy(tmp_path: Path, fault: str, signature: Signature) -> None:
    failure = recover(tmp_path, "--checkpoint-directory", "out", "--", *LOOP, fault)
    assert (failure.signature, failure.remedy) == (signature.name, signature.remedy.en), failure
    assert failure.cause.startswith(signature.cause.en)


def test_wait_for_a_blocked_stream_is_a_hang(tmp_path: Path) -> None:
    arguments = write_job(
        tmp_path,
        command=[*LOOP, "hang"],
        accelerator="nvidia",
        checkpoint={"directory": str(tmp_path / "out")},
        watchdog={"timeouts": {"stepSeconds": 5}},
    )
    failure = recover(tmp_path, *arguments)
    assert (failure.reason, failure.step) == (Reason.HANG, 17), failure
