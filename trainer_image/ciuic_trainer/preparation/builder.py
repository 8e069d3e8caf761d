"""Builds a dataset from raw files. The output is deterministic, and the input may be larger than memory."""

import itertools
import multiprocessing
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_api.data_files import TOKEN_SUFFIXES, split_suffixes
from ciuic_api.training.spec import Columns, OnInvalid, PromptFormat
from ciuic_trainer.data.dataset import (
    DTYPE,
    FLAGGED_FORMAT,
    FORMAT,
    MANIFEST,
    NO_LOSS,
    TOKEN_MASK,
    Manifest,
    Split,
    Tokens,
    TokenShard,
)
from ciuic_trainer.data.records import RECORD_DTYPE, WHOLE_TEXT
from ciuic_trainer.errors import ConfigurationError

from .conversation import InvalidRecordError
from .encoder import EncodedRecord, Encoder
from .examples import Example, format_columns, is_record, parse_example
from .omissions import Omissions
from .raw_files import RawFile
from .readers import OnRead, read_records, read_token_documents

RECORD_INDEX = "records.bin"
CHUNK_EXAMPLES = 256
SERIAL_CHUNKS = 8
"""Input of at most this many chunks is encoded without starting worker processes."""
MAX_WORKERS = 16
COUNTED_RECORDS = 1000
"""After an invalid record, this many more are checked before the error is raised, to show how common the problem is."""


class Invalid(NamedTuple):
    problem: str
    """The location of the record, and why it cannot be used."""


Located = tuple[str, Example | Invalid]
"""An example and its location in the input."""
Encoded = EncodedRecord | Invalid


@dataclass(frozen=True, kw_only=True)
class BuildOptions:
    columns: Columns | None = None
    encoding: str | None = None
    prompt_format: PromptFormat = PromptFormat.CHAT
    on_invalid: OnInvalid = OnInvalid.FAIL
    is_fine_tuning: bool = False
    """If true, each row of a table or JSON file is a record, even if it is only text."""
    document_lines: int = 64
    held_out_every: int = 20
    """With 0, nothing is held out."""
    shard_tokens: int = 4_000_000

    def choose_split(self, number: int) -> Split:
        is_held_out = self.held_out_every > 0 and (number + 1) % self.held_out_every == 0
        return Split.HELD_OUT if is_held_out else Split.TRAIN


def build_dataset(
    files: Sequence[RawFile], encoder: Encoder, directory: Path, options: BuildOptions, on_read: OnRead
) -> Manifest:
    """Write the tokenizer, the shards and the `Omissions` to `directory`, and return their manifest.

    Raises ConfigurationError. The dataset is not complete until `write_manifest` is called.
    """
    records: Iterable[list[Tokens]]
    omissions = Omissions()
    token_files = [file for file in files if split_suffixes(file.name)[0] in TOKEN_SUFFIXES]
    if token_files:
        if others := [file for file in files if file not in token_files]:
            raise ConfigurationError(
                f"{token_files[0].name} holds tokens, but {others[0].name} does not;"
                " select one kind with a pattern such as *.bin"
            )
        has_records = is_flagged = False
        records = (
            [document]
            for file in files
            for document in read_token_documents(file, encoder.end_token, encoder.vocabulary_size, on_read)
        )
    else:
        examples = read_examples(files, options, on_read, omissions)
        has_records = False

        def note_kind(located: Located) -> Located:
            nonlocal has_records
            has_records = has_records or (not isinstance(located[1], Invalid) and is_record(located[1]))
            return located

        valid = _drop_invalid(_encode_all(encoder, map(note_kind, examples)), options.on_invalid, omissions)
        records = itertools.chain(list(itertools.islice(valid, 1)), valid)  # The first record sets `has_records`.
        is_flagged = has_records or encoder.flags_text
    writers = {split: _ShardWriter(directory, split, options.shard_tokens, has_records) for split in Split}
    for number, documents in enumerate(records):
        for document in documents:  # The samples of one conversation overlap, so they must be in the same split.
            writers[options.choose_split(number)].write(document)
    shards = tuple(shard for writer in writers.values() for shard in writer.finish())
    if not any(shard.split is Split.TRAIN for shard in shards):
        remedy = omissions.describe_skipped() or "add some, or hold out fewer"
        raise ConfigurationError(f"{files[0].name} has no records for training; {remedy}")
    omissions.write(directory)
    index = b"".join(part for writer in writers.values() for part in writer.index)
    highest_token = max(encoder.end_token, *(writer.highest_token for writer in writers.values()))
    record_index = stop_token = None
    tokenizer_crc32 = encoder.save(directory)
    if has_records:
        record_index = _write_shard(directory / RECORD_INDEX, Split.TRAIN, index)
        if encoder.chat is not None and omissions.answers:
            stop_token = encoder.chat.find_stop_token()
    return Manifest(
        format=FLAGGED_FORMAT if is_flagged else FORMAT,
        dtype=DTYPE,
        vocabulary_size=encoder.vocabulary_size,
        end_token=encoder.end_token,
        tokenizer_crc32=tokenizer_crc32,
        shards=shards,
        record_index=record_index,
        stop_token=stop_token,
        highest_token=highest_token if is_flagged else None,
    )


def write_manifest(directory: Path, manifest: Manifest) -> None:
    (directory / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))


