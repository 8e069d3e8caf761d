"""Convert text files to token shards, with an existing or newly trained tokenizer: `ciuic-tokenize TEXT... DIRECTORY`.

Writes tokenizer.json, manifest.json and the shards to DIRECTORY, which you can then use as training.data.path. Input must be
UTF-8. Plain text is split into documents of --document-lines lines. JSON Lines files (.jsonl) have one document per line, in
the field --field. One in every --held-out-every documents is held out for validation, so both splits have the same
distribution. The output is deterministic, and the input may be larger than memory.
"""

import argparse
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from tqdm import tqdm

from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.data.dataset import DTYPE, FORMAT, MANIFEST, TOKENIZER, Manifest, Shard, Split

from .text_reader import read_documents

END_TOKEN = "<|endoftext|>"
_ALPHABET = 256
_DOCUMENTS_PER_CALL = 256


@dataclass(frozen=True, kw_only=True)
class Options:
    tokenizer: Path | None = None
    """The path of an existing tokenizer.json, or None to train a tokenizer on the input."""
    vocabulary: int = 1024
    """The vocabulary size of a newly trained tokenizer."""
    end_token: str = END_TOKEN
    """This token is appended to each document."""
    document_lines: int = 64
    field: str = "text"
    held_out_every: int = 20
    shard_tokens: int = 4_000_000


def tokenize(texts: Sequence[Path], directory: Path, options: Options) -> Manifest:
    """Write token shards and then the manifest, which marks the dataset as complete. Raises ConfigurationError."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / MANIFEST).unlink(missing_ok=True)
    tokenizer = _load_tokenizer(options) if options.tokenizer is not None else _train_tokenizer(texts, options)
    tokenizer.save(str(directory / TOKENIZER))
    end_token = tokenizer.get_vocab()[options.end_token]
    writers = {split: _ShardWriter(directory, split, options.shard_tokens) for split in Split}
    for number, tokens in enumerate(
        _encode_documents(tokenizer, options.end_token, _read_with_progress(texts, options, "encode"))
    ):
        writers[_choose_split(number, options)].write([*tokens, end_token])
    shards = [shard for split in Split for shard in writers[split].finish()]
    if empty := [split for split in Split if not any(shard.split is split for shard in shards)]:
        raise ConfigurationError(
            f"the {empty[0]} split is empty: there are fewer documents than --held-out-every = {options.held_out_every};"
            " lower it or --document-lines"
        )
    manifest = Manifest(
        format=FORMAT,
        dtype=DTYPE,
        vocabulary_size=max(tokenizer.get_vocab().values()) + 1,
        end_token=end_token,
        tokenizer_crc32=zlib.crc32((directory / TOKENIZER).read_bytes()),
        shards=tuple(shards),
    )
    (directory / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    return manifest


def _choose_split(number: int, options: Options) -> Split:
    return Split.HELD_OUT if number % options.held_out_every == options.held_out_every - 1 else Split.TRAIN


def _read_with_progress(texts: Sequence[Path], options: Options, label: str) -> Iterator[str]:
    """Yield the documents and show a progress bar. It counts characters against file bytes, so it may end below 100%."""
    size_bytes = sum(text.stat().st_size for text in texts if text.is_file())
    with tqdm(desc=f"{label:>9}", total=size_bytes, unit="B", unit_scale=True) as bar:
        yield from read_documents(texts, options.document_lines, options.field, bar.update)


def _train_tokenizer(texts: Sequence[Path], options: Options) -> Tokenizer:
    """Train a byte-level BPE tokenizer on the training split."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=options.vocabulary,
        special_tokens=[options.end_token],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    numbered = enumerate(_read_with_progress(texts, options, "tokenizer"))
    tokenizer.train_from_iterator(
        (text for number, text in numbered if _choose_split(number, options) is Split.TRAIN), trainer=trainer
    )
    return tokenizer


def _load_tokenizer(options: Options) -> Tokenizer:
    try:
        tokenizer = Tokenizer.from_file(str(options.tokenizer))
    except Exception as error:  # The tokenizers library raises plain Exception.
        raise ConfigurationError(f"--tokenizer {options.tokenizer} cannot be used: {error}") from error
    if tokenizer.token_to_id(options.end_token) is None:
        raise ConfigurationError(
            f"--tokenizer {options.tokenizer} has no token {options.end_token!r}; specify its end-of-document token"
            " with --end-token"
        )
    tokenizer.no_truncation()  # Published tokenizers often truncate or pad, which would corrupt training data.
    tokenizer.no_padding()
    return tokenizer


