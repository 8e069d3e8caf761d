"""`ciuic-tokenize TEXT... FOLDER`: token shards from texts, with a tokenizer that is given or made of them.

FOLDER gets tokenizer.json, manifest.json and the shards that training.data.path wants. TEXT is UTF-8: plain, cut into
documents of --document-lines lines, or JSON lines (.jsonl) with a document in the field --field of each. One document
of --held-out-every is held out, so that both parts speak of the same things. The same texts and options give the same
bytes. Texts may be larger than memory.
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

from .text_reader import documents

END_TOKEN = "<|endoftext|>"
_ALPHABET = 256
_DOCUMENTS_PER_CALL = 256


@dataclass(frozen=True, kw_only=True)
class Options:
    tokenizer: Path | None = None
    """A tokenizer.json; None: one is made of the texts."""
    vocabulary: int = 1024
    """Tokens of a tokenizer that is made."""
    end_token: str = END_TOKEN
    """Put behind each document."""
    document_lines: int = 64
    field: str = "text"
    held_out_every: int = 20
    shard_tokens: int = 16_000_000


def tokenize(texts: Sequence[Path], folder: Path, options: Options) -> Manifest:
    """Raises ConfigurationError. The manifest is written last: a folder without one is not finished."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / MANIFEST).unlink(missing_ok=True)
    tokenizer = _given(options) if options.tokenizer is not None else _made(texts, options)
    tokenizer.save(str(folder / TOKENIZER))
    end_token = tokenizer.get_vocab()[options.end_token]
    writers = {split: _Writer(folder, split, options.shard_tokens) for split in Split}
    for number, tokens in enumerate(_encoded(tokenizer, options.end_token, _documents(texts, options, "encode"))):
        writers[_split(number, options)].write([*tokens, end_token])
    shards = [shard for split in Split for shard in writers[split].finished()]
    if empty := [split for split in Split if not any(shard.split is split for shard in shards)]:
        raise ConfigurationError(
            f"the {empty[0]} part is empty: there are fewer documents than --held-out-every = {options.held_out_every};"
            " lower it or --document-lines"
        )
    manifest = Manifest(
        format=FORMAT,
        dtype=DTYPE,
        vocabulary_size=max(tokenizer.get_vocab().values()) + 1,
        end_token=end_token,
        tokenizer_crc32=zlib.crc32((folder / TOKENIZER).read_bytes()),
        shards=tuple(shards),
    )
    (folder / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    return manifest


def _split(number: int, options: Options) -> Split:
    return Split.HELD_OUT if number % options.held_out_every == options.held_out_every - 1 else Split.TRAIN


def _documents(texts: Sequence[Path], options: Options, what: str) -> Iterator[str]:
    """With a bar over the bytes of the files: characters may be fewer."""
    size_bytes = sum(text.stat().st_size for text in texts if text.is_file())
    with tqdm(desc=f"{what:>9}", total=size_bytes, unit="B", unit_scale=True) as bar:
        yield from documents(texts, options.document_lines, options.field, bar.update)


def _made(texts: Sequence[Path], options: Options) -> Tokenizer:
    """Byte-pair encoding over the part that is trained on."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=options.vocabulary,
        special_tokens=[options.end_token],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    numbered = enumerate(_documents(texts, options, "tokenizer"))
    tokenizer.train_from_iterator(
        (text for number, text in numbered if _split(number, options) is Split.TRAIN), trainer=trainer
    )
    return tokenizer


def _given(options: Options) -> Tokenizer:
    try:
        tokenizer = Tokenizer.from_file(str(options.tokenizer))
    except Exception as error:  # the library raises this very class
        raise ConfigurationError(f"--tokenizer {options.tokenizer} cannot be used: {error}") from error
    if tokenizer.token_to_id(options.end_token) is None:
        raise ConfigurationError(
            f"--tokenizer {options.tokenizer} has no token {options.end_token!r}; name with --end-token the one that"
            " stands behind a document"
        )
    tokenizer.no_truncation()  # files of models often cut or pad, which is not for training data
    tokenizer.no_padding()
    return tokenizer


def _encoded(tokenizer: Tokenizer, end_token: str, texts: Iterable[str]) -> Iterator[list[int]]:
    """The tokens of each document, without those that a tokenizer would put around it, or make of a text that names them."""
    tokenizer.encode_special_tokens = True
    end = tokenizer.token_to_id(end_token)
    letters = [token for letter in end_token if (token := tokenizer.token_to_id(letter)) is not None]
    """In its place, where the vocabulary has the end token as a piece of text, too, as Unigram's."""
    batch: list[str] = []

    def encoded() -> Iterator[list[int]]:
        for encoding in tokenizer.encode_batch(batch, add_special_tokens=False):
            ids = encoding.ids
            yield ids if end not in ids else [one for token in ids for one in (letters if token == end else (token,))]

    for text in texts:
        batch.append(text)
        if len(batch) == _DOCUMENTS_PER_CALL:
            yield from encoded()
            batch = []
    yield from encoded()


class _Writer:
    """Shards of at least `shard_tokens` tokens, cut between documents; the last one may be shorter."""

    def __init__(self, folder: Path, split: Split, shard_tokens: int) -> None:
        self._folder = folder
        self._split = split
        self._shard_tokens = shard_tokens
        self._tokens: list[int] = []
        self._shards: list[Shard] = []

    def write(self, document: list[int]) -> None:
        self._tokens += document
        if len(self._tokens) >= self._shard_tokens:
            self._flush()

    def finished(self) -> list[Shard]:
        if self._tokens:
            self._flush()
        return self._shards

    def _flush(self) -> None:
        data = np.array(self._tokens, dtype=DTYPE).tobytes()
        name = f"{self._split}-{len(self._shards):05d}.bin"
        (self._folder / name).write_bytes(data)
        self._shards.append(Shard(file=name, split=self._split, tokens=len(self._tokens), crc32=zlib.crc32(data)))
        self._tokens = []


def main(arguments: Sequence[str] | None = None) -> None:
    """Of the command, when none are given."""
    default = Options()
    parser = argparse.ArgumentParser(
        prog="ciuic-tokenize", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("texts", type=Path, nargs="+", metavar="TEXT", help="UTF-8 text files, plain or .jsonl")
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="where the shards go")
    parser.add_argument("--tokenizer", type=Path, metavar="FILE", help="a tokenizer.json (default: one is made)")
    parser.add_argument("--vocabulary", type=int, default=default.vocabulary, help="of one that is made (%(default)s)")
    parser.add_argument("--end-token", default=default.end_token, help="behind each document (%(default)s)")
    parser.add_argument(
        "--document-lines", type=int, default=default.document_lines, help="of plain text (%(default)s)"
    )
    parser.add_argument("--field", default=default.field, help="of JSON lines (%(default)s)")
    parser.add_argument(
        "--held-out-every", type=int, default=default.held_out_every, help="one document of so many (%(default)s)"
    )
    parser.add_argument("--shard-tokens", type=int, default=default.shard_tokens, help="tokens a file (%(default)s)")
    options = parser.parse_args(arguments)
    if options.vocabulary < _ALPHABET + 1:
        parser.error(f"--vocabulary is {options.vocabulary} but at least {_ALPHABET + 1}: all bytes and the end token")
    for name in ("document_lines", "held_out_every", "shard_tokens"):
        if getattr(options, name) < 1:
            parser.error(f"--{name.replace('_', '-')} is {getattr(options, name)} but must be at least 1")
    chosen = {name: value for name, value in vars(options).items() if name not in ("texts", "folder")}
    try:
        manifest = tokenize(options.texts, options.folder, Options(**chosen))
    except ConfigurationError as error:
        sys.exit(f"error: {error}")
    for split in Split:
        print(f"{split}: {manifest.tokens(split):,} tokens")
    print(f"training.data.path: {options.folder}, training.model.vocabSize: at least {manifest.vocabulary_size}")


if __name__ == "__main__":
    main()
