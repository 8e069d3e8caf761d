"""Tests the adapter for torch.distributed.checkpoint with a script that owns its loop."""

import sys
from pathlib import Path

import pytest

from ciuic.ipc.checkpoint_directory import Save, Scope
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import Program

pytestmark = pytest.mark.suite("frameworks")

SCRIPT = """
import pathlib, sys
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

saved, shard, stored = map(pathlib.Path, sys.argv[1:])
dist.init_process_group("gloo")
rank = dist.get_rank()
dcp.async_save({f"rank{rank}": torch.full([4], rank), f"large{rank}": torch.ones(10**5)}, checkpoint_id=saved).result()
if rank == 0:
    shard.rename(stored)
dist.barrier()

def check_load():
    state = {"rank1": torch.zeros(4, dtype=torch.int64)}
    dcp.load(state, checkpoint_id=saved)
    assert state["rank1"].tolist() == [1] * 4

check_load()
if rank == 0:  # A reader whose plan is not observed gets the whole file.
    dcp.FileSystemReader.read_data = dcp.FileSystemReader.read_data.__wrapped__
check_load()
"""


def test_an_asynchronous_save_is_reported_and_loads_fetch_what_they_read(tmp_path: Path) -> None:
    saved, stored = tmp_path / "output/step-1", tmp_path / "stored"
    shard, program = saved / "__1_0.distcp", Program(Path(sys.executable), ("-c", SCRIPT), {"PYTHONPATH": ""})
    attempt = run_attempt(
        tmp_path / "attempt", program, [str(saved), str(shard), str(stored)], remote_files={shard: stored}
    )
    assert "step-1/.metadata" in attempt.saves[Save(str(saved), Scope.FILES)]
    assert [(seen.directories, seen.open_saves) for seen in attempt.observations.values()] == [
        ((str(saved.parent),), ())
    ] * 2
    assert 1 < attempt.fetched_bytes / stored.stat().st_size < 1.1
