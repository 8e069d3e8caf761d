"""Test that an interrupted soak run resumes."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

TESTS = """
from pathlib import Path

def test_first(): pass

def test_second(): assert Path(__file__).with_name("fixed").exists()
"""


def test_passed_tests_are_skipped_until_all_pass(tmp_path: Path) -> None:
    (tmp_path / "test_both.py").write_text(TESTS)

    def run() -> str:
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "tests.support.soak_plugin",
            "--rootdir",
            str(tmp_path),
            str(tmp_path),
        ]
        environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests")])}
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        return done.stdout.splitlines()[-1].partition(" in ")[0]

    assert run() == "1 failed, 1 passed"
    assert run() == "1 failed, 1 deselected"
    (tmp_path / "fixed").touch()
    assert run() == "1 passed, 1 deselected"
    assert run() == "2 passed"
