"""Turns the rows of a CSV file, a TSV file or a sheet into records, as if the file had been saved cleanly.

The header is the first row that has the columns of a standard layout, or those that the job names, whatever their case
and spaces. That row also decides the delimiter. Every cell is text, so "007" stays as it is.
"""

import csv
import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from ciuic_api.decoding import OnNote
from ciuic_api.plurals import format_count
from ciuic_api.training.spec import Columns
from ciuic_trainer.errors import ConfigurationError

from .conversation import InvalidRecordError
from .examples import LABEL_COLUMNS, LAYOUTS, OPTIONAL_COLUMNS, REJECTED_COLUMNS, REQUIRED_PURPOSES

DELIMITERS = ",\t;|"
HEADER_SEARCH_ROWS = 50
MAX_CELL_CHARACTERS = 2**30
_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
"""Excel takes the delimiter from such a first line."""


class Record(NamedTuple):
    location: str
    """The file and line or row, for error messages."""
    value: object
    """The decoded record, or an InvalidRecordError if only this record cannot be decoded."""
    is_row: bool = True
    """This is false for some lines of a text file."""


Cell = str | InvalidRecordError
"""An error stands for a cell that has no certain text. It counts only if the column is used."""


class Row(NamedTuple):
    location: str
    cells: Mapping[int, Cell]
    """The cells by the numbers of their columns. A sheet has only those with content."""
    is_delimited: bool = False
    """If true, a cell beyond the header means that a value was split at a delimiter."""
    is_hidden: bool = False
    continued: Collection[int] = ()
    """The columns whose cells are merged with those of a visible row above."""


class KnownColumns:
    """The names of columns that have a meaning in a job."""

    def __init__(self, columns: Columns | None) -> None:
        declared: dict[str, str] = columns.to_json() if columns else {}
        required = declared.keys() & REQUIRED_PURPOSES
        self._layouts = [
            {declared.get(purpose, name) for purpose, name in layout.items()}
            for layout in LAYOUTS
            if required <= layout.keys()
        ]
        folded = [*itertools.chain(*self._layouts), "input", *LABEL_COLUMNS, *REJECTED_COLUMNS, *declared.values()]
        self.names = {*folded, *OPTIONAL_COLUMNS}
        if not declared:  # In a table with names of its own, "System" or "Tools" is more likely a subject.
            folded += OPTIONAL_COLUMNS
        self._spellings = {_fold(name): name for name in folded}

    def count_layout(self, names: Iterable[str]) -> int:
        """Return the number of columns in the largest layout that `names` complete, or 0."""
        present = set(names)
        return max((len(layout) for layout in self._layouts if layout <= present), default=0)

    def respell(self, header: Collection[object]) -> list[str]:
        """Return the names in a header, with the known ones in their own spelling unless another column has that."""
        names = []
        for cell in map(str, header):
            name = cell if cell in self.names else self._spellings.get(_fold(cell), cell)
            names.append(cell if name in header else name)
        return names

    def find_header(self, rows: Sequence[Collection[object]]) -> int | None:
        """Return the index of the row that names the columns to learn."""
        widest = 1
        for index, cells in enumerate(rows):
            # Below a row of several cells, one word such as "text" is more likely a value.
            if self.count_layout(self.respell(cells)) >= min(widest, 2):
                return index
            widest = max(widest, _count_filled(cells))
        return None


def _fold(name: str) -> str:
    return name.strip().casefold()


def _count_filled(cells: Iterable[object]) -> int:
    return sum(bool(str(cell).strip()) for cell in cells)


def read_rows(rows: Iterator[Row], known: KnownColumns, on_note: OnNote) -> Iterator[Record]:
    """Yield a record for each visible row below the header that has content of its own. Raises ConfigurationError."""
    rows = (row for row in rows if "".join(map(str, row.cells.values())).strip())
    head = list(itertools.islice(rows, HEADER_SEARCH_ROWS))
    if not head:
        return
    index = known.find_header([row.cells.values() for row in head])
    if index is None:  # The records will be refused, with the names of this row.
        index = next((index for index, row in enumerate(head) if _count_filled(row.cells.values()) > 1), 0)
    header = head[index]
    if index:
        on_note(f"{header.location} is the header, and the text above it is left out")
    names = _name_columns(header, known)
    used = [column for column, name in names.items() if name in known.names]
    first_hidden = first_stray = None
    hidden_rows = 0
    for row in itertools.chain(head[index + 1 :], rows):
        if row.continued and _is_continuation(row, used):
            continue
        if row.is_hidden:
            first_hidden = first_hidden or row.location
            hidden_rows += 1
        elif row.cells == header.cells and len(header.cells) > 1:
            on_note(f"{header.location} is repeated below, and the copies are left out")
        elif not row.is_delimited and names.keys().isdisjoint(row.cells):
            first_stray = first_stray or row.location
        else:
            yield Record(row.location, _build_record(header, names, row, known))
    if first_stray:
        on_note(f"{first_stray} has cells only in columns without a header, so such rows are left out")
    if first_hidden:
        on_note(f"{first_hidden} is hidden, so it is left out ({format_count(hidden_rows, 'hidden row')} in all)")


