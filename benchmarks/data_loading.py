"""Compare the trainer's data loading with PyTorch's DataLoader and update docs/measurements/benchmarks.md.

The readers alternate and are measured in CPU time to reduce the effect of other load.
"""

import tempfile
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from ciuic_trainer.data.dataset import Split, TokenSplit, read_batch
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.data.sources import LocalFiles
from tests.support import benchmark_report, corpus

BATCH = 4
LENGTH = 64
"""The sequence length in tokens."""
ROUNDS = 15
SECONDS = 0.5
"""The CPU time of each measurement."""


class Samples(Dataset[torch.Tensor]):
    """A typical map-style dataset over memory-mapped token files."""

    def __init__(self, directory: Path, length: int) -> None:
        files = LocalFiles(directory)
        shards = [shard for shard in files.manifest.shards if shard.split == Split.TRAIN]
        self._shards = [np.memmap(directory / shard.file, dtype="<u4", mode="r") for shard in shards]
        self._length = length
        self._offsets = [
            (shard, start)
            for shard, tokens in enumerate(self._shards)
            for start in range(0, len(tokens) - length, length)
        ]

    def __len__(self) -> int:
        return len(self._offsets)

    def __getitem__(self, sample: int) -> torch.Tensor:
        shard, start = self._offsets[sample]
        return torch.from_numpy(self._shards[shard][start : start + self._length + 1].astype(np.int64))


def read_with_trainer(directory: Path, length: int) -> Iterator[object]:
    split = TokenSplit([LocalFiles(directory)], Split.TRAIN, length)
    order, cursor = build_sample_order(split.sizes, 42, Mixture()), 0
    while True:
        yield torch.from_numpy(read_batch(split, order, cursor, BATCH))
        cursor += BATCH


def read_with_dataloader(directory: Path, length: int) -> Iterator[object]:
    loader = DataLoader(Samples(directory, length), batch_size=BATCH, shuffle=True, drop_last=True)
    while True:
        yield from loader


def tokens_per_second(batches: Iterator[object], length: int) -> float:
    started_at, count = time.process_time(), 0
    while (seconds := time.process_time() - started_at) < SECONDS:
        for _ in range(100):
            next(batches)
        count += 100
    return count * BATCH * length / seconds


def row(name: str, speeds: list[float], ours: list[float]) -> str:
    mean, low, high = benchmark_report.bootstrap_ratio(speeds, [1e6] * ROUNDS)
    times, less, more = benchmark_report.bootstrap_ratio(speeds, ours)
    relative = "1" if speeds is ours else f"{times:.2f} ({less:.2f} to {more:.2f})"
    return f"| {name} | {mean:.1f} ({low:.1f} to {high:.1f}) | {relative} |"


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = corpus.tokens(Path(name), 1024)
        readers = {
            "this trainer": read_with_trainer(directory, LENGTH),
            "PyTorch DataLoader": read_with_dataloader(directory, LENGTH),
        }
        speeds: dict[str, list[float]] = {name: [] for name in readers}
        for _ in range(ROUNDS):
            for reader, batches in readers.items():
                speeds[reader].append(tokens_per_second(batches, LENGTH))
    first = next(iter(speeds.values()))
    rows = "\n".join(row(name, result, first) for name, result in speeds.items())
    markdown = f"""## Reading token shards

Measured with `make bench NAME=data-loading` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
Each batch has {BATCH} random samples of {LENGTH} tokens. Results are means of {ROUNDS} rounds with 95% confidence intervals.

| reader | million tokens per CPU second | relative to this trainer |
| --- | --- | --- |
{rows}
"""
    benchmark_report.write(markdown)
    print(markdown)
