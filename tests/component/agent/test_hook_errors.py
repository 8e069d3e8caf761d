"""Tests what the startup hook records about the exceptions of real PyTorch programs."""

from pathlib import Path

import pytest

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction
from ciuic.ipc.checkpoint_directory import Briefing
from ciuic_agent.saves.restore.observer import find_load_failure
from tests.support.processes.hooked import HookedAttempt

PROGRAM = """
import os, pathlib, torch, torch.distributed.checkpoint as dcp
from ciuic.ipc import processes

processes.ask = lambda *_: None  # There is no agent.

def load_caught():
    try:
        torch.load("restored/bad.pt")
    except Exception:
        len(1)

def load_without_shard():
    os.remove("restored/__0_0.distcp")
    dcp.load({"a": torch.ones(1)}, checkpoint_id="restored")

pathlib.Path("restored").mkdir()
if os.fork() == 0:
    dcp.save({"a": torch.ones(1)}, checkpoint_id="restored")
    os._exit(0)
os.wait()
for name in ("restored/bad.pt", "other.pt"):
    pathlib.Path(name).touch()
"""


@pytest.mark.suite("components")
@pytest.mark.parametrize(
    ("code", "error_type", "is_load_failure"),
    [
        ("torch.load('restored/bad.pt')", "EOFError", True),
        ("torch.load('other.pt')", "EOFError", False),
        ("load_caught()", "TypeError", False),
        ("dcp.load({'b': torch.ones(1)}, checkpoint_id='restored')", "CheckpointException", True),
        ("load_without_shard()", "CheckpointException", False),
        ("torch.multiprocessing.spawn(len)", "TypeError", False),
    ],
)
def test_own_load_counts_if_it_ends_the_process(
    tmp_path: Path, code: str, error_type: str, is_load_failure: bool
) -> None:
    write_instruction(tmp_path, Briefing("uid"))
    program = "if __name__ == '__main__':" + (PROGRAM + code).replace("\n", "\n    ")
    output = HookedAttempt(tmp_path).run(program, exit_code=1, CIUIC_RESUME_FROM=str(tmp_path / "restored"))
    records = processes.read_records(tmp_path)
    assert any(record.error.error_type.endswith(error_type) for record in records), output
    failure = find_load_failure(record.checkpoints for record in records)
    assert (failure and failure.is_injected) is (False if is_load_failure else None), output


@pytest.mark.parametrize(
    ("handler", "exit_code", "error_type"),
    [("sys.exit(1)", 1, "NameError"), ("sys.exit(2)", 2, ""), ("pass\nsys.exit(1)", 1, "")],
    ids=["as Hydra does", "as a usage error does", "after the error was handled"],
)
def test_handler_that_exits_with_code_1_does_not_hide_the_type(
    tmp_path: Path, handler: str, exit_code: int, error_type: str
) -> None:
    program = f"import sys\ntry:\n    pritn()\nexcept Exception:\n    {handler}"
    HookedAttempt(tmp_path).run(program, exit_code=exit_code)
    assert "".join(record.error.error_type for record in processes.read_records(tmp_path)) == error_type
