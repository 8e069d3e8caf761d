"""Tells from the time of a file whether the command has written it in this pod, and whether before its first step.

The time is that of the file's last status change. Unlike the modification time, it is also new after `cp -p` or a
rename. A file is *early* if it has not changed since the first step of the attempt that wrote it. Downloaded data is
early, but so are a vocabulary and a configuration.
"""

import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from ciuic.ipc import ray_cluster
from ciuic.ipc.atomic_files import write_atomically
from ciuic.ipc.attempt_directory import Fact
from ciuic_agent.saves.disk import read_record
from ciuic_api.wire.messages import Directive


class Period(NamedTuple):
    """One attempt in this pod, which lasts until the next begins. The times are from the clock of the file systems."""

    attempt: int
    started_ns: int
    stepped_ns: int = 0
    """The time of the first step, or 0 if none was seen."""


def is_written(changed_ns: int, periods: Sequence[Period]) -> bool:
    """Return whether a file has changed since the command first started in this pod."""
    return bool(periods) and changed_ns >= periods[0].started_ns


def is_early(changed_ns: int, periods: Sequence[Period]) -> bool:
    """Return whether the command has written a file before a first step. The periods are in ascending order.

    An attempt without a step has no early files, unless a later one has trained. It has then only prepared.
    """
    begun = [period for period in periods if period.started_ns <= changed_ns]
    if not begun:
        return False
    if begun[-1].stepped_ns:
        return changed_ns < begun[-1].stepped_ns
    return any(period.stepped_ns for period in periods[len(begun) :])


class PeriodLog:
    """The attempts of the present run in this pod. Any thread may use it, and it touches no volume."""

    def __init__(self, record: Path) -> None:
        """`record` is a file that outlives the container, as the files in an `emptyDir` do."""
        self._record = record
        self._lock = threading.Lock()
        self._directory: Path | None = None
        self._periods = read_record(record, tuple[Period, ...]) or ()

    def begin(self, directive: Directive, directory: Path) -> None:
        """Note that the command of an attempt is about to start. `directory` is that of the attempt."""
        with self._lock:
            if self._directory is not None and self._periods[-1].attempt == directive.attempt:
                return
            attempts = range(directive.run_start, directive.attempt)
            earlier = (period for period in self._periods if period.attempt in attempts)
            self._set((*earlier, Period(directive.attempt, directory.stat().st_ctime_ns)))
            self._directory = directory

    def read(self) -> tuple[Period, ...]:
        """Return the periods in ascending order. Call this also before the directory of an attempt is removed."""
        with self._lock:
            if self._directory is not None and not self._periods[-1].stepped_ns:
                directories = self._directory, ray_cluster.get_directory(self._directory)
                if stepped_ns := min(filter(None, map(Fact.FIRST_STEP.read_time_ns, directories)), default=0):
                    self._set((*self._periods[:-1], self._periods[-1]._replace(stepped_ns=stepped_ns)))
            return self._periods

    def _set(self, periods: tuple[Period, ...]) -> None:
        self._periods = periods
        with suppress(OSError):  # Only a restarted container would miss the record.
            write_atomically(self._record, msgspec.json.encode(periods))
