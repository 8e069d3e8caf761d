"""Records what a dataset leaves out of its raw files, and what the chat template adds to them.

It is stored with the tokens, so that every attempt can report it.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Self

import msgspec
import numpy as np

from ciuic_trainer.data.dataset import NO_LOSS

from .encoder import EncodedRecord
from .examples import MAX_LISTED_COLUMNS, format_columns

REPORT = "omissions.json"
MAX_EXAMPLE_CHARACTERS = 500
MAX_NOTES = 100
MIN_REPORTED_TOKEN_FACTOR = 1.2


class Omissions(msgspec.Struct, kw_only=True):
    records: int = 0
    """The number of records that were read, including the skipped ones."""
    skipped: int = 0
    example: str | None = None
    """The location and the problem of the first skipped record."""
    unused_columns: list[str] = msgspec.field(default_factory=list)
    unused_keys: list[str] = msgspec.field(default_factory=list)
    """The keys of messages that the chat template does not use."""
    notes: list[str] = msgspec.field(default_factory=list)
    """Facts about the reading that the user may not expect, such as an encoding or a title that was left out."""
    answers: int = 0
    answers_without_reasoning: int = 0
    split_records: int = 0
    """The number of conversations that have several samples."""
    tokens: int = 0
    repeated_tokens: int = 0
    """The prompts of all samples but the last one of their conversation."""

    @classmethod
    def read(cls, directory: Path) -> Self:
        return msgspec.json.decode((directory / REPORT).read_bytes(), type=cls)

    def write(self, directory: Path) -> None:
        (directory / REPORT).write_bytes(msgspec.json.encode(self))

    def add_record(self, record: EncodedRecord) -> None:
        self.answers += record.answers
        self.answers_without_reasoning += record.answers_without_reasoning
        _add_names(self.unused_keys, record.unused_keys)
        self.split_records += len(record.samples) > 1
        self.tokens += sum(map(len, record.samples))
        self.repeated_tokens += sum(int(np.count_nonzero(tokens & NO_LOSS)) for tokens in record.samples[:-1])

    def add_invalid_record(self, problem: str) -> None:
        self.skipped += 1
        if self.example is None:
            self.example = problem[:MAX_EXAMPLE_CHARACTERS].encode(errors="replace").decode()

    def add_unused_columns(self, names: Iterable[str]) -> None:
        _add_names(self.unused_columns, names)

    def add_note(self, note: str) -> None:
        note = note.encode(errors="replace").decode()
        if note not in self.notes and len(self.notes) <= MAX_NOTES:
            self.notes.append(note if len(self.notes) < MAX_NOTES else "more such notes are not shown")

    def describe_skipped(self) -> str | None:
        if not self.skipped:
            return None
        return f"{self.skipped:,} of {self.records:,} records are invalid and were skipped. For example, {self.example}"

    def describe_unused_columns(self) -> str | None:
        parts = []
        if self.unused_columns:
            parts.append(
                f"these columns are not used: {format_columns(self.unused_columns)}; see training.data.columns"
            )
        if self.unused_keys:
            parts.append(
                f"the chat template does not use these keys of messages: {format_columns(self.unused_keys)}; to"
                ' exclude an answer, give it "weight": 0'
            )
        return ". Also, ".join(parts) or None

    def list_pitfalls(self) -> list[str]:
        """Describe what the chat template makes of the records that their author may not expect."""
        pitfalls = []
        if self.answers_without_reasoning:
            pitfalls.append(
                f"{self.answers_without_reasoning:,} of {self.answers:,} answers have no reasoning, so the model learns"
                " to skip it. To keep its reasoning, begin each answer with <think>...</think>."
            )
        factor = self.tokens / max(1, self.tokens - self.repeated_tokens)
        if factor >= MIN_REPORTED_TOKEN_FACTOR:
            pitfalls.append(
                f"The chat template drops reasoning or other parts of earlier answers, so {self.split_records:,} of"
                f" {self.records:,} conversations are split into several samples, and training takes {factor:.1f} times"
                ' the tokens. To learn only the last answers, give the others "weight": 0.'
            )
        return pitfalls


def _add_names(listed: list[str], names: Iterable[str]) -> None:
    for name in names:
        if name not in listed and len(listed) <= MAX_LISTED_COLUMNS:
            listed.append(name.encode(errors="replace").decode())