def _encode_documents(tokenizer: Tokenizer, end_token: str, texts: Iterable[str]) -> Iterator[list[int]]:
    """Yield the token IDs of each document. No special tokens are added, and those in the text are encoded as plain text."""
    tokenizer.encode_special_tokens = True
    end = tokenizer.token_to_id(end_token)
    # A Unigram vocabulary can still produce the end token from plain text. Spell it out character by character instead.
    letters = [token for letter in end_token if (token := tokenizer.token_to_id(letter)) is not None]
    batch: list[str] = []

    def encoded() -> Iterator[list[int]]:
        for encoding in tokenizer.encode_batch(batch, add_special_tokens=False):
            ids = encoding.ids
            if end in ids:
                ids = [replacement for token in ids for replacement in (letters if token == end else (token,))]
            yield ids

    for text in texts:
        batch.append(text)
        if len(batch) == _DOCUMENTS_PER_CALL:
            yield from encoded()
            batch = []
    yield from encoded()


class _ShardWriter:
    """Writes shards of at least `shard_tokens` tokens, split at document boundaries. The last shard may be shorter."""

    def __init__(self, directory: Path, split: Split, shard_tokens: int) -> None:
        self._directory = directory
        self._split = split
        self._shard_tokens = shard_tokens
        self._tokens: list[int] = []
        self._shards: list[Shard] = []

    def write(self, document: list[int]) -> None:
        self._tokens += document
        if len(self._tokens) >= self._shard_tokens:
            self._flush()

    def finish(self) -> list[Shard]:
        if self._tokens:
            self._flush()
        return self._shards

    def _flush(self) -> None:
        data = np.array(self._tokens, dtype=DTYPE).tobytes()
        name = f"{self._split}-{len(self._shards):05d}.bin"
        (self._directory / name).write_bytes(data)
        self._shards.append(Shard(file=name, split=self._split, tokens=len(self._tokens), crc32=zlib.crc32(data)))
        self._tokens = []


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `ciuic-tokenize` with the given arguments, or with `sys.argv` by default."""
    default = Options()
    parser = argparse.ArgumentParser(
        prog="ciuic-tokenize", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("texts", type=Path, nargs="+", metavar="TEXT", help="UTF-8 text files, plain or .jsonl")
    parser.add_argument("directory", type=Path, metavar="DIRECTORY", help="output directory")
    parser.add_argument("--tokenizer", type=Path, metavar="FILE", help="existing tokenizer.json (default: train one)")
    parser.add_argument(
        "--vocabulary", type=int, default=default.vocabulary, help="vocabulary size of a new tokenizer (%(default)s)"
    )
    parser.add_argument("--end-token", default=default.end_token, help="token appended to each document (%(default)s)")
    parser.add_argument(
        "--document-lines", type=int, default=default.document_lines, help="lines per plain text document (%(default)s)"
    )
    parser.add_argument("--field", default=default.field, help="JSON Lines field that holds the text (%(default)s)")
    parser.add_argument(
        "--held-out-every", type=int, default=default.held_out_every, help="hold out every Nth document (%(default)s)"
    )
    parser.add_argument("--shard-tokens", type=int, default=default.shard_tokens, help="tokens per shard (%(default)s)")
    options = parser.parse_args(arguments)
    if options.vocabulary < _ALPHABET + 1:
        parser.error(
            f"--vocabulary is {options.vocabulary} but must be at least {_ALPHABET + 1} (all bytes and the end token)"
        )
    for name in ("document_lines", "held_out_every", "shard_tokens"):
        if getattr(options, name) < 1:
            parser.error(f"--{name.replace('_', '-')} is {getattr(options, name)} but must be at least 1")
    settings = {name: value for name, value in vars(options).items() if name not in ("texts", "directory")}
    try:
        manifest = tokenize(options.texts, options.directory, Options(**settings))
    except ConfigurationError as error:
        sys.exit(f"error: {error}")
    for split in Split:
        print(f"{split}: {manifest.tokens(split):,} tokens")
    print(f"training.data.path: {options.directory}, training.model.vocabSize: at least {manifest.vocabulary_size}")


if __name__ == "__main__":
    main()
