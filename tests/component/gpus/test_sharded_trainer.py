"""Resumes the Trainer with ZeRO-3 and FSDP from pooled automatic saves, whose shards it must fetch from another pod."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import simulated_gpus
from tests.support.simulated_gpus.attempts import add_saves, move_to_store, run_attempt
from tests.support.simulated_gpus.frameworks import SCRIPTS, Program

pytestmark = pytest.mark.suite("frameworks")


@pytest.mark.parametrize(
    ("strategy", "remote"),
    [
        ("zero3", "*/zero_pp_rank_1_*"),
        ("fsdp-full", "optimizer.bin"),
        ("fsdp-sharded", "optim*/__1*"),
    ],
)
def test_automatic_save_resumes_exactly_without_exported_weights(tmp_path: Path, strategy: str, remote: str) -> None:
    variables = simulated_gpus.build_variables(tmp_path / "gpus")
    program = Program(Path(sys.executable), (str(SCRIPTS / "sharded_trainer.py"),), variables)
    arguments = [strategy, str(tmp_path / "output")]
    save = tmp_path / "automatic/2/checkpoint-2"
    first = run_attempt(tmp_path / "first", add_saves(program, "automatic", 2, tmp_path / "automatic"), arguments)
    assert "cannot be pooled" not in first.output and not any(save.glob("*.safetensors"))
    assert max(save.rglob("*.*"), key=lambda path: path.stat().st_size).stat().st_nlink == 2, "it is pooled"
    assert not any(save.rglob(".metadata")), "it has no common plan"

    remote_files = move_to_store(save, tmp_path / "store", remote)
    restored = replace(first.describe_restored(4), checkpoint=str(save), step=2)
    second = run_attempt(
        tmp_path / "second",
        program,
        arguments,
        restored=restored,
        remote_files=remote_files,
        automatic_directory=save.parent,
    )
    assert second.observations[0].first_steps == {restored.identity: 2} and second.fetched_bytes > 0
    assert "Traceback" not in second.output
    if strategy == "fsdp-full":
        assert second.fetched_bytes == (tmp_path / "store" / remote).stat().st_size, "only one rank reads it"
    assert len(set(re.findall(r"losses \[.*?\]", first.output + second.output))) == 1
