"""A per-rank record in shared memory with the rank's phase, step and time of last progress.

The rank writes the record, and the agent reads it once per second. The file is memory-mapped, so it remains readable if
the rank holds the GIL, hangs in a collective or is killed. Writes alternate between two slots, each with a sequence
number and a checksum. Readers use the newest valid slot, so they never see a partially written record.

The script's named values follow in two more slots, which are written only when a value is reported. The activity
counters precede all of them, and the phase durations come last.
"""

from __future__ import annotations

import enum
import math
import mmap
import os
import struct
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.protocol.lazy_dataclasses import dataclass
from ciuic.protocol.named_values import MAX_NAME_CHARACTERS, MAX_VALUES
from ciuic.protocol.phases import Phase

from . import phase_durations
from .atomic_files import write_atomically
from .attempt_directory import Fact

_PHASES = tuple(Phase)
_INTEGERS = (
    "attempt",
    "step",
    "micro_step",
    "pid",
    "metrics_step",
    "skipped_steps",
    "first_step",
    "total_steps",
    "epoch_records",
    "epoch_steps",
    "save_microseconds",
)
_FLOATS = (
    "updated_at_seconds",
    "compute_seconds",
    "loss",
    "eval_loss",
    "tokens_per_second",
    "learning_rate",
    "gradient_norm",
)
_get_integers = attrgetter(*_INTEGERS)
_get_floats = attrgetter(*_FLOATS)
_BODY = struct.Struct(f"<BB{len(_INTEGERS)}Q{len(_FLOATS)}d")
"""A progress record has the phase, the source, and the fields of `Progress` that are named above."""
_VALUE = struct.Struct(f"<dQ{4 * MAX_NAME_CHARACTERS}s")
"""A named value has the value, its step and its name in UTF-8."""
_ACTIVITY = struct.Struct("<QQ")
_SLOT_HEADER = struct.Struct("<QII")
"""A slot begins with its sequence number, and the size and checksum of its content."""


class _DoubleBuffer:
    """Two slots of the file that are written in turn, so that one of them is always complete."""

    def __init__(self, offset_bytes: int, capacity_bytes: int) -> None:
        self._slot_bytes = _SLOT_HEADER.size + capacity_bytes
        self._offsets = offset_bytes, offset_bytes + self._slot_bytes
        self.end_bytes = offset_bytes + 2 * self._slot_bytes

    def write(self, mapping: mmap.mmap, sequence: int, content: bytes) -> None:
        slot = _SLOT_HEADER.pack(sequence, len(content), zlib.crc32(content, sequence & 0xFFFF_FFFF)) + content
        offset = self._offsets[sequence % 2]
        mapping[offset : offset + len(slot)] = slot

    def read(self, mapping: mmap.mmap) -> tuple[int, bytes]:
        """Return the sequence number and the content of the newest valid slot.

        They are 0 and empty if there is none.
        """
        valid: list[tuple[int, bytes]] = []
        for _ in range(8):  # Both slots can be torn if the reader is descheduled between reading them.
            for offset in self._offsets:
                slot = mapping[offset : offset + self._slot_bytes]
                sequence, size_bytes, checksum = _SLOT_HEADER.unpack_from(slot)
                content = slot[_SLOT_HEADER.size : _SLOT_HEADER.size + size_bytes]
                if zlib.crc32(content, sequence & 0xFFFF_FFFF) == checksum:
                    valid.append((sequence, content))
            if valid:
                break
        return max(valid, default=(0, b""))


_RECORDS = _DoubleBuffer(_ACTIVITY.size, _BODY.size)
_VALUES = _DoubleBuffer(_RECORDS.end_bytes, MAX_VALUES * _VALUE.size)
_DURATIONS_OFFSET_BYTES = _VALUES.end_bytes
FILE_BYTES = _DURATIONS_OFFSET_BYTES + phase_durations.size_bytes(len(_PHASES))


class Source(enum.IntEnum):
    """The origin of a rank's step numbers."""

    EXPLICIT = 0
    """The built-in trainer or the progress API reports them."""
    FRAMEWORK = 1
    """The startup hook reads them from a training framework."""
    COUNTED = 2
    """The startup hook counts optimizer steps, so the numbers are relative to the start of the process."""


class Activity(NamedTuple):
    """Counters that change while a rank does work other than steps. Only a change is meaningful, not its size.

    A thread of the hook compares these at any time. A lazy dataclass would import modules then, which a forked worker
    takes for a change by its program: see `hook.forks.imports`.
    """

    collectives: int = 0
    forward_passes: int = 0


class ActivityWriter:
    """Writes a rank's activity counters. They are outside of the progress record, so another thread can write them."""

    def __init__(self, path: Path) -> None:
        self._map = _map(path, writable=True)

    def write(self, activity: Activity) -> None:
        self._map[: _ACTIVITY.size] = _ACTIVITY.pack(activity.collectives, activity.forward_passes)


class Measurement(NamedTuple):
    """The latest value of a named metric, and the step at which it was reported."""

    value: float
    step: int