def _name_columns(header: Row, known: KnownColumns) -> dict[int, str]:
    """Return a different name for each column that has one. Raises ConfigurationError."""
    names = {}
    seen = set()
    used = {name.strip() for name in known.names}
    for column, name in zip(header.cells, known.respell(header.cells.values()), strict=True):
        if not (stripped := name.strip()):
            continue
        if stripped in seen and stripped in used:
            raise ConfigurationError(
                f"{header.location} has the column {stripped!r:.60} more than once, so the file would be misread;"
                " give each column its own name"
            )
        names[column] = f"{name} (column {column})" if stripped in seen else name
        seen.add(stripped)
    return names


def _is_continuation(row: Row, used: Sequence[int]) -> bool:
    """Return whether all that a row has in the used columns is merged with the row above."""
    if not any(column in row.continued for column in used):
        return False
    return not _count_filled(row.cells.get(column, "") for column in used if column not in row.continued)


def _build_record(
    header: Row, names: Mapping[int, str], row: Row, known: KnownColumns
) -> dict[str, str] | InvalidRecordError:
    record = dict.fromkeys(names.values(), "")
    for column, cell in row.cells.items():
        if name := names.get(column):
            if isinstance(cell, InvalidRecordError) and name in known.names:
                return cell
            record[name] = str(cell)
        elif str(cell).strip():
            if row.is_delimited and column not in header.cells:
                return InvalidRecordError(
                    f"has {len(row.cells)} cells, but the header has {len(header.cells)}; name each column, and put a"
                    " value that contains the delimiter in double quotes"
                )
            record[f"column {column}"] = str(cell)
    return record


def split_lines(lines: Iterator[str], name: str, usual_delimiter: str, known: KnownColumns) -> Iterator[Row]:
    """Yield the rows of a CSV or TSV file, whose lines must have their own ends. Raises ConfigurationError."""
    csv.field_size_limit(MAX_CELL_CHARACTERS)
    head = list(itertools.islice(lines, HEADER_SEARCH_ROWS))
    delimiters = usual_delimiter + DELIMITERS
    if head and (declared := _DELIMITER_LINE.fullmatch(head[0])):
        delimiters = declared[1]
        head[0] = "\n"
    dialect = _choose_dialect(head, delimiters, known)
    reader = csv.reader(itertools.chain(head, lines), strict=True, **dialect)
    number = 1
    try:
        for cells in reader:
            if reader.line_num > number and dialect["delimiter"] == "\t" and _has_swallowed_rows(cells):
                raise csv.Error(f"it would join the rows up to line {reader.line_num}")
            yield Row(f"{name} line {number}", dict(enumerate(cells, 1)), is_delimited=True)
            number = reader.line_num + 1
    except csv.Error as error:
        cause = str(error).replace("\t", r"\t")
        raise ConfigurationError(
            f"{name} line {number} has a quotation mark that does not enclose a cell ({cause}), so the file would be"
            ' misread; write such a cell as """Hamlet"" is a play", as spreadsheets and csv.writer do, or use JSON'
        ) from error


def _choose_dialect(head: Sequence[str], delimiters: str, known: KnownColumns) -> dict[str, Any]:
    """Return the options of `csv.reader` that give a header, or else those that split the most rows equally."""
    samples = {delimiter: [*filter(_count_filled, _split_sample(head, delimiter))] for delimiter in delimiters}

    def rate(delimiter: str) -> tuple[float, int]:
        index = known.find_header(samples[delimiter])
        if index is not None:
            return -index, 0
        widths = Counter(len(cells) for cells in samples[delimiter] if len(cells) > 1)
        return -len(head), max(widths.values(), default=0)

    delimiter = max(delimiters, key=rate)
    # A space is part of the delimiter only if the header has it too, because a completion often begins with one.
    unquoted = re.sub(r'"[^"]*"?', '""', "".join(head))
    followers = set(re.findall(rf"{re.escape(delimiter)}(?=([^\r\n]))", unquoted))
    return {"delimiter": delimiter, "skipinitialspace": followers - {'"'} == {" "}}


def _split_sample(head: Sequence[str], delimiter: str) -> Iterator[list[str]]:
    with suppress(csv.Error):  # The strict reader reports it.
        yield from csv.reader(head, delimiter=delimiter)


def _has_swallowed_rows(cells: Sequence[str]) -> bool:
    """Return whether each line of a TSV row is a whole row, as when a stray mark such as that of 27" closes a quote."""
    lines = [line.split("\t") for line in re.split(r"[\r\n]+", "\t".join(cells))]
    return (
        len(cells) > 1
        and any("\t" in cell for cell in cells)
        and all(len(line) == len(lines[0]) and line[0].strip() for line in lines)
    )
