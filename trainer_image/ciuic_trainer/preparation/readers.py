"""Streams records from tables, JSON and text files, and documents from token files.

The datasets library reads Parquet and Arrow. JSON is decoded one record at a time instead, because the library forces
all records into one table: that changes values, and one bad line fails the whole file. See docs/design/trainer.md.
"""

import io
import itertools
import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import numpy as np
import pyarrow

from ciuic_api.data_files import JSON_SUFFIXES, WORKBOOK_SUFFIXES, split_suffixes
from ciuic_api.decoding import DecodingError, OnNote, decode_lines
from ciuic_api.training.spec import Columns
from ciuic_trainer.data.dataset import Tokens
from ciuic_trainer.errors import LFS_POINTER, ConfigurationError, LfsPointerError

from .json_records import read_json
from .raw_files import RawFile
from .tables import KnownColumns, Record, read_rows, split_lines

OnRead = Callable[[int], object]
"""Receives the number of stored bytes that were read since the previous call."""

ARROW_SUFFIXES = (".parquet", ".arrow")
USUAL_DELIMITERS = {".csv": ",", ".tsv": "\t", ".tab": "\t"}
MAX_POINTER_BYTES = 200
TABLE_BATCH_ROWS = 1024
COPY_BLOCK_BYTES = 16 * 1024**2
TOKEN_BLOCK_BYTES = 1024**2
MAX_DOCUMENT_TOKENS = 2**18
"""A token file without end tokens is cut after about this many tokens, so that it can be sharded and held out."""
MAX_TOKEN_ID = 2**20
"""No vocabulary is this large, but two uint16 tokens that are read as one uint32 almost always exceed it."""
_ENCODING_SETTING = "training.data.encoding (--encoding)"
_JSON_START = re.compile(r"""\[?\s*\{\s*["']""")


def read_records(
    file: RawFile,
    document_lines: int,
    on_read: OnRead,
    columns: Columns | None,
    on_note: OnNote,
    encoding: str | None = None,
) -> Iterator[Record]:
    """Yield a file's records, and pass what the user may not expect of the reading to `on_note`.

    Plain text becomes a record for every `document_lines` lines. Raises ConfigurationError.
    """
    suffix, _ = split_suffixes(file.name)
    if file.size_bytes < MAX_POINTER_BYTES:
        with suppress(OSError), file.open() as stored:  # The readers below report an unreadable file.
            if stored.read(len(LFS_POINTER)) == LFS_POINTER:
                raise LfsPointerError(file.name)
    if suffix in ARROW_SUFFIXES:
        yield from _read_table(file, on_read)
        return
    with _open(file, on_read) as (stream, report):
        for number, record in enumerate(
            _read_stream(stream, file.name, document_lines, KnownColumns(columns), on_note, encoding)
        ):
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
    except DecodingError as error:
        raise ConfigurationError(str(error)) from error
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
        except (OSError, ValueError, TypeError, pyarrow.ArrowException) as error:
            cause = " ".join(str(error).replace(str(path), file.name).split())
            raise ConfigurationError(f"{file.name} cannot be read: {cause[:500]}") from error
    on_read(file.size_bytes)


def _load_rows(path: Path) -> Iterator[dict[str, Any]]:
    import datasets  # This import takes seconds.

    options = {"batch_size": TABLE_BATCH_ROWS} if path.suffix == ".parquet" else {}
    cache = str(path.parent / "cache")
    builder = datasets.load_dataset_builder(path.suffix[1:], data_files=str(path), cache_dir=cache, **options)
    yield from builder.as_streaming_dataset("train")


def _drop_nulls(value: Any) -> Any:
    """Remove the null fields that the schema of a table adds because other rows have them."""
    if isinstance(value, dict):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_drop_nulls(item) for item in value]
    return value


def _read_stream(
    stream: IO[bytes], name: str, document_lines: int, known: KnownColumns, on_note: OnNote, encoding: str | None
) -> Iterator[Record]:
    suffix, _ = split_suffixes(name)
    if suffix == ".xlsx":
        from .workbooks import read_workbook  # Its library takes long to import.

        return read_rows(read_workbook(stream, name, known, on_note), known, on_note)
    if suffix in WORKBOOK_SUFFIXES:
        raise ConfigurationError(f"{name} is a kind of spreadsheet that is not supported; save it as .xlsx or CSV")
    lines = decode_lines(
        stream, name, on_note, codec=encoding, setting=_ENCODING_SETTING, is_table=suffix in USUAL_DELIMITERS
    )
    if suffix in USUAL_DELIMITERS:
        return read_rows(split_lines(lines, name, USUAL_DELIMITERS[suffix], known), known, on_note)
    head = list(itertools.islice(lines, document_lines))
    start = "".join(head).lstrip()
    lines = itertools.chain(head, lines)
    if suffix in JSON_SUFFIXES or _JSON_START.match(start):
        return read_json(lines, name, known, on_note)
    first_cells = [cell.strip('"') for cell in re.split(r"[,;\t]", start.partition("\n")[0])]
    if known.count_layout(known.respell(first_cells)) > 1:  # Excel's "Unicode Text" is such a file.
        return read_rows(split_lines(lines, name, "\t", known), known, on_note)
    if suffix != ".txt":
        on_note(f"{name} is read as plain text, because its suffix names no other format")
    return _read_documents(lines, name, document_lines)


def _read_documents(lines: Iterator[str], name: str, document_lines: int) -> Iterator[Record]:
    for number in itertools.count(1, document_lines):
        if not (document := "".join(itertools.islice(lines, document_lines))):
            return
        yield Record(f"{name} line {number}", {"text": document}, is_row=False)
