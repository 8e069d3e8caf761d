"""Tests full training of a tiny DeepSeek-V3 on two simulated GPUs: exact resume, device synchronizations and races."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support import corpus, simulated_gpus
from tests.support.processes.ranks import single_rank_env
from tests.support.shards import open_verified
from tests.support.simulated_gpus.attempts import PROBLEMS
from tests.support.simulated_gpus.frameworks import SCRIPTS
from tools.processes.api_server import free_ports

pytestmark = pytest.mark.suite("frameworks")

RANKS, STEPS, MICRO_STEPS, MOE_LAYERS = 2, 4, 2, 2


class Run(NamedTuple):
    outputs: list[str]
    digests: list[Any]
    """The digests of each rank's weights and optimizer state after the last step."""

    def read_losses(self) -> list[str]:
        return re.findall(r"step \d+/\d+ \| loss (\S+)", self.outputs[0])

    def count_last_syncs(self) -> dict[str, int]:
        """Return the synchronizations of the last step by place. DeepSpeed records a trace in the first steps."""
        places: dict[str, int] = json.loads(re.findall(r"^SYNCS (.*)$", self.outputs[0], re.MULTILINE)[-1])
        return places


def train(directory: Path, attempt: int, fields: dict[str, Any], restore: CheckpointId | None = None) -> Run:
    training_file = directory / f"training-{attempt}.json"
    training_file.write_text(json.dumps(fields))
    variables, (port,) = simulated_gpus.build_variables(directory / f"gpus-{attempt}"), free_ports(1)
    logs, processes = [], []
    with ExitStack() as stack:
        for rank in range(RANKS):
            own = directory / f"attempt-{attempt}-rank-{rank}"
            own.mkdir()
            env = replace(
                single_rank_env(own),
                rank=rank,
                local_rank=rank,
                world_size=RANKS,
                local_world_size=RANKS,
                attempt=attempt,
                restore=restore,
                accelerator="nvidia",
                master_port=port,
                training_file=training_file,
                memory_tier_dir=directory / f"memory-{rank}",
                memory_every_steps=STEPS - 1,
            )
            logs.append(own / "output")
            log = stack.enter_context(logs[-1].open("w"))
            command = [sys.executable, str(SCRIPTS / "counting_trainer.py")]
            environment = os.environ | variables | env.to_environ()
            processes.append(subprocess.Popen(command, env=environment, cwd=own, stdout=log, stderr=log))
            stack.callback(stack.enter_context(processes[-1]).kill)
        for process, path in zip(processes, logs, strict=True):
            assert process.wait() == 0, path.read_text()[-8000:]
    outputs, digests = [path.read_text() for path in logs], []
    assert [line for line in "".join(outputs).splitlines() if any(problem in line for problem in PROBLEMS)] == []
    for rank in range(RANKS):
        tier = MemoryTier(directory / f"memory-{rank}", rank, RANKS)
        pinned, payload = open_verified(tier, CheckpointId(STEPS, attempt))
        with pinned:
            digests.append(parse_shard(payload).state["digests"])
    return Run(outputs, digests)


@pytest.mark.parametrize("expert_parallel", [1, 2])
def test_v3_resumes_exactly_and_rarely_waits_for_the_device(tmp_path: Path, expert_parallel: int) -> None:
    """The resumed attempt also turns activation checkpointing off, which must not change a bit."""
    fields = {
        "steps": STEPS,
        "data": {"path": str(corpus.tokens(tmp_path, 257))},
        "eval": {"everySteps": 0},
        "microBatchSize": 1,
        "sequenceLength": 16,
        "accumulation": {"steps": MICRO_STEPS},
        "auxLossCoefficient": 0.001,
        "expertParallel": expert_parallel,
    }
    first = train(tmp_path, 1, fields)
    resumed = train(tmp_path, 2, fields | {"activationCheckpointing": "Auto"}, CheckpointId(STEPS - 1, 1))
    assert "activationCheckpointing: Disabled" in resumed.outputs[0]
    assert len(first.read_losses()) == STEPS and resumed.read_losses() == first.read_losses()[-1:]
    assert resumed.digests == first.digests

    # Each all-to-all needs its sizes on the host, in the forward pass and in its recomputation.
    exchanges = 2 * MOE_LAYERS * MICRO_STEPS if expert_parallel > 1 else 0
    places = first.count_last_syncs()

    def take(pattern: str) -> int:
        return sum(places.pop(place) for place in list(places) if re.search(pattern, place))

    take(r"^Event.* at zero/")  # These limit how far prefetching and reduction run ahead, and do not drain the device.
    # Experts that only one rank holds need no gathering. DeepSpeed then waits for its gather stream, which runs no kernels.
    assert take(r"^Stream.* at zero/partition_parameters\.py") <= exchanges
    assert take(r"expert_parallel\.py") == exchanges
    assert take(r"^Stream.* at zero/stage3\.py") <= MICRO_STEPS
    assert take(r" at (zero|runtime)/") <= 5, "DeepSpeed computes and checks the gradient norm"
    assert sum(places.values()) <= 4, f"expected only the expert load, loss, gradient norm and stop request: {places}"
