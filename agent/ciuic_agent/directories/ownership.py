"""Determines which job wrote an entry of a checkpoint directory, from the records of all jobs that have used it."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

JOB_FILE = "job.json"
"""This file holds a JobRecord. Its modification time is a heartbeat on the same clock as the checkpoints' times."""
HEARTBEAT_TIMEOUT_NS = 120 * 10**9
"""This allows for the attribute cache of NFS clients, which lasts up to a minute."""


class JobRecord(msgspec.Struct, frozen=True):
    run: str
    """The location of the run in the store, which stays the same when the job is deleted and applied again."""
    nodes: int
    world_size: int


@dataclass(frozen=True)
class Writer:
    """A job that has used the directory."""

    job: JobRecord
    preexisting: set[str]
    heartbeat_ns: int
    is_shared: bool
    """Whether all of the job's pods used this volume."""


def list_writers(states_dir: Path) -> list[Writer]:
    """Read the records in the state directory of each job."""
    writers = []
    for state in states_dir.iterdir():
        with suppress(OSError, msgspec.DecodeError):
            job = msgspec.json.decode((state / JOB_FILE).read_bytes(), type=JobRecord)
            initial = msgspec.json.decode((state / "initial.json").read_bytes(), type=set[str])
            moved = {path.name for path in state.glob("moved/*/*")}
            is_shared = any(len(list(attempt.glob("slot-*"))) == job.nodes for attempt in state.glob("attempts/*"))
            writers.append(Writer(job, initial - moved, (state / JOB_FILE).stat().st_mtime_ns, is_shared))
    return writers


def find_owner(writers: Sequence[Writer], run: str, name: str, modified_ns: int) -> Writer | None:
    """Return the job of this run that wrote an entry, or None if there is none or another run may have written it."""
    possible = [
        writer
        for writer in writers
        if name not in writer.preexisting and modified_ns <= writer.heartbeat_ns + HEARTBEAT_TIMEOUT_NS
    ]
    if {writer.job.run for writer in possible} != {run}:
        return None
    return max(possible, key=lambda writer: writer.heartbeat_ns)
