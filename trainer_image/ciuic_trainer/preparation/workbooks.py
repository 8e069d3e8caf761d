"""Reads the rows of the sheet in an Excel workbook that has the records.

A workbook stores values, not the text that it shows. A date or a formatted number therefore has no certain text, and is
refused in a column that is learned.
"""

import io
import itertools
import re
import zipfile
from collections.abc import Iterator
from typing import IO, Any

import openpyxl
from openpyxl.utils.cell import get_column_letter, range_boundaries
from openpyxl.utils.escape import unescape

from ciuic_api.decoding import OnNote
from ciuic_trainer.errors import ConfigurationError

from .conversation import InvalidRecordError
from .tables import HEADER_SEARCH_ROWS, KnownColumns, Row

MAX_WORKBOOK_BYTES = 256 * 1024**2
"""The limit for the unpacked content. The library keeps all strings in memory."""
PLAIN_FORMATS = ("General", "@")
_MERGED_RANGE = re.compile(rb'mergeCell ref="([A-Z]+\d+:[A-Z]+\d+)"')


def read_workbook(stream: IO[bytes], name: str, known: KnownColumns, on_note: OnNote) -> Iterator[Row]:
    """Yield the rows of the one visible sheet that has the columns to learn. Raises ConfigurationError."""
    try:
        content = _read_archive(stream, name)
        values = openpyxl.load_workbook(content, read_only=True, data_only=True)
        formulas = openpyxl.load_workbook(content, read_only=True)
        title = _choose_sheet(values.worksheets, name, known, on_note)
        yield from _read_sheet(values[title], formulas[title], f"{name} sheet {title!r}")
    except ConfigurationError:
        raise
    except Exception as error:  # The library raises many error types for a damaged file.
        raise ConfigurationError(
            f"{name} cannot be read as a workbook ({error!s:.200}); save it again as .xlsx, without a password"
        ) from error


def _read_archive(stream: IO[bytes], name: str) -> IO[bytes]:
    content = io.BytesIO(stream.read(MAX_WORKBOOK_BYTES))
    if stream.read(1) or sum(entry.file_size for entry in zipfile.ZipFile(content).infolist()) > MAX_WORKBOOK_BYTES:
        raise ConfigurationError(
            f"{name} has more than {MAX_WORKBOOK_BYTES // 1024**2} MiB when unpacked, which is the limit for a"
            " workbook; save it as CSV"
        )
    return content


def _choose_sheet(sheets: list[Any], name: str, known: KnownColumns, on_note: OnNote) -> str:
    heads = {}
    for sheet in sheets:
        sheet.reset_dimensions()  # Some programs write a size that is too small.
        rows = ([cell for cell in row if cell is not None] for row in sheet.values)
        if head := list(itertools.islice(filter(None, rows), HEADER_SEARCH_ROWS)):
            heads[sheet.title] = head
    visible = [sheet.title for sheet in sheets if sheet.title in heads and sheet.sheet_state == "visible"]
    if not visible:
        raise ConfigurationError(f"{name} has no visible sheet with content; add the records")
    matching = [title for title in visible if known.find_header(heads[title]) is not None]
    if len(matching) > 1:
        raise ConfigurationError(
            f"{name} has records in the sheets {', '.join(map(repr, matching))}; save each sheet as a file of its own,"
            " or hide those that must not be learned"
        )
    title: str = matching[0] if matching else max(visible, key=lambda title: len(heads[title]))
    if others := [repr(other) for other in heads if other != title]:
        on_note(f"{name} is read from the sheet {title!r}, and these sheets are left out: {', '.join(others)}")
    return title


def _read_sheet(values: Any, formulas: Any, location: str) -> Iterator[Row]:
    """Yield the rows. A cell that is merged with those below it is repeated in their rows."""
    formulas.reset_dimensions()
    with values._get_source() as source:  # A sheet that is streamed has no list of merged cells.
        ranges: list[Any] = [range_boundaries(match.decode()) for match in _MERGED_RANGE.findall(source.read())]
    last_rows = {(top, left): bottom for left, top, _, bottom in ranges}
    merged: dict[int, tuple[int, str | InvalidRecordError]] = {}
    for number, (cells, sources) in enumerate(zip(values.rows, formulas.rows, strict=True), 1):
        texts = {column: _read_cell(*pair) for column, pair in enumerate(zip(cells, sources, strict=True), 1)}
        texts |= {column: text for column, (bottom, text) in merged.items() if number <= bottom}
        merged |= {
            column: (last_rows[number, column], texts[column]) for column in texts if (number, column) in last_rows
        }
        row = [texts.get(column, "") for column in range(1, max(texts, default=0) + 1)]
        yield Row(f"{location} row {number}", row)


def _read_cell(cell: Any, source: Any) -> str | InvalidRecordError:
    value = cell.value
    if cell.data_type == "e":
        problem = f"the error {value}"
    elif value is None and source.data_type == "f" and cell.data_type == "n":
        problem = "a formula that was never calculated"
    elif isinstance(value, str | None):
        return unescape(value or "")
    elif isinstance(value, bool):
        return str(value).upper()
    elif isinstance(value, int) and cell.number_format in (*PLAIN_FORMATS, "0"):
        return str(value)
    elif isinstance(value, float) and cell.number_format in PLAIN_FORMATS:
        return f"{value:.15g}"  # Excel keeps 15 digits.
    else:
        problem = f"a date or a formatted number ({value})"
    return InvalidRecordError(
        f"has {problem} in column {get_column_letter(cell.column)}; format the cell as text and enter it again, or save"
        " the sheet as CSV"
    )
