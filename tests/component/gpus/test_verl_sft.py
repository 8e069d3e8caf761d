"""Tests the verl adapter with the real SFT trainer and its FSDP engine."""

import re
from pathlib import Path

import pytest

from benchmarks.compatibility.frameworks import verl_sft
from ciuic.ipc.progress import Source
from tests.support.simulated_gpus.attempts import Attempt, add_saves, run_attempt
from tests.support.simulated_gpus.frameworks import Program

pytestmark = pytest.mark.suite("frameworks")


def read_losses(attempt: Attempt) -> dict[int, float]:
    return {int(step): float(loss) for step, loss in re.findall(r"step:(\d+) .* train/loss:(\S+)", attempt.output)}


def test_sft_trainer_continues_exactly_from_a_requested_save(tmp_path: Path) -> None:
    job = verl_sft.prepare(tmp_path)
    save = tmp_path / "save"
    program = Program(job.venv / "bin/python", ("-m", "verl.trainer.sft_trainer"), dict(job.variables))
    arguments = [*job.spec["args"], f"trainer.default_local_dir={save}", "trainer.save_freq=3"]
    arguments.append("trainer.total_training_steps=4")

    first = run_attempt(tmp_path / "first", add_saves(program, "requested", 2, tmp_path), arguments)
    assert [(Path(item.path).name, item.step) for item in first.saves] == [(f"global_step_{n}", n) for n in (2, 3, 4)]
    for seen in first.observations.values():
        assert (seen.open_saves, seen.findings, seen.stage_is_running) == ((), (), False)
    progress = first.progress[0]
    assert progress is not None
    assert (progress.source, progress.step, progress.total_steps) == (Source.FRAMEWORK, 4, 4)
    assert progress.loss == read_losses(first)[4]

    # By itself, verl would load this path after every restart.
    arguments.append(f"trainer.resume_from_path={save}/global_step_3")
    restored = first.describe_restored(2)
    second = run_attempt(tmp_path / "second", program, arguments, restored=restored)
    assert read_losses(second) == {step: read_losses(first)[step] for step in (3, 4)}
    for seen in second.observations.values():
        assert seen.first_steps == {restored.identity: 2}
