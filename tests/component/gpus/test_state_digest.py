"""Breaks resumes of sharded and replicated models on simulated GPUs, and checks the verdict of each rank."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.ipc import processes
from ciuic.ipc.checkpoint_directory import Comparison, Observations
from ciuic.protocol.records import StateVerdict
from ciuic.protocol.variables import RESUME_ENV
from tests.support import simulated_gpus
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import SCRIPTS, Program

pytestmark = pytest.mark.suite("frameworks")

CAUSES = {
    "missing-tensor": "head.weight.",
    "no-optimizer": "The optimizer has lost its state",
    "reset-schedule": "schedule has started again",
    "other-run": "encoder.weight",
}


@pytest.mark.parametrize("strategy", ["ddp", "zero3", "fsdp"])
@pytest.mark.parametrize("loop", ["plain", "trainer"])
def test_each_broken_resume_is_detected(loop: str, strategy: str, tmp_path: Path) -> None:
    variables = simulated_gpus.build_variables(tmp_path / "gpus") | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    program = Program(Path(sys.executable), (str(SCRIPTS / "broken_resumes.py"),), variables)
    arguments = (loop, strategy, str(tmp_path))

    def read_observations(attempt: str, case: str) -> list[Observations]:
        pids = (int((tmp_path / f"{case}-{rank}.pid").read_text()) for rank in (0, 1))
        return [processes.read_record(tmp_path / attempt, pid).checkpoints for pid in pids]

    first = run_attempt(tmp_path / "1", program, ("save", *arguments))
    saved = read_observations("1", "first")
    digests = [seen.digest for seen in saved if seen.digest is not None]
    assert len(digests) == 2 and saved[0].save is not None, first.output
    stage = replace(saved[0].stages[-1], checkpoint=saved[0].save.path, step=4) if loop == "trainer" else None
    resume = {RESUME_ENV: str(tmp_path / "first")}
    second = run_attempt(
        tmp_path / "2", program, ("resume", *arguments), restored=stage, digests=digests, variables=resume
    )

    for seen in read_observations("2", "correct"):
        assert seen.comparison == Comparison(StateVerdict.MATCH), second.output
    for case, cause in CAUSES.items():
        for seen in read_observations("2", case):
            assert seen.comparison is not None and seen.comparison.verdict is StateVerdict.MISMATCH, (
                case,
                seen.comparison,
            )
            assert cause in seen.comparison.cause
            assert seen.comparison.is_fatal == (loop == "trainer" and "weight" in cause)
