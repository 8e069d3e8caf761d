"""Streams records from tables, JSON and text files, and documents from token files.

The datasets library reads the tables. JSON is decoded one record at a time instead, because the library forces all
records into one table: that changes values, and one bad line fails the whole file. See docs/design/trainer.md.
"""

import io
import itertools
import json
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
import pyarrow

from ciuic_api.data_files import JSON_SUFFIXES, TABLE_SUFFIXES, split_suffixes
from ciuic_trainer.data.dataset import Tokens
from ciuic_trainer.errors import LFS_POINTER, ConfigurationError, LfsPointerError

from .conversation import InvalidRecordError
from .raw_files import RawFile

OnRead = Callable[[int], object]
"""Receives the number of stored bytes that were read since the previous call."""

SPREADSHEET_SUFFIXES = (".xlsx", ".xls", ".ods")
MAX_POINTER_BYTES = 200
TABLE_BATCH_ROWS = 1024
COPY_BLOCK_BYTES = 16 * 1024**2
TOKEN_BLOCK_BYTES = 1024**2
MAX_DOCUMENT_TOKENS = 2**18
"""A token file without end tokens is cut after about this many tokens, so that it can be sharded and held out."""
MAX_TOKEN_ID = 2**20
"""No vocabulary is this large, but two uint16 tokens that are read as one uint32 almost always exceed it."""
_JSON_START = re.compile(r"""\[?\s*\{\s*["']""")
_ARRAY_SEPARATOR = re.compile(r"\s*,?\s*")


class Record(NamedTuple):
    location: str
    """The file and line or row, for error messages."""
    value: object
    """The decoded record, or an InvalidRecordError if only this record cannot be decoded."""
    is_row: bool = True
    """This is false for some lines of a text file."""


def read_records(file: RawFile, document_lines: int, on_read: OnRead) -> Iterator[Record]:
    """Yield a file's records.

    Plain text becomes a record for every `document_lines` lines. Raises ConfigurationError.
    """
    suffix, _ = split_suffixes(file.name)
    if suffix in SPREADSHEET_SUFFIXES:
        raise ConfigurationError(f"{file.name} is a spreadsheet, which is not supported; save it as CSV in UTF-8")
    if file.size_bytes < MAX_POINTER_BYTES:
        with suppress(OSError), file.open() as stored:  # The readers below report an unreadable file.
            if stored.read(len(LFS_POINTER)) == LFS_POINTER:
                raise LfsPointerError(file.name)
    if suffix in TABLE_SUFFIXES:
        yield from _read_table(file, on_read)
        return
    with _open(file, on_read) as (stream, report):
        records = _read_text(stream, file.name, document_lines)
        for number, record in enumerate(records):
            yield record
            if number % 64 == 0:
                report()


def read_token_documents(file: RawFile, end_token: int, vocabulary_size: int, on_read: OnRead) -> Iterator[Tokens]:
    """Yield the documents of a NumPy file, or of a file of raw uint16 or uint32 tokens. Raises ConfigurationError."""
    with _open(file, on_read) as (stream, report):
        dtype, block = _detect_token_type(stream, file.name)
        pending = np.empty(0, np.uint32)
        offset = 0
        while block:
            if len(block) % dtype.itemsize:
                raise ConfigurationError(f"{file.name} ends in the middle of a {dtype.name} token; copy it again")
            tokens = np.frombuffer(block, dtype)
            if (invalid := np.flatnonzero((tokens < 0) | (tokens >= vocabulary_size))).size:
                raise ConfigurationError(
                    f"{file.name} token {offset + invalid[0] + 1} is {tokens[invalid[0]]} when read as {dtype.name},"
                    f" but the tokenizer has only {vocabulary_size} tokens; use the tokenizer that created the file"
                )
            offset += len(tokens)
            joined = np.concatenate((pending, tokens.astype(np.uint32)))
            ends = np.flatnonzero(joined == end_token) + 1
            if not ends.size and len(joined) > MAX_DOCUMENT_TOKENS:
                ends = np.array([len(joined)])
            *documents, pending = np.split(joined, ends)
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
            stream = stored
            if codec:
                stream = io.BufferedReader(pyarrow.CompressedInputStream(stored, codec))
            yield stream, report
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
        if np.lib.format.read_magic(header) == (1, 0):
            _, is_transposed, dtype = np.lib.format.read_array_header_1_0(header)
        else:
            _, is_transposed, dtype = np.lib.format.read_array_header_2_0(header)
    except ValueError as error:
        raise ConfigurationError(f"{name} is not a valid NumPy file: {error}") from error
    if dtype.kind not in "iu" or is_transposed:
        raise ConfigurationError(f"{name} must hold integers in row-major order; save it with .astype('uint32', 'C')")
    return dtype, header.read()


