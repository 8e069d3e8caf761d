"""The trainer's Dockerfile prepares its text with a few files of the trainer: they are all that the tokenizer needs."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_the_tokenizer_runs_with_the_files_that_it_is_given(tmp_path: Path) -> None:
    stage = re.split(r"^FROM ", (ROOT / "trainer_image/Dockerfile").read_text(), flags=re.MULTILINE)
    (text,) = [part for part in stage if part.startswith("dependencies AS text")]
    files = re.findall(r"(trainer_image|operator)/(\S+\.py)", text)
    for root, file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / root / file, tmp_path / file)
    command = [sys.executable, "-m", "ciuic_trainer.train.tokenize", "--help"]
    ran = subprocess.run(command, cwd=tmp_path, env={"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
