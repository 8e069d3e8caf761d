"""Runs the built-in trainer on simulated GPUs."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support import simulated_gpus
from tests.support.processes.ranks import single_rank_env
from tests.support.shards import open_verified
from tests.support.simulated_gpus.attempts import PROBLEMS
from tests.support.simulated_gpus.frameworks import SCRIPTS
from tools.processes.api_server import free_ports

RANKS = 2
STEPS = 4
MICRO_STEPS = 2
MOE_LAYERS = 2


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


def train(
    directory: Path,
    attempt: int,
    fields: dict[str, Any],
    restore: CheckpointId | None = None,
    cuda12_environment: Path | None = None,
) -> Run:
    training_file = directory / f"training-{attempt}.json"
    training_file.write_text(json.dumps(fields))
    variables = simulated_gpus.build_variables(directory / f"gpus-{attempt}", cuda12_environment=cuda12_environment)
    python = str(cuda12_environment / "bin/python") if cuda12_environment else sys.executable
    (port,) = free_ports(1)
    logs = []
    processes = []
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
                dataset_dir=directory / "tokens",
                memory_tier_dir=directory / f"memory-{rank}",
                memory_every_steps=STEPS - 1,
            )
            logs.append(own / "output")
            log = stack.enter_context(logs[-1].open("w"))
            command = [python, str(SCRIPTS / "counting_trainer.py")]
            environment = os.environ | variables | env.to_environ()
            processes.append(subprocess.Popen(command, env=environment, cwd=own, stdout=log, stderr=log))
            stack.callback(stack.enter_context(processes[-1]).kill)
        for process, path in zip(processes, logs, strict=True):
            assert process.wait() == 0, path.read_text()[-8000:]
    outputs = [path.read_text() for path in logs]
    digests = []
    assert [line for line in "".join(outputs).splitlines() if any(problem in line for problem in PROBLEMS)] == []
    for rank in range(RANKS):
        tier = MemoryTier(directory / f"memory-{rank}", rank, RANKS)
        pinned, payload = open_verified(tier, CheckpointId(STEPS, attempt))
        with pinned:
            digests.append(parse_shard(payload).state["digests"])
    return Run(outputs, digests)
