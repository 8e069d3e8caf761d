"""Tests that a process waits for restored files that are still being fetched, and only if it needs them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing
from ciuic.protocol.variables import DIRECTORY_ENV

PRELUDE = """
import glob, os, shutil
from ciuic.hook import pending_files
from ciuic.hook.checkpoints import checkpoints
pending_files.NOTICE_SECONDS = 0
pending_files.pending_files.install(lambda: print("waiting", flush=True))
checkpoints.record.wait_for_agent = lambda seconds: None
"""


@pytest.mark.parametrize(
    ("fact", "code", "waits"),
    [
        (Fact.PENDING_AUTOMATIC_SAVE, "checkpoints.begin_stage('Test', '.')", True),
        (Fact.PENDING_OWN_SAVE, "open('checkpoint-4/config.json')", True),
        (Fact.PENDING_OWN_SAVE, "open('latest/config.json')", True),
        (Fact.PENDING_OWN_SAVE, "glob.glob('checkpoint-4/*.pt')", True),
        (Fact.PENDING_OWN_SAVE, "shutil.rmtree('checkpoint-4')", True),
        (Fact.PENDING_OWN_SAVE, "checkpoints.begin_save('checkpoint-8')", True),
        (
            Fact.PENDING_OWN_SAVE,
            "checkpoints.begin_stage('Test', '.'); os.listdir(); open('checkpoint-40', 'w')",
            False,
        ),
    ],
)
def test_process_waits_only_for_files_that_it_may_need(tmp_path: Path, fact: Fact, code: str, waits: bool) -> None:
    (tmp_path / "checkpoint-4").mkdir()
    (tmp_path / "checkpoint-4/config.json").touch()
    (tmp_path / "latest").symlink_to("checkpoint-4")
    write_instruction(tmp_path, Briefing("uid", pending_directories=(str(tmp_path / "checkpoint-4"),)))
    fact.record(tmp_path)
    environ = os.environ | {ATTEMPT_DIR: str(tmp_path), DIRECTORY_ENV: str(tmp_path)}
    command = [sys.executable, "-c", f"{PRELUDE}{code}; print('done')"]
    with subprocess.Popen(command, cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        first_line = process.stdout.readline()
        fact.clear(tmp_path)
        process.stdout.read()
    assert (first_line, process.returncode) == ("waiting\n" if waits else "done\n", 0)
    assert bool(Fact.NEEDS_OWN_SAVE.read(tmp_path)) == (waits and fact is Fact.PENDING_OWN_SAVE)
