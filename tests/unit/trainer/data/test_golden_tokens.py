"""The tokenized datasets of earlier commits give the same samples, and keep the digests that checkpoints name."""

import json
import zlib

import pytest
from tokenizers import Tokenizer

from ciuic_trainer.data.dataset import NO_LOSS, TOKEN_MASK, Split, TokenSplit
from ciuic_trainer.data.sources import LocalFiles
from tests.support.golden_jobs import GoldenCluster, golden

__all__ = ["golden"]


def decode(golden: GoldenCluster, tokens) -> str:
    tokenizer = Tokenizer.from_file(str(golden.directory / "model/tokenizer.json"))
    return tokenizer.decode((tokens & TOKEN_MASK).tolist(), skip_special_tokens=False)


@pytest.mark.parametrize("name", ["tokens-1", "tokens-2"])
def test_digest_is_that_of_the_stored_manifest(golden: GoldenCluster, name: str) -> None:
    manifest = LocalFiles(golden.directory / name).manifest
    stored = json.loads((golden.directory / name / "manifest.json").read_bytes())
    compact = json.dumps(stored, separators=(",", ":")).encode()
    assert (manifest.format, manifest.digest()) == ("ciuic-tokens-2", f"{zlib.crc32(compact):08x}")


def test_text_is_cut_into_samples(golden: GoldenCluster) -> None:
    document = "In the beginning was the step, and the step was with the rank.\n" * 2 + "<|end|>"
    files = LocalFiles(golden.directory / "tokens-1")
    for split, documents in ((Split.TRAIN, 18), (Split.HELD_OUT, 2)):
        samples = TokenSplit([files], split, 127)
        assert [decode(golden, samples[n][:-1]) for n in range(len(samples))] == [document] * (documents - 1)


def test_every_conversation_is_a_record_whose_answer_counts(golden: GoldenCluster) -> None:
    files = LocalFiles(golden.directory / "tokens-2")
    train, held_out = (TokenSplit([files], split, 64) for split in (Split.TRAIN, Split.HELD_OUT))
    records = [split[n] for split in (train, held_out) for n in range(len(split))]
    expected = [f"user: Spell, {n}.<|end|>assistant: abcdef<|end|>" for n in range(40)]
    assert sorted(decode(golden, record) for record in records) == sorted(expected) and len(held_out) == 4
    assert {decode(golden, record[record & NO_LOSS == 0]) for record in records} == {"abcdef<|end|>"}
