"""Collects a rank's recent collectives from the PyTorch flight recorder.

During a stall, the agent opens a named pipe, and a thread in the rank responds by writing a dump file. A rank cannot
respond while another thread holds the GIL.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from .atomic_files import write_atomically

ENV = "CIUIC_COLLECTIVES_FILE"

_server_pid = 0


# --- Rank side ---


def start_dump_server(environ: Mapping[str, str], *, take_over: bool = False) -> None:
    """Start the thread that dumps the flight recorder on request, if the environment names a dump file.

    This is idempotent. With `take_over`, this process replaces any other that has served the rank's dumps so far.
    """
    global _server_pid
    if ENV not in environ:
        return
    if take_over and _server_pid != os.getpid():
        _pipe_path(Path(environ[ENV])).unlink(missing_ok=True)
    try:
        os.mkfifo(_pipe_path(Path(environ[ENV])))
    except FileExistsError:  # This process, or another one of the same rank, is already serving dumps.
        return
    _server_pid = os.getpid()
    threading.Thread(target=_serve_dumps, args=(Path(environ[ENV]),), name="collectives", daemon=True).start()


def _serve_dumps(file: Path) -> None:
    while True:
        with _pipe_path(file).open("rb"):  # Blocks until the agent requests a dump.
            pass
        write_atomically(file, b"\n".join([*_collect_dumps(), _dump_members()]))


def _collect_dumps() -> list[bytes]:
    """Return one JSON flight recorder dump for each backend in use.

    Since torch 2.15, the NCCL backend is named nccl2.
    """
    torch: Any = sys.modules.get("torch._C._distributed_c10d")
    world: Any = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    if torch is None or world is None:  # not imported, or only in part
        return []
    # This covers the original NCCL backend, if torch was built with it.
    dumps = [torch._dump_nccl_trace_json()] if hasattr(torch, "_dump_nccl_trace_json") else []
    if not hasattr(torch, "_dump_fr_trace_json"):
        return dumps
    backends = {group._get_backend(device).name() for group in list(world.pg_map) for device in group._device_types}
    try:
        return dumps + [torch._dump_fr_trace_json(backend=backend) for backend in sorted(backends)]
    except TypeError:  # before torch 2.15 only gloo and NCCL record
        return [*dumps, torch._dump_fr_trace_json()]


def _dump_members() -> bytes:
    """Return the global ranks of each process group, because the records of sends and receives have group ranks."""
    world: Any = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    names = dict(getattr(world, "pg_names", {}))
    groups = dict(getattr(world, "pg_group_ranks", {}))
    members = {names[group]: sorted(ranks, key=ranks.get) for group, ranks in groups.items() if group in names}
    return json.dumps({"members": members}).encode()


# --- Agent side ---


def request_dump(file: Path) -> None:
    """Ask a rank to dump its flight recorder to `file`, without waiting for the result."""
    file.unlink(missing_ok=True)
    with suppress(OSError):  # The rank is not listening.
        os.close(os.open(_pipe_path(file), os.O_WRONLY | os.O_NONBLOCK))


def _pipe_path(file: Path) -> Path:
    return file.with_suffix(".ask")
