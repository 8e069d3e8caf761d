"""Tests the adapter for torch.distributed.checkpoint with a script that owns its loop."""

import sys
from pathlib import Path

import pytest

from ciuic.ipc.checkpoint_directory import Scope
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
    saved = tmp_path / "output/step-1"
    stored = tmp_path / "stored"
    shard = saved / "__1_0.distcp"
    program = Program(Path(sys.executable), ("-c", SCRIPT), {"PYTHONPATH": ""})
    attempt = run_attempt(
        tmp_path / "attempt", program, [str(saved), str(shard), str(stored)], remote_files={shard: stored}
    )
    (save,) = attempt.saves
    assert (save.path, save.paths, save.scope, save.is_declared) == (str(saved), (str(saved),), Scope.FILES, True)
    assert "step-1/.metadata" in attempt.saves[save]
    assert [(seen.directories, seen.open_saves) for seen in attempt.observations.values()] == [
        ((str(saved.parent),), ())
    ] * 2
    assert 1 < attempt.fetched_bytes / stored.stat().st_size < 1.1


RANK_LOCAL_SCRIPT = """
import contextlib, os, pathlib, sys
from unittest import mock
import pytest, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed._shard import sharded_tensor, sharding_spec
from torch.distributed.tensor import Replicate, Shard, distribute_tensor, init_device_mesh
from ciuic.hook.requested_saves.file_pool import pooled_writer
from ciuic.hook.requested_saves.rank_local import rank_local_saves

dist.init_process_group("gloo")
rank, values = dist.get_rank(), torch.arange(1024.0).view(32, 32)
disk, mesh = pathlib.Path(sys.argv[1], str(rank)), init_device_mesh("cpu", (2,))

def save(name, state, is_allowed=True):
    with pooled_writer.pooling(disk, disk / "pool"), rank_local_saves.allowing(is_allowed):
        dcp.save(state, checkpoint_id=disk / name)
    assert rank_local_saves.was_used == (disk / name / f"__{rank}.metadata").exists()
    return rank_local_saves.was_used

def build(tensor, placement):  # The second rank's shard of the bias is empty.
    return {
        "weight": distribute_tensor(tensor, mesh, [placement]),
        "bias": distribute_tensor(tensor[1, :1], mesh, [Shard(0)])
    }

state = build(values, Shard(0))
assert not save("stop", state, is_allowed=False)
assert not save("replicated", build(values, Replicate()))
assert not save("replicated in one rank", {**state, "table": values} if rank else state)
with mock.patch("os.rename", side_effect=OSError("disk is full")) if rank else contextlib.nullcontext():
    with pytest.raises(dcp.CheckpointException, match="disk is full"):
        save("failed", state)

assert save("local", state)
dcp.load(loaded := build(values * 0, Shard(0)), checkpoint_id=disk / "local")
assert loaded["weight"].full_tensor().equal(values) and loaded["bias"].full_tensor() == 32
with pytest.raises(dcp.CheckpointException, match="weight is now sharded in another way"):
    dcp.load(build(values * 0, Shard(1)), checkpoint_id=disk / "local")

# Lightning loads the optimizer of FSDP 1 like this.
chunks = sharding_spec.ChunkShardingSpec(0, ["rank:0/cpu", "rank:1/cpu"])
moment = sharded_tensor.rand(chunks, 31, 32)
shards = [] if rank else [sharded_tensor.Shard.from_tensor_and_offsets(torch.ones(1), [0], 0)]
assert not save("missing shard", {"moment": moment, "bias": sharded_tensor.init_from_local_shards(shards, 1)})
assert save("optimizer", {"optimizer": {"moment": moment}})
loaded = dcp.load_sharded_optimizer_state_dict({}, "optimizer", dcp.FileSystemReader(disk / "optimizer"))
assert loaded["optimizer"]["moment"].local_tensor().equal(moment.local_tensor())
"""


def test_rank_local_saves_need_only_the_own_disk_and_never_load_partly(tmp_path: Path) -> None:
    program = Program(Path(sys.executable), ("-c", RANK_LOCAL_SCRIPT), {"PYTHONPATH": ""})
    disks = tmp_path / "disks"
    attempt = run_attempt(tmp_path / "attempt", program, [str(disks)], automatic_directory=disks)
    assert "Traceback" not in attempt.output
