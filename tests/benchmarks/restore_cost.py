"""Compare a restore from memory with DeepSpeed's own load, and update docs/benchmarks.md."""

import tempfile
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from ciuic_api.wire.lineage import CheckpointId
from tests.benchmarks import corpus
from tests.benchmarks.checkpoint_costs import LARGE, ROUNDS, VOCABULARY, format_median, patch_restore
from tests.benchmarks.ranks import training, wait
from tests.support import benchmark_report
from tests.support.processes import ranks


def restore_after_saving(directory: Path) -> None:
    patch_restore(directory)
    manager = import_module("ciuic_trainer.checkpoints.manager").CheckpointManager
    original = manager.save

    def save(self: Any, train: Any, **options: bool) -> None:
        original(self, train, **options)
        self._engine.wrapped.save_checkpoint(str(directory))
        self.restore(CheckpointId(train.step, 1))

    manager.save = save


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="restore-", dir="/dev/shm") as name:
        directory = Path(name)
        body = training(
            corpus.tokens(directory, VOCABULARY), 1, model=LARGE, microBatchSize=1, accumulation={"steps": 1}
        )
        with ranks.job(ranks.fork_server(), directory / "job", body, memory_every=1) as job:
            attempt = job.start(1, patch=partial(restore_after_saving, directory / "deepspeed"))
            wait(attempt)
            ours, theirs = (
                format_median([record["milliseconds"] / 1000 for record in attempt.records(kind)])
                for kind in ("restore", "deepspeed-load")
            )
            megabytes = attempt.records("checkpoint")[0]["bytes"] / 1e6
    markdown = f"""## Restoring from memory

Measured with `make bench NAME=restore-cost` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
Two ranks load {megabytes:.0f} MB each. Times are the median, minimum and maximum of {ROUNDS} alternating samples.

| method | seconds |
| --- | --- |
| restore, including the checksum and digests | {ours} |
| DeepSpeed `load_checkpoint`, unverified | {theirs} |
"""
    benchmark_report.write(markdown)
    print(markdown)
