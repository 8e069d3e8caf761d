"""Tests of `python -m ciuic_operator`."""

import os
import subprocess
import sys
from pathlib import Path

from tools.processes.waiting import GUARD_SECONDS


def test_sigterm_during_the_imports_stops_the_operator(tmp_path: Path) -> None:
    (tmp_path / "kopf.py").write_text("import signal\nsignal.raise_signal(signal.SIGTERM)\n")
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-m", "ciuic_operator"]
    assert subprocess.run(command, env=environment, timeout=GUARD_SECONDS, check=False).returncode == 0
