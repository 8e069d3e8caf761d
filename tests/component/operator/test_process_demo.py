"""Runs `make demo` with processes in place of pods."""

import platform
import subprocess

import pytest

from tests.support import ROOT


@pytest.mark.suite("components")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the demo's programs are pinned only for x86-64")
def test_demo_recovers_from_a_killed_rank() -> None:
    result = subprocess.run(["make", "demo", "PODS=", "CONTEXT="], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "Warning" not in result.stderr
    for text in (
        "RankKilled",
        "step 120 of 120",
        "Restored checkpoint",
        "resumed from the checkpoint of step",
        "What this demo left out",
    ):
        assert text in result.stdout