@dataclass(frozen=True)
class Progress:
    attempt: int
    phase: Phase = Phase.INIT
    step: int = 0
    """Completed optimizer steps."""
    micro_step: int = 0
    """Completed micro-steps within the current step."""
    pid: int = 0
    updated_at_seconds: float = 0.0
    """The `time.monotonic()` value at the last progress. All processes in a pod share this clock."""
    metrics_step: int = 0
    """The step at which the loss and throughput were measured."""
    loss: float | None = None
    eval_loss: float | None = None
    tokens_per_second: float | None = None
    skipped_steps: int = 0
    """The number of completed steps whose optimizer update was skipped by a numerical guard."""
    compute_seconds: float = 0.0
    """This rank's compute time per micro-step, excluding waits for other ranks, or 0 if unknown."""
    source: Source = Source.EXPLICIT
    first_step: int = 0
    """The number of steps that were already completed when this process began to train."""
    total_steps: int = 0
    """The step at which training ends, or 0 if unknown."""
    epoch_records: int = 0
    epoch_steps: int = 0
    learning_rate: float | None = None
    gradient_norm: float | None = None
    save_microseconds: int = 0
    """The time that this process has spent in the checkpoint phase, up to its last update."""


_DEFAULTS = Progress(attempt=0)


def _replace(progress: Progress, **changes: Any) -> Progress:
    """Copy a record without its constructor, which would take most of the time of a report."""
    updated = object.__new__(Progress)
    vars(updated).update(vars(progress), **changes)
    return updated


class ProgressWriter:
    """Writes a rank's progress record. A call takes a few microseconds, and only the first step does file I/O."""

    def __init__(self, path: Path, attempt: int, *, phase: Phase = Phase.INIT) -> None:
        self._map = _map(path, writable=True)
        self._sequence, _ = _RECORDS.read(self._map)
        self._current = Progress(attempt=attempt, phase=phase, pid=os.getpid())
        self._interval_start_seconds = time.monotonic()
        self._longest_interval_seconds = 0.0
        self._values_sequence, _ = _VALUES.read(self._map)
        self._packed_values: dict[str, bytes] = {}
        self._directory = path.parent
        self._has_stepped = False
        self.has_explicit_steps = False
        self._write()

    @property
    def current(self) -> Progress:
        return self._current

    def enter(self, phase: Phase) -> None:
        self._write(phase=phase)

    @contextmanager
    def within(self, phase: Phase, *, is_typical: bool = True) -> Iterator[None]:
        """Enter `phase` for the duration of a block. The previous phase and its timer resume afterward.

        With `is_typical=False`, the phase's timeout is not learned from the block. A fast save to memory would
        otherwise make the script's own save to a slow volume look like a hang.
        """
        before = self._current.phase
        since_seconds = self._interval_start_seconds
        self._write(phase=phase, record_duration=False)
        paused_seconds = self._interval_start_seconds = self._current.updated_at_seconds
        try:
            yield
        finally:
            self._write(phase=before, record_duration=is_typical)
            self._interval_start_seconds -= paused_seconds - since_seconds

    def restored(self, step: int) -> None:
        self._write(step=step, first_step=step, micro_step=0)

    def set_epoch(self, *, records: int, steps: int) -> None:
        self._write(epoch_records=records, epoch_steps=steps)

    def set_total_steps(self, steps: int) -> None:
        self._write(total_steps=steps)

    def set_source(self, source: Source) -> None:
        """Set the origin of the following step numbers. It is published with the next update."""
        self.has_explicit_steps = source is Source.EXPLICIT
        if source is not self._current.source:
            self._current = _replace(self._current, source=source)

    def micro_step(self, completed: int) -> None:
        self._write(micro_step=completed)

    def step(
        self,
        completed: int,
        *,
        loss: float | None = None,
        tokens_per_second: float | None = None,
        skipped_steps: int = 0,
    ) -> None:
        """Record the number of completed optimizer steps and, if given, the loss and throughput."""
        if not self._has_stepped and completed > self._current.first_step:
            self._has_stepped = True
            Fact.FIRST_STEP.record(self._directory)
        changes: dict[str, Any] = {"step": completed, "micro_step": 0, "skipped_steps": skipped_steps}
        if loss is not None or tokens_per_second is not None:
            changes.update(metrics_step=completed, loss=loss, tokens_per_second=tokens_per_second)
        self._write(**changes)

    def eval_loss(self, loss: float) -> None:
        self._write(eval_loss=loss)

    def set_optimizer_metrics(self, learning_rate: float | None, gradient_norm: float | None = None) -> None:
        """Set the metrics that are not None. This is not progress, so they are only published with the next update."""
        current = self._current
        rate = current.learning_rate
        norm = current.gradient_norm
        if learning_rate is not None:
            rate = float(learning_rate)
        if gradient_norm is not None:
            norm = float(gradient_norm)
        if (rate, norm) != (current.learning_rate, current.gradient_norm):
            self._current = _replace(current, learning_rate=rate, gradient_norm=norm)

    def set_values(self, values: Mapping[str, float], step: int) -> list[str]:
        """Publish metrics with valid names.

        Others keep their last value. Returns the new names that exceed the limit.
        """
        dropped = []
        for name, value in values.items():
            if name in self._packed_values or len(self._packed_values) < MAX_VALUES:
                self._packed_values[name] = _VALUE.pack(value, step, name.encode())
            else:
                dropped.append(name)
        self._values_sequence += 1
        _VALUES.write(self._map, self._values_sequence, b"".join(self._packed_values.values()))
        return dropped

    def set_compute_seconds(self, seconds: float | None) -> None:
        """Set the rank's compute time. This is not progress, so it is only published with the next update."""
        self._current = _replace(self._current, compute_seconds=seconds or 0.0)

    def _record_duration(self, before: Progress, updated: Progress) -> None:
        """Record a duration sample when a phase or training step ends.

        For a step, the sample is the longest interval between progress updates, because the optimizer update can take
        much longer than a micro-step.
        """
        advanced = before.phase is Phase.STEP and (before.step, before.micro_step) != (updated.step, updated.micro_step)
        if not advanced and updated.phase is before.phase:
            return
        seconds = updated.updated_at_seconds - self._interval_start_seconds
        self._interval_start_seconds = updated.updated_at_seconds
        if before.phase is Phase.STEP:
            seconds = self._longest_interval_seconds = max(seconds, self._longest_interval_seconds)
            if updated.step == before.step:
                return
            self._longest_interval_seconds = 0.0
        phase_durations.add(self._map, _DURATIONS_OFFSET_BYTES, _PHASES.index(before.phase), seconds)

    def _write(self, *, record_duration: bool = True, **changes: Any) -> None:
        before = self._current
        now = time.monotonic()
        save_microseconds = before.save_microseconds
        if before.phase is Phase.CHECKPOINT and before.updated_at_seconds:
            save_microseconds += round(1e6 * (now - before.updated_at_seconds))
        changes.update(updated_at_seconds=now, save_microseconds=save_microseconds)
        self._current = progress = _replace(before, **changes)
        if record_duration:
            self._record_duration(before, progress)
        self._sequence += 1
        _RECORDS.write(self._map, self._sequence, _pack_progress(progress))


