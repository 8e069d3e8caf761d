"""Tests token shards, sample order, prefetching and errors for damaged datasets."""

import zlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest
from tokenizers import Tokenizer

from ciuic.ipc import progress
from ciuic.ipc.progress import ProgressWriter
from ciuic.protocol.phases import Phase
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.data.dataset import (
    DTYPE,
    FORMAT,
    MANIFEST,
    TOKENIZER,
    Manifest,
    Split,
    Tokens,
    TokenShard,
    TokenSplit,
    read_manifest,
)
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import WINDOW_SHARDS, build_sample_order
from ciuic_trainer.data.sources import LocalFiles
from ciuic_trainer.errors import ConfigurationError
from tests.support.samples import read_batch

LENGTH = 16
WINDOW = WINDOW_SHARDS
OPTIONS = Options(vocabulary=300, document_lines=8, held_out_every=10, shard_tokens=5000)
LINES = [f"{n} and {n + 1} make {2 * n + 1}, which nobody doubts; {n} times {n} is {n * n}.\n" for n in range(2000)]


def make_dataset(directory: Path, text: str = "".join(LINES)) -> Manifest:
    source = directory.with_suffix(".txt")
    source.write_text(text)
    return tokenize([source], directory, OPTIONS)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("data") / "tokens"
    make_dataset(path)
    return path


def test_tokenization_is_deterministic(directory: Path, tmp_path: Path) -> None:
    make_dataset(tmp_path / "again")
    names = sorted(path.name for path in directory.iterdir())
    assert names == sorted(path.name for path in (tmp_path / "again").iterdir()) and len(names) > 4
    for name in names:
        assert (directory / name).read_bytes() == (tmp_path / "again" / name).read_bytes(), name


def test_shards_decode_to_the_original_text(directory: Path) -> None:
    """Every tenth document is held out, and each document is followed by an end token."""
    manifest = read_manifest(directory)
    tokenizer = Tokenizer.from_file(str(directory / TOKENIZER))
    documents = ["".join(LINES[start : start + 8]) for start in range(0, len(LINES), 8)]
    for split in Split:
        shards = [np.fromfile(directory / shard.file, "<u4") for shard in manifest.shards if shard.split == split]
        tokens = np.concatenate(shards)
        assert tokens.max() < manifest.vocabulary_size == 300
        texts = [
            tokenizer.decode(part[:-1].tolist()) for part in np.split(tokens, np.flatnonzero(tokens == 0) + 1)[:-1]
        ]
        assert texts == [text for n, text in enumerate(documents) if (n % 10 == 9) == (split == Split.HELD_OUT)]


