"""Tests snapshots of the built-in trainer on simulated GPUs, where buffers are pinned while it trains."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support import corpus, simulated_gpus
from tests.support.processes.ranks import single_rank_env
from tests.support.shards import open_verified
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.api_server import free_ports

pytestmark = pytest.mark.suite("frameworks")

TRAINER = """
import runpy
from ciuic_trainer.checkpoints.async_writer import MappedBuffers

def payload(self, reservation, original=MappedBuffers.payload):
    area = original(self, reservation)
    print("pinned:", area.is_pinned(), flush=True)
    self.join()
    return area

MappedBuffers.payload = payload
runpy.run_module("ciuic_trainer", run_name="__main__")
"""


def test_restored_trainer_matches_an_uninterrupted_one_without_races(tmp_path: Path) -> None:
    training = {
        "steps": 2,
        "data": {"path": str(corpus.tokens(tmp_path, 257))},
        "eval": {"everySteps": 0},
        "microBatchSize": 1,
        "sequenceLength": 16,
        "accumulation": {"steps": 1},
    }
    (tmp_path / "training.json").write_text(json.dumps(training))
    digests = []
    for attempt, restore in ((1, None), (2, CheckpointId(1, 1))):
        (tmp_path / "progress").unlink(missing_ok=True)
        env = replace(
            single_rank_env(tmp_path),
            attempt=attempt,
            restore=restore,
            accelerator="nvidia",
            master_port=free_ports(1)[0],
            training_file=tmp_path / "training.json",
        )
        environment = os.environ | simulated_gpus.build_variables(tmp_path / f"gpus-{attempt}") | env.to_environ()
        result = subprocess.run(
            [sys.executable, "-c", TRAINER], env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
        )
        output = result.stdout + result.stderr
        assert result.returncode == 0 and not any(problem in output for problem in PROBLEMS), output
        assert restore is not None or "pinned: True" in output, output
        pinned, payload = open_verified(MemoryTier(env.memory_tier_dir, 0, 1), CheckpointId(2, attempt))
        with pinned:
            digests.append(parse_shard(payload).state["digests"])
    assert digests[0] == digests[1]