class ProgressReader:
    """Reads a rank's progress record from shared memory."""

    def __init__(self, path: Path) -> None:
        self._map = _map(path, writable=False)

    def read(self) -> Progress | None:
        """Return the newest valid progress record, or None if the rank has not written one."""
        try:
            return _unpack_progress(_RECORDS.read(self._map)[1])
        except (struct.error, IndexError, ValueError):
            return None

    def read_values(self) -> dict[str, Measurement]:
        """Return the named metrics, in the order of their first report."""
        _, content = _VALUES.read(self._map)
        if len(content) % _VALUE.size:
            return {}
        entries = _VALUE.iter_unpack(content)
        return {name.rstrip(b"\0").decode(errors="replace"): Measurement(value, step) for value, step, name in entries}

    def read_activity(self) -> Activity:
        return Activity(*_ACTIVITY.unpack_from(self._map))

    def read_phase_durations(self) -> Mapping[Phase, tuple[int, tuple[float, ...]]]:
        """Return, for each phase, the total sample count and the most recent durations in seconds, oldest first."""
        durations = phase_durations.read(self._map, _DURATIONS_OFFSET_BYTES, len(_PHASES))
        return {_PHASES[phase]: samples for phase, samples in durations.items()}

    def close(self) -> None:
        self._map.close()


def create(path: Path) -> None:
    """Atomically create an empty progress file. It must exist before the rank starts."""
    write_atomically(path, bytes(FILE_BYTES))


def _map(path: Path, *, writable: bool) -> mmap.mmap:
    with path.open("r+b" if writable else "rb") as file:
        return mmap.mmap(file.fileno(), FILE_BYTES, access=mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ)


def _pack_progress(progress: Progress) -> bytes:
    floats = [_ABSENT if value is None else value for value in _get_floats(progress)]
    return _BODY.pack(_PHASES.index(progress.phase), progress.source, *_get_integers(progress), *floats)


@lru_cache  # Several threads of the agent poll each record, mostly more often than it changes.
def _unpack_progress(body: bytes) -> Progress:
    values = iter(_BODY.unpack(body))
    fields: dict[str, Any] = {"phase": _PHASES[next(values)], "source": Source(next(values))}
    fields.update(zip(_INTEGERS, values))
    fields.update((name, value) for name, value in zip(_FLOATS, values) if struct.pack("<d", value) != _ABSENT_BYTES)
    return _replace(_DEFAULTS, **fields)


_ABSENT_BYTES = struct.pack("<Q", 0x7FF8_C1C1_C1C1_C1C1)
"""This reserved NaN bit pattern means None, so that a real NaN loss is still reported."""
_ABSENT = struct.unpack("<d", _ABSENT_BYTES)[0]
assert math.isnan(_ABSENT)
