"""Streams records from text, JSON and Parquet files, and documents from token files. pyarrow decodes the binary formats."""

import io
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import IO, Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.parquet

from ciuic.errors import ConfigurationError
from ciuic_trainer.data.dataset import Tokens

from .raw_files import JSON_SUFFIXES, PARQUET_SUFFIX, TEXT_SUFFIX, RawFile, split_suffixes

OnRead = Callable[[int], object]
"""Receives the number of stored bytes that were read since the previous call."""

UNSUPPORTED_SUFFIXES = (".csv", ".tsv", ".arrow")
PARQUET_BATCH_ROWS = 1024
TOKEN_BLOCK_BYTES = 1024**2
MAX_DOCUMENT_TOKENS = 2**18
"""A token file without end tokens is cut after about this many tokens, so that it can be sharded and held out."""
MAX_TOKEN_ID = 2**20
"""No vocabulary is this large, but two uint16 tokens that are read as one uint32 almost always exceed it."""
_ARRAY_SEPARATOR = re.compile(r"\s*,?\s*")


class Record(NamedTuple):
    location: str
    """The file and line or row, for error messages."""
    value: object


def read_records(file: RawFile, text_field: str, document_lines: int, on_read: OnRead) -> Iterator[Record]:
    """Yield a file's records. Plain text becomes a record for every `document_lines` lines. Raises ConfigurationError."""
    suffix, _ = split_suffixes(file.name)
    if suffix in UNSUPPORTED_SUFFIXES:
        raise ConfigurationError(f"{file.name} has an unsupported format; convert it to JSON Lines or Parquet")
    with _open(file, on_read) as (stream, report):
        if suffix == PARQUET_SUFFIX:
            records = _read_parquet(stream, file.name)
        else:
            records = _read_text(stream, file.name, text_field, document_lines)
        for number, record in enumerate(records):
            yield record
            if number % 64 == 0:
                report()


def read_token_documents(file: RawFile, end_token: int, vocabulary_size: int, on_read: OnRead) -> Iterator[Tokens]:
    """Yield the documents of a NumPy file, or of a file of raw uint16 or uint32 tokens. Raises ConfigurationError."""
    with _open(file, on_read) as (stream, report):
        dtype, block = _detect_token_type(stream, file.name)
        pending, offset = np.empty(0, np.uint32), 0
        while block:
            if len(block) % dtype.itemsize:
                raise ConfigurationError(f"{file.name} ends in the middle of a {dtype.name} token; copy it again")
            tokens = np.frombuffer(block, dtype)
            if (invalid := np.flatnonzero((tokens < 0) | (tokens >= vocabulary_size))).size:
                raise ConfigurationError(
                    f"{file.name} token {offset + invalid[0] + 1} is {tokens[invalid[0]]} when read as {dtype.name}, but the"
                    f" tokenizer has only {vocabulary_size} tokens; use the tokenizer that created the file"
                )
            offset += len(tokens)
            joined = np.concatenate((pending, tokens.astype(np.uint32)))
            ends = np.flatnonzero(joined == end_token) + 1
            is_unbounded = not ends.size and len(joined) > MAX_DOCUMENT_TOKENS
            *documents, pending = np.split(joined, [len(joined)] if is_unbounded else ends)
            yield from documents
            report()
            block = stream.read(TOKEN_BLOCK_BYTES)
        if pending.size:
            yield pending


