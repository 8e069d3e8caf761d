"""Tests that the store command reports errors in the log of its pod."""

import os
import subprocess
import sys
from pathlib import Path

from ciuic_store.isolation import STDERR_FD_ENV


def test_error_reaches_the_log_although_the_launcher_has_redirected_stderr(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log:
        subprocess.run(
            [sys.executable, "-m", "ciuic_store", "verify", str(tmp_path), "--checkpoint=4"],
            env=os.environ | {STDERR_FD_ENV: str(log.fileno())},
            pass_fds=[log.fileno()],
            stderr=subprocess.DEVNULL,
            check=False,
        )
    assert "checkpoint 4 does not exist" in (tmp_path / "log").read_text()
