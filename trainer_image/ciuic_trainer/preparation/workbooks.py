"""Reads the rows of the sheet in an Excel workbook that has the records.

A workbook stores values, not the text that it shows. A date or a formatted number therefore has no certain text, and is
refused in a column that is learned.

The parts of openpyxl are used one by one. `load_workbook` would build every style, and fill the gaps between distant
cells, which takes hours for some small files.
"""

import io
import itertools
import re
import zipfile
from collections.abc import Iterator, Sequence
from typing import IO, Any

from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.numbers import BUILTIN_FORMATS
from openpyxl.utils.cell import get_column_letter, range_boundaries
from openpyxl.utils.escape import unescape
from openpyxl.worksheet._reader import FORMULA_TAG, WorkSheetParser
from openpyxl.xml.constants import ARC_STYLE
from openpyxl.xml.functions import fromstring

from ciuic_api.decoding import OnNote
from ciuic_trainer.errors import ConfigurationError

from .conversation import InvalidRecordError
from .tables import HEADER_SEARCH_ROWS, Cell, KnownColumns, Row

MAX_WORKBOOK_BYTES = 256 * 1024**2
"""The limit for the unpacked content. The library keeps all strings in memory."""
MAX_STYLE_BYTES = 16 * 1024**2
"""The limit for the unpacked styles, which are parsed as a whole."""
PLAIN_FORMATS = ("General", "@")
_MERGED_RANGE = re.compile(rb'mergeCell ref="([A-Z]+\d+:[A-Z]+\d+)"')


class _SheetParser(WorkSheetParser):
    def parse_cell(self, element: Any) -> dict[str, Any]:
        """Return the stored value of a cell, and whether it is the result of a formula."""
        return {**super().parse_cell(element), "has_formula": element.find(FORMULA_TAG) is not None}


def read_workbook(stream: IO[bytes], name: str, known: KnownColumns, on_note: OnNote) -> Iterator[Row]:
    """Yield the rows of the one visible sheet that has the columns to learn. Raises ConfigurationError."""
    try:
        book: Any = ExcelReader(_read_archive(stream, name), read_only=True, keep_links=False)
        formats = _read_number_formats(book.archive, name)
        book.read_manifest()
        book.read_strings()
        book.read_workbook()
        sheets = {}
        visible = []
        for sheet, part in book.parser.find_sheets():
            if part.target in book.valid_files:
                sheets[sheet.name] = _read_sheet(book, part.target, formats, f"{name} sheet {sheet.name!r}")
                if sheet.state == "visible":
                    visible.append(sheet.name)
        heads = {title: list(itertools.islice(rows, HEADER_SEARCH_ROWS)) for title, rows in sheets.items()}
        title = _choose_sheet(heads, visible, name, known, on_note)
        yield from itertools.chain(heads[title], sheets[title])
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


def _read_number_formats(archive: zipfile.ZipFile, name: str) -> Sequence[str | None]:
    """Return the number format of each style. That of a date in an Asian locale has no code, and is None."""
    if ARC_STYLE not in archive.namelist():
        return ["General"]
    if archive.getinfo(ARC_STYLE).file_size > MAX_STYLE_BYTES:
        raise ConfigurationError(
            f"{name} has more than {MAX_STYLE_BYTES // 1024**2} MiB of styles in {ARC_STYLE}, which is the limit;"
            " paste the values into a new workbook, or save it as CSV"
        )
    styles = fromstring(archive.read(ARC_STYLE))
    codes: dict[str, str | None] = {str(number): code for number, code in BUILTIN_FORMATS.items()}
    codes |= {entry.get("numFmtId", ""): entry.get("formatCode") for entry in styles.iterfind("{*}numFmts/*")}
    return [codes.get(style.get("numFmtId", "0")) for style in styles.iterfind("{*}cellXfs/*")] or ["General"]


def _choose_sheet(
    heads: dict[str, list[Row]], visible: Sequence[str], name: str, known: KnownColumns, on_note: OnNote
) -> str:
    """Return the title of the sheet to read, given the first rows of each."""
    visible = [title for title in visible if heads[title]]
    if not visible:
        raise ConfigurationError(f"{name} has no visible sheet with content; add the records")
    matching = [
        title for title in visible if known.find_header([row.cells.values() for row in heads[title]]) is not None
    ]
    if len(matching) > 1:
        raise ConfigurationError(
            f"{name} has records in the sheets {', '.join(map(repr, matching))}; save each sheet as a file of its own,"
            " or hide those that must not be learned"
        )
    title = matching[0] if matching else max(visible, key=lambda title: len(heads[title]))
    if others := [repr(other) for other in heads if heads[other] and other != title]:
        on_note(f"{name} is read from the sheet {title!r}, and these sheets are left out: {', '.join(others)}")
    return title


def _read_sheet(book: Any, path: str, formats: Sequence[str | None], location: str) -> Iterator[Row]:
    """Yield the rows with content. A cell that is merged with those below it is repeated in their rows."""
    content = book.archive.read(path)
    # The parser would reach the list of merged cells only after the rows.
    ranges: list[Any] = [range_boundaries(match.decode()) for match in _MERGED_RANGE.findall(content)]
    last_rows = {(top, left): bottom for left, top, _, bottom in ranges if bottom > top}
    merged: dict[int, tuple[int, Cell]] = {}
    shown: set[int] = set()
    parser = _SheetParser(io.BytesIO(content), book.shared_strings, data_only=True)
    for number, cells in parser.parse():
        is_hidden = parser.row_dimensions.pop(str(number), {}).get("hidden") in ("1", "true")
        merged = {column: (bottom, text) for column, (bottom, text) in merged.items() if number <= bottom}
        continued = shown & merged.keys()
        texts = {cell["column"]: _read_cell(cell, formats) for cell in cells}
        texts |= {column: text for column, (_, text) in merged.items()}
        merged |= {
            column: (last_rows[number, column], texts[column]) for column in texts if (number, column) in last_rows
        }
        shown = continued if is_hidden else set(merged)
        if filled := {column: text for column, text in texts.items() if text}:
            yield Row(f"{location} row {number}", filled, is_hidden=is_hidden, continued=continued)


def _read_cell(cell: dict[str, Any], formats: Sequence[str | None]) -> Cell:
    value = cell["value"]
    if cell["data_type"] == "e":
        problem = f"the error {value}"
    elif value is None and cell["has_formula"] and cell["data_type"] == "n":
        problem = "a formula that was never calculated"
    elif isinstance(value, str | None):
        return unescape(value or "")
    elif isinstance(value, bool):
        return str(value).upper()
    elif isinstance(value, int) and formats[cell["style_id"] or 0] in (*PLAIN_FORMATS, "0"):
        return str(value)
    elif isinstance(value, float) and formats[cell["style_id"] or 0] in PLAIN_FORMATS:
        return f"{value:.15g}"  # Excel keeps 15 digits.
    else:
        problem = "a date or a formatted number"
    return InvalidRecordError(
        f"has {problem} in column {get_column_letter(cell['column'])}; format the cell as text and enter it again, or"
        " save the sheet as CSV"
    )
