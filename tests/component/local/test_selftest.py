"""`deepseekjob selftest` with the real trainer."""

import socket
from pathlib import Path

import pytest

from tests.support import simulated_gpus
from tests.support.local_runs import call


@pytest.mark.suite("components")
@pytest.mark.parametrize("accelerator", ["cpu", "nvidia"])
def test_selftest_passes_and_writes_an_anonymous_report(tmp_path: Path, accelerator: str) -> None:
    variables = {"HF_HUB_OFFLINE": "1"}
    if accelerator == "nvidia":
        variables |= simulated_gpus.build_variables(tmp_path / "gpus", count=1)
        # The simulator allocates the logits of each operator anew. With small pages, the page faults would take a third
        # of each step.
        variables["THP_MEM_ALLOC_ENABLE"] = "1"
    result = call(tmp_path, "selftest", env=variables, timeout_seconds=850)
    assert result.returncode == 0, result.stdout
    report = (tmp_path / "deepseekjob-report.txt").read_text()
    for expected in (
        f"1 ({accelerator})",
        "torch ",
        "RankKilled",
        "Hang",
        "tokens/s",
        "estimated",
        "Exported",
        "qlora         PASS",
    ):
        assert expected in report
    assert f" {socket.gethostname()}." not in report and "/tmp" not in report
