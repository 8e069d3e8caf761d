"""Records what a dataset leaves out of its raw files.

It is stored with the tokens, so that every attempt can report it.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Self

import msgspec

from .examples import MAX_LISTED_COLUMNS, format_columns

REPORT = "omissions.json"
MAX_EXAMPLE_CHARACTERS = 500


class Omissions(msgspec.Struct, kw_only=True):
    records: int = 0
    """The number of records that were read, including the skipped ones."""
    skipped: int = 0
    example: str | None = None
    """The location and the problem of the first skipped record."""
    unused_columns: list[str] = msgspec.field(default_factory=list)

    @classmethod
    def read(cls, directory: Path) -> Self:
        return msgspec.json.decode((directory / REPORT).read_bytes(), type=cls)

    def write(self, directory: Path) -> None:
        (directory / REPORT).write_bytes(msgspec.json.encode(self))

    def add_invalid_record(self, problem: str) -> None:
        self.skipped += 1
        if self.example is None:
            self.example = problem[:MAX_EXAMPLE_CHARACTERS].encode(errors="replace").decode()

    def add_unused_columns(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self.unused_columns and len(self.unused_columns) <= MAX_LISTED_COLUMNS:
                self.unused_columns.append(name.encode(errors="replace").decode())

    def describe_skipped(self) -> str | None:
        if not self.skipped:
            return None
        return f"{self.skipped:,} of {self.records:,} records are invalid and were skipped. For example, {self.example}"

    def describe_unused_columns(self) -> str | None:
        if not self.unused_columns:
            return None
        return f"these columns are not used: {format_columns(self.unused_columns)}; see training.data.columns"
