"""Reads a rank's recent collectives from its PyTorch flight recorder dump."""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from ciuic_api.wire.messages import Collective

RECENT_CALLS_PER_GROUP = 2
"""This many of each process group's newest collectives are reported, whether or not they have completed."""
MAX_REPORTED_CALLS = 1024
"""Limits the collectives in a pod's report. With several kinds of parallelism, each rank can be in about 20 process groups."""


class _Entry(msgspec.Struct, frozen=True):
    """The fields that we use from one entry of a PyTorch flight recorder dump."""

    process_group: tuple[str, str]
    collective_seq_id: int
    profiling_name: str
    is_p2p: bool = False
    retired: bool = False


class _Record(msgspec.Struct, frozen=True):
    entries: list[_Entry] = []


def read_dump(file: Path) -> tuple[Collective, ...]:
    """Return the collectives in a rank's flight recorder dump, oldest first, or nothing if there is no dump."""
    try:
        dumps = file.read_bytes().splitlines()
        entries = [entry for dump in dumps for entry in msgspec.json.decode(dump, type=_Record).entries]
    except (OSError, msgspec.DecodeError):
        return ()
    return tuple(_to_collective(entry) for entry in entries if not entry.is_p2p)


def _to_collective(entry: _Entry) -> Collective:
    backend, _, operation = entry.profiling_name.rpartition(":")
    return Collective(
        group=f"{backend}:{entry.process_group[0]}",
        number=entry.collective_seq_id,
        operation=operation,
        completed=entry.retired,
    )


def select_for_report(calls: Iterable[Collective], ranks: int) -> tuple[Collective, ...]:
    """Select each process group's first incomplete collective and its newest ones. The pod's `ranks` share the size limit."""
    groups: dict[str, list[Collective]] = {}
    for call in calls:
        groups.setdefault(call.group, []).append(call)
    selected: list[Collective] = []
    for group in groups.values():
        first_pending = next((call for call in group if not call.completed), None)
        selected += [call for call in group if call is first_pending or call in group[-RECENT_CALLS_PER_GROUP:]]
    return tuple(selected[-MAX_REPORTED_CALLS // ranks :])