def test_samples_follow_each_other_within_a_shard(directory: Path) -> None:
    manifest = read_manifest(directory)
    samples = TokenSplit([LocalFiles(directory)], Split.TRAIN, LENGTH)
    shards = [np.fromfile(directory / shard.file, "<u4") for shard in manifest.shards if shard.split == Split.TRAIN]
    assert len(shards) > 2, "the samples must span several shards"
    expected = [shard[n * LENGTH : (n + 1) * LENGTH + 1] for shard in shards for n in range((len(shard) - 1) // LENGTH)]
    assert len(samples) == len(expected)
    for number, sample in enumerate(expected):
        assert samples[number].tolist() == sample.tolist()


def test_few_shards_are_open_at_a_time(tmp_path: Path) -> None:
    """A dataset can have more shards than the open file limit."""
    tokens = np.arange(64, dtype="<u4").tobytes()
    shards = tuple(
        TokenShard(file=f"{number}.bin", split=Split.TRAIN, tokens=64, crc32=zlib.crc32(tokens))
        for number in range(200)
    )
    for shard in shards:
        (tmp_path / shard.file).write_bytes(tokens)
    manifest = Manifest(format=FORMAT, dtype=DTYPE, vocabulary_size=64, end_token=0, tokenizer_crc32=0, shards=shards)
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    samples = TokenSplit([LocalFiles(tmp_path)], Split.TRAIN, 9)
    order = build_sample_order(samples.sizes, 1, Mixture())
    descriptors = Path("/proc/self/fd")
    before = len([*descriptors.iterdir()])
    for position in range(len(samples)):
        read_batch(samples, order, position, 1)
    assert len([*descriptors.iterdir()]) < before + 2 * WINDOW + 10


@pytest.mark.parametrize("sizes", [(100,), (5,) * 20])
def test_each_epoch_is_a_different_permutation(sizes: tuple[int, ...]) -> None:
    order = build_sample_order([sizes], 1, Mixture())
    epochs = [[order.sample(position) for position in range(first, first + 100)] for first in (0, 100)]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(100)) and epochs[0] != epochs[1]
    assert [order.epoch(position) for position in (0, 99, 100)] == [0, 0, 1]


def test_seed_changes_the_order() -> None:
    first, second = (build_sample_order([(100,)], seed, Mixture()) for seed in (1, 2))
    assert [first.sample(n) for n in range(9)] != [second.sample(n) for n in range(9)]


def test_upcoming_shards_are_bounded_and_announced_early() -> None:
    """The prefetched shards must fit on disk and be requested before they are read."""
    sizes = tuple(range(3, 3 + 3 * WINDOW))
    order = build_sample_order([sizes], 1, Mixture())
    shard_of = [shard for shard, size in enumerate(sizes) for _ in range(size)]
    before: tuple[int, ...] = ()
    for position in range(2 * sum(sizes)):
        upcoming = order.upcoming_shards(position)
        shard = shard_of[order.sample(position)]
        assert shard in upcoming[:WINDOW] and len(upcoming) <= 2 * WINDOW
        assert shard in before or not before
        before = upcoming
    assert order.upcoming_shards(0) != order.upcoming_shards(sum(sizes)), "each epoch has its own shard order"


class FakeRemoteFiles:
    """Fakes S3 shards, which are readable only after a prefetch. Each shard is filled with its index."""

    name = "s3://data"

    def __init__(self, samples: Sequence[int]) -> None:
        shards = [
            TokenShard(file=str(number), split=Split.TRAIN, tokens=count * LENGTH + 1, crc32=0)
            for number, count in enumerate(samples)
        ]
        self.manifest = Manifest(
            format="", dtype="", vocabulary_size=300, end_token=0, tokenizer_crc32=0, shards=tuple(shards)
        )
        self.expected: set[str] = set()

    def tokens(self, shard: TokenShard) -> Tokens:
        assert shard.file in self.expected, "the rank would wait for a download"
        return np.full(shard.tokens, int(shard.file), np.uint32)

    def prefetch(self, split: Split, shards: Sequence[TokenShard]) -> None:
        self.expected = {shard.file for shard in shards}


@pytest.mark.parametrize("prefetch_next_window", [True, False])
def test_only_prefetched_shards_are_read(prefetch_next_window: bool) -> None:
    """This includes batches that span a short window, and the replacement for an excluded sample at the end of an
    epoch."""
    files = FakeRemoteFiles([3] * 2 * WINDOW + [1])
    samples = TokenSplit([files], Split.TRAIN, LENGTH)
    order = replace(build_sample_order(samples.sizes, 1, Mixture()), prefetch_next_window=prefetch_next_window)
    order = replace(order, excluded_samples=frozenset({order.sample(len(samples) - 1)}))
    for position in range(3 * len(samples)):
        read_batch(samples, order, position, 4)
        assert len(files.expected) <= 2 * WINDOW + 4


def test_shard_reads_are_reported_as_the_data_phase(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any read can block on slow network storage, which must not look like a hung step."""
    progress.create(tmp_path / "record")
    writer = ProgressWriter(tmp_path / "record", attempt=1)
    monkeypatch.setattr("ciuic.progress._writer", writer)
    seen: list[Phase] = []

    class Shared(LocalFiles):
        def tokens(self, shard: TokenShard) -> Tokens:
            seen.append(writer.current.phase)
            return super().tokens(shard)

    samples = TokenSplit([Shared(directory)], Split.TRAIN, LENGTH)
    order = build_sample_order(samples.sizes, 1, Mixture())
    for phase in (Phase.STEP, Phase.EVAL):
        writer.enter(phase)
        read_batch(samples, order, 0, 4)
        assert set(seen) == {Phase.DATA} and writer.current.phase is phase


def test_digest_depends_on_the_text(directory: Path, tmp_path: Path) -> None:
    assert make_dataset(tmp_path / "other", "".join(LINES) + "and more\n").digest() != read_manifest(directory).digest()


def test_modified_shards_are_rejected(tmp_path: Path) -> None:
    """A changed byte is detected on first read, and a wrong size at startup."""
    directory = tmp_path / "tokens"
    first, second, *_ = make_dataset(directory).shards
    path = directory / first.file
    path.write_bytes(b"\x01" + path.read_bytes()[1:])
    files = LocalFiles(directory)
    assert len(files.tokens(second)) == second.tokens
    with pytest.raises(ConfigurationError, match=rf"{first.file} does not match its manifest \(checksum"):
        files.tokens(first)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(ConfigurationError, match=rf"{first.file} does not match its manifest \(\d+ bytes"):
        LocalFiles(directory)


def test_missing_data_is_reported(directory: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"training.data.path: .*manifest.json cannot be read"):
        read_manifest(tmp_path)
    with pytest.raises(ConfigurationError, match="lower sequenceLength or add more text, or turn evaluation off"):
        TokenSplit([LocalFiles(directory)], Split.HELD_OUT, 1_000_000)
    assert TokenSplit([LocalFiles(directory)], Split.HELD_OUT, 1_000_000, required=False).sizes == ((),)
    (tmp_path / MANIFEST).write_text("{}")
    with pytest.raises(ConfigurationError, match="is not a token manifest"):
        read_manifest(tmp_path)