def _read_table(file: RawFile, on_read: OnRead) -> Iterator[Record]:
    suffix, codec = split_suffixes(file.name)
    with tempfile.TemporaryDirectory() as scratch:
        # The library needs a path, and would treat some characters of the real one as a pattern.
        path = Path(scratch, f"table{suffix}")
        if file.local_path is not None and codec is None:
            path.symlink_to(file.local_path.resolve())
        else:
            with _open(file, lambda _: on_read(0)) as (stream, report), path.open("wb") as copy:
                while block := stream.read(COPY_BLOCK_BYTES):
                    copy.write(block)
                    report()
        try:
            for number, row in enumerate(_load_rows(path), 1):
                yield Record(f"{file.name} row {number}", _drop_nulls(row))
                if number % 64 == 0:
                    on_read(0)
        except ImportError as error:
            raise ConfigurationError(
                f"{file.name} needs a decoder that is not installed ({error});"
                " remove its columns with images, audio or video"
            ) from error
        except UnicodeDecodeError as error:
            raise ConfigurationError(f"{file.name} is not UTF-8 text; save it with the encoding UTF-8") from error
        except (OSError, ValueError, TypeError, pyarrow.ArrowException) as error:
            cause = " ".join(str(error).replace(str(path), file.name).split())
            raise ConfigurationError(f"{file.name} cannot be read: {cause[:500]}") from error
    on_read(file.size_bytes)


def _load_rows(path: Path) -> Iterator[dict[str, Any]]:
    import datasets  # This import takes seconds.

    def load(kind: str, **options: Any) -> Any:
        cache = str(path.parent / "cache")
        builder = datasets.load_dataset_builder(kind, data_files=str(path), cache_dir=cache, **options)
        return builder.as_streaming_dataset("train")

    if path.suffix == ".parquet":
        yield from load("parquet", batch_size=TABLE_BATCH_ROWS)
    elif path.suffix == ".arrow":
        yield from load("arrow")
    else:
        # Every cell is text: by default, "007" would become a number and "None" a missing value. The header is read as
        # a row, because pandas would shift all columns if the first record had one cell too many.
        options = {"sep": "\t" if path.suffix == ".tsv" else ",", "header": None, "na_filter": False}
        positions = list(next(iter(load("csv", nrows=1, **options))))
        features = datasets.Features({position: datasets.Value("string") for position in positions})
        rows = iter(load("csv", names=positions, features=features, **options))
        names = list(next(rows).values())
        yield from (dict(zip(names, row.values(), strict=True)) for row in rows)


def _drop_nulls(value: Any) -> Any:
    """Remove the null fields that the schema of a table adds because other rows have them."""
    if isinstance(value, dict):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_drop_nulls(item) for item in value]
    return value


def _read_text(stream: IO[bytes], name: str, document_lines: int) -> Iterator[Record]:
    suffix, _ = split_suffixes(name)
    lines = _read_lines(stream, name)
    head = list(itertools.islice(lines, document_lines))
    start = "".join(head).lstrip()
    lines = itertools.chain(head, lines)
    is_json = suffix in JSON_SUFFIXES or _JSON_START.match(start)
    if is_json and start.startswith("["):
        yield from _read_json_array("".join(lines), name)
    elif is_json:
        yield from _read_json_lines(lines, name)
    else:
        for number in itertools.count(1, document_lines):
            if not (document := "".join(itertools.islice(lines, document_lines))):
                return
            yield Record(f"{name} line {number}", {"text": document}, is_row=False)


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
            value = InvalidRecordError(
                f"is not valid JSON: {error.msg} (column {error.pos + 1}); write each record as one object on one line,"
                " with double quotes. In Python, use json.dumps(record) instead of str(record)"
            )
        yield Record(f"{name} line {number}", value)


def _read_json_array(text: str, name: str) -> Iterator[Record]:
    """Decode one element at a time to learn the line on which each starts."""
    decoder = json.JSONDecoder()
    line = 1
    counted = 0
    end = text.index("[") + 1
    while (separator := _ARRAY_SEPARATOR.match(text, end)) and not text.startswith("]", start := separator.end()):
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise ConfigurationError(
                f"{name} line {error.lineno} is not valid JSON: {error.msg} (column {error.colno}); correct it"
            ) from error
        line = line + text.count("\n", counted, start)
        counted = start
        yield Record(f"{name} line {line}", value)
    if text[end:].replace(",", "").strip() != "]":
        raise ConfigurationError(
            f"{name} has more content after the array that ends near line {line};"
            " write one array, or one object per line"
        )