@contextmanager
def _open(file: RawFile, on_read: OnRead) -> Iterator[tuple[IO[bytes], Callable[[], None]]]:
    """Yield the decompressed stream and a function that reports the progress."""
    _, codec = split_suffixes(file.name)
    reported_bytes = 0

    def report() -> None:
        nonlocal reported_bytes
        position = stored.tell() if not stored.closed and stored.seekable() else reported_bytes
        on_read(max(0, position - reported_bytes))
        reported_bytes = max(position, reported_bytes)

    try:
        with file.open() as stored:
            yield (io.BufferedReader(pyarrow.CompressedInputStream(stored, codec)) if codec else stored), report
    except (OSError, pyarrow.ArrowException) as error:
        raise ConfigurationError(f"{file.name} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    on_read(max(0, file.size_bytes - reported_bytes))


def _detect_token_type(stream: IO[bytes], name: str) -> tuple[np.dtype[Any], bytes]:
    """Return the type of the tokens in a stream, and the first block of them."""
    block = stream.read(TOKEN_BLOCK_BYTES)
    if not block.startswith(np.lib.format.MAGIC_PREFIX):
        is_wide = len(block) % 4 == 0 and np.frombuffer(block, "<u4").max(initial=0) < MAX_TOKEN_ID
        return np.dtype("<u4" if is_wide else "<u2"), block
    header = io.BytesIO(block)
    try:
        is_first_version = np.lib.format.read_magic(header) == (1, 0)
        read_header = np.lib.format.read_array_header_1_0 if is_first_version else np.lib.format.read_array_header_2_0
        _, is_transposed, dtype = read_header(header)
    except ValueError as error:
        raise ConfigurationError(f"{name} is not a valid NumPy file: {error}") from error
    if dtype.kind not in "iu" or is_transposed:
        raise ConfigurationError(f"{name} must hold integers in row-major order; save it with .astype('uint32', 'C')")
    return dtype, header.read()


def _read_parquet(stream: IO[bytes], name: str) -> Iterator[Record]:
    batches = pyarrow.parquet.ParquetFile(stream, pre_buffer=False).iter_batches(PARQUET_BATCH_ROWS, use_threads=False)
    rows = itertools.chain.from_iterable(batch.to_pylist() for batch in batches)
    for number, row in enumerate(rows, 1):
        yield Record(f"{name} row {number}", _drop_nulls(row))


def _drop_nulls(value: Any) -> Any:
    """Remove the null fields that a Parquet schema adds because other rows have them."""
    if isinstance(value, dict):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    return [_drop_nulls(item) for item in value] if isinstance(value, list) else value


def _read_text(stream: IO[bytes], name: str, text_field: str, document_lines: int) -> Iterator[Record]:
    suffix, _ = split_suffixes(name)
    lines = _read_lines(stream, name)
    head = list(itertools.islice(lines, document_lines))
    start = "".join(head).lstrip()
    lines = itertools.chain(head, lines)
    if suffix in JSON_SUFFIXES and start.startswith("["):
        yield from _read_json_array("".join(lines), name)
    elif suffix in JSON_SUFFIXES or (suffix != TEXT_SUFFIX and start.startswith('{"')):
        yield from _read_json_lines(lines, name)
    else:
        for number in itertools.count(1, document_lines):
            if not (document := "".join(itertools.islice(lines, document_lines))):
                return
            yield Record(f"{name} line {number}", {text_field: document})


def _read_lines(stream: IO[bytes], name: str) -> Iterator[str]:
    # A strict decoder fails for a whole buffer, and could not name the line.
    for number, line in enumerate(io.TextIOWrapper(stream, encoding="utf-8-sig", errors="surrogateescape"), 1):
        try:
            line.encode()
        except UnicodeEncodeError:
            raise ConfigurationError(f"{name} line {number} is not UTF-8 text; convert the file first") from None
        yield line


def _read_json_lines(lines: Iterable[str], name: str) -> Iterator[Record]:
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = json.loads(line)
        except json.JSONDecodeError as error:
            raise _build_json_error(name, number, error.pos + 1, error) from error
        yield Record(f"{name} line {number}", value)


def _read_json_array(text: str, name: str) -> Iterator[Record]:
    """Decode one element at a time to learn the line on which each starts."""
    decoder, line, counted, end = json.JSONDecoder(), 1, 0, text.index("[") + 1
    while (separator := _ARRAY_SEPARATOR.match(text, end)) and not text.startswith("]", start := separator.end()):
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise _build_json_error(name, error.lineno, error.colno, error) from error
        line, counted = line + text.count("\n", counted, start), start
        yield Record(f"{name} line {line}", value)
    if text[end:].replace(",", "").strip() != "]":
        raise ConfigurationError(
            f"{name} has more content after the array that ends near line {line}; write one array, or one object per line"
        )


def _build_json_error(name: str, line: int, column: int, error: json.JSONDecodeError) -> ConfigurationError:
    return ConfigurationError(
        f"{name} line {line} is not valid JSON: {error.msg} (column {column}); correct or remove it"
    )
