"""A rank says which collectives it has called: torch keeps a record of the last ones, and a thread writes it down when asked.

The rank listens at a named pipe beside the file for its answer, the agent asks when nothing moves. Unlike stacks this needs
the interpreter's lock: a rank that keeps it does not answer, nor does a script started by exec before it tells its progress.
"""

import os
import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ciuic_api.wire.messages import Collective

ENV = "CIUIC_COLLECTIVES_FILE"
NEWEST = 2
"""Calls of each process group that are told whether or not they are over."""
MOST_TOLD = 1024
"""Of the ranks of a pod together, as reports are small. A script may make any number of groups; with tensor, expert, context and
pipeline parallelism a rank is in some twenty."""


class _Entry(msgspec.Struct, frozen=True):
    """One record, as torch writes it; the rest of it is skipped."""

    process_group: tuple[str, str]
    collective_seq_id: int
    profiling_name: str
    is_p2p: bool = False
    retired: bool = False


class _Record(msgspec.Struct, frozen=True):
    entries: list[_Entry] = []


# --- in the rank ------------------------------------------------------------------------------------------------------


def answer(environ: Mapping[str, str]) -> None:
    """From now on this process can be asked; not where nobody has named a file to answer into. Again changes nothing."""
    if ENV not in environ:
        return
    try:
        os.mkfifo(_pipe(Path(environ[ENV])))
    except FileExistsError:  # of this process, or of another that the same command has started
        return
    threading.Thread(target=_answer_forever, args=(Path(environ[ENV]),), name="collectives", daemon=True).start()


def _answer_forever(file: Path) -> None:
    while True:
        with _pipe(file).open("rb"):  # until somebody asks
            pass
        unfinished = file.with_suffix(".unfinished")
        unfinished.write_bytes(b"\n".join(_dumps()))
        unfinished.rename(file)


def _dumps() -> list[bytes]:
    """What torch has recorded, a dump for each backend of a process group: `nccl` is one called nccl2 since torch 2.15."""
    torch: Any = sys.modules.get("torch._C._distributed_c10d")
    world: Any = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    if torch is None or world is None:  # not imported, or only in part
        return []
    # Of the backend before nccl2, where torch was built with NCCL.
    dumps = [torch._dump_nccl_trace_json()] if hasattr(torch, "_dump_nccl_trace_json") else []
    if not hasattr(torch, "_dump_fr_trace_json"):
        return dumps
    backends = {group._get_backend(device).name() for group in list(world.pg_map) for device in group._device_types}
    try:
        return dumps + [torch._dump_fr_trace_json(backend=backend) for backend in sorted(backends)]
    except TypeError:  # before torch 2.15 only gloo and NCCL record
        return [*dumps, torch._dump_fr_trace_json()]


# --- in the agent -----------------------------------------------------------------------------------------------------


def ask(file: Path) -> None:
    """Waits for nothing: whoever can answer has done so a moment later."""
    file.unlink(missing_ok=True)
    with suppress(OSError):  # nobody listens
        os.close(os.open(_pipe(file), os.O_WRONLY | os.O_NONBLOCK))


def answered(file: Path) -> tuple[Collective, ...]:
    """All that is recorded, oldest first; empty when the rank has not answered."""
    try:
        dumps = file.read_bytes().splitlines()
        entries = [entry for dump in dumps for entry in msgspec.json.decode(dump, type=_Record).entries]
    except (OSError, msgspec.DecodeError):
        return ()
    return tuple(_collective(entry) for entry in entries if not entry.is_p2p)


def _collective(entry: _Entry) -> Collective:
    backend, _, operation = entry.profiling_name.rpartition(":")
    return Collective(
        group=f"{backend}:{entry.process_group[0]}",
        number=entry.collective_seq_id,
        operation=operation,
        completed=entry.retired,
    )


def telling(calls: Iterable[Collective], ranks: int) -> tuple[Collective, ...]:
    """Of each process group the first call that is not over, and the newest ones. `ranks`: how many the pod has."""
    groups: dict[str, list[Collective]] = {}
    for call in calls:
        groups.setdefault(call.group, []).append(call)
    told: list[Collective] = []
    for group in groups.values():
        waits = next((call for call in group if not call.completed), None)
        told += [call for call in group if call is waits or call in group[-NEWEST:]]
    return tuple(told[-MOST_TOLD // ranks :])


def _pipe(file: Path) -> Path:
    return file.with_suffix(".ask")