def read_examples(
    files: Sequence[RawFile], options: BuildOptions, on_read: OnRead, omissions: Omissions
) -> Iterator[Located]:
    """Yield the examples of all files, which must be either one stream of text or all records.

    Raises ConfigurationError.
    """
    first_locations: dict[bool, str] = {}
    unseen_columns: dict[str, str] = options.columns.to_json() if options.columns else {}
    for file in files:
        records = read_records(
            file, options.document_lines, on_read, options.columns, omissions.add_note, options.encoding
        )
        for location, value, is_row in records:
            try:
                if isinstance(value, InvalidRecordError):
                    raise value
                example = parse_example(
                    value,
                    options.columns,
                    options.prompt_format,
                    omissions.add_unused_columns,
                    is_fine_tuning_row=is_row and options.is_fine_tuning,
                )
            except InvalidRecordError as error:
                yield location, Invalid(f"{location} {error}")
                continue
            if unseen_columns and isinstance(value, dict):
                unseen_columns = {purpose: name for purpose, name in unseen_columns.items() if name not in value}
            first_locations.setdefault(is_record(example), location)
            if len(first_locations) > 1:
                raise ConfigurationError(
                    f"{first_locations[False]} is plain text, but {first_locations[True]} is a record;"
                    " put them in separate training.data.sources"
                )
            yield location, example
    # A single record may lack an optional column. If all do, its name is probably misspelled, and content would be
    # lost.
    if first_locations and unseen_columns:
        purpose, name = next(iter(unseen_columns.items()))
        unused = ""
        if omissions.unused_columns:
            unused = f" The unused columns are {format_columns(omissions.unused_columns)}."
        raise ConfigurationError(
            f"No record of {files[0].name} has the column {name!r}, which training.data.columns names as"
            f" `{purpose}`.{unused} Correct the name, or add the column to one record; its value may be null."
        )


def _drop_invalid(records: Iterator[Encoded], policy: OnInvalid, omissions: Omissions) -> Iterator[list[Tokens]]:
    """Yield the valid records and count the others. Raises ConfigurationError for those, unless the policy is Skip."""
    for record in records:
        omissions.records += 1
        if not isinstance(record, Invalid):
            omissions.add_record(record)
            yield record.samples
        elif policy is OnInvalid.SKIP:
            omissions.add_invalid_record(record.problem)
        else:
            later = [isinstance(other, Invalid) for other in itertools.islice(records, COUNTED_RECORDS)]
            invalid = 1 + sum(later)
            checked = omissions.records + len(later)
            message = f"{record.problem}. Invalid records: {invalid:,} of the first {checked:,}."
            if invalid < checked:
                message += " To leave them out, set training.data.onInvalid to Skip"
            raise ConfigurationError(message)


def _encode_all(encoder: Encoder, examples: Iterator[Located]) -> Iterator[Encoded]:
    """Encode examples in order. Chat templates run in Python, so only processes can render them in parallel."""
    chunks = iter(lambda: list(itertools.islice(examples, CHUNK_EXAMPLES)), [])
    workers = min(count_usable_cpus(), MAX_WORKERS)
    for chunk in itertools.islice(chunks, SERIAL_CHUNKS if workers > 1 else None):
        yield from _encode_chunk(encoder, chunk)
    pending: deque[Future[list[Encoded]]] = deque()
    with ProcessPoolExecutor(workers, multiprocessing.get_context("fork"), _worker_encoder.append, (encoder,)) as pool:
        for chunk in chunks:
            pending.append(pool.submit(_encode_in_worker, chunk))
            if len(pending) > 2 * workers:
                yield from pending.popleft().result()
        for future in pending:
            yield from future.result()


_worker_encoder: list[Encoder] = []
"""In a worker process, this holds the encoder that it inherited."""


def _encode_in_worker(chunk: list[Located]) -> list[Encoded]:
    return _encode_chunk(_worker_encoder[0], chunk)


def _encode_chunk(encoder: Encoder, chunk: list[Located]) -> list[Encoded]:
    documents: list[Encoded] = []
    for location, example in chunk:
        if isinstance(example, Invalid):
            documents.append(example)
            continue
        try:
            documents.append(encoder.encode(example))
        except InvalidRecordError as error:
            documents.append(Invalid(f"{location} {error}"))
    return documents


class _ShardWriter:
    """Writes shards of at least `shard_tokens` tokens, split at document boundaries. The last shard may be shorter."""

    def __init__(self, directory: Path, split: Split, shard_tokens: int, has_records: bool) -> None:
        self._directory = directory
        self._split = split
        self._shard_tokens = shard_tokens
        self._has_records = has_records
        self._documents: list[Tokens] = []
        self._tokens = 0
        self._shards: list[TokenShard] = []
        self.index: list[bytes] = []
        """The record index of each finished shard."""
        self.highest_token = 0

    def write(self, document: Tokens) -> None:
        self._documents.append(document)
        self._tokens += len(document)
        if self._tokens >= self._shard_tokens:
            self._flush()

    def finish(self) -> list[TokenShard]:
        if self._documents:
            self._flush()
        return self._shards

    def _flush(self) -> None:
        documents = self._documents
        self._documents = []
        self._tokens = 0
        entries = [(len(tokens), _find_first_label(tokens)) for tokens in documents if self._has_records]
        self.index.append(np.array(entries, RECORD_DTYPE).tobytes())
        path = self._directory / f"{self._split}-{len(self._shards):05d}.bin"
        joined = np.concatenate(documents).astype(DTYPE)
        self.highest_token = max(self.highest_token, int((joined & TOKEN_MASK).max()))
        self._shards.append(_write_shard(path, self._split, joined.tobytes(), len(entries)))


def _find_first_label(tokens: Tokens) -> int:
    is_context = tokens & NO_LOSS
    return int(is_context.argmin()) if is_context[1:].any() else WHOLE_TEXT


def _write_shard(path: Path, split: Split, data: bytes, records: int = 0) -> TokenShard:
    path.write_bytes(data)
    return TokenShard(file=path.name, split=split, tokens=len(data) // 4, crc32=zlib.crc32(data), records=records)
